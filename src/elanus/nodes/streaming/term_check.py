"""The term check, by which a delegator proves that no other owner has acknowledged writes that it lacks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from elanus.base.errors import ElanusError, StorageError, UnavailableError
from elanus.base.runtime.interfaces import Clock


class TermCheck:
    """Batched term checks against a channel's record in the meta store.

    One read is in flight at a time, and all callers that arrive meanwhile share the next one.
    """

    def __init__(self, clock: Clock, read_term: Callable[[], Awaitable[int]]) -> None:
        self._clock = clock
        self._read_term = read_term
        self._begun_s = float("-inf")
        self._reading = asyncio.Lock()
        self._count = 0
        self._shown: int | ElanusError = -1

    async def verify_afresh(self, term: int) -> None:
        """Verify `term` with a read that starts after this call. Raises UnavailableError if the term has changed."""
        seen = self._count
        async with self._reading:
            # A whole read may have started and finished while this caller waited for the lock.
            if self._count == seen:
                await self._read(term)
        if isinstance(self._shown, ElanusError):
            raise self._shown.copy()
        if self._shown != term:
            raise UnavailableError(f"term {term} is no longer current; the channel is being opened under another")

    async def _read(self, term: int) -> None:
        self._count += 1
        begun_s = self._clock.monotonic_s()
        self._shown = UnavailableError("the term could not be read")
        try:
            self._shown = await self._read_term()
        except (UnavailableError, StorageError) as error:
            self._shown = error
        if self._shown == term:
            self._begun_s = max(self._begun_s, begun_s)

    async def verify_within(self, term: int, seconds: float) -> None:
        """Like `verify_afresh`, but accept a read that started up to `seconds` ago."""
        if self.is_older(seconds):
            await self.verify_afresh(term)

    def is_older(self, seconds: float) -> bool:
        """Return whether the last successful term check started more than `seconds` ago."""
        return self._clock.monotonic_s() - self._begun_s > seconds
