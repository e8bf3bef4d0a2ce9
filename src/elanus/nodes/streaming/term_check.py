"""The term check, by which a delegator proves that no other owner has acknowledged writes that it lacks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from elanus.base.errors import ElanusError, StorageError, UnavailableError
from elanus.base.runtime.interfaces import Clock, Tasks
from elanus.base.runtime.race import hedge

FALLBACK_AFTER_S: Final = 0.25
"""How long a check may take before its fallback is tried too."""


class TermCheck:
    """Batched term checks against one source.

    One read is in flight at a time, and all callers that arrive meanwhile share the next one.
    """

    def __init__(self, clock: Clock, read_term: Callable[[], Awaitable[int]]) -> None:
        self._clock = clock
        self._read_term = read_term
        self._begun_s = float("-inf")
        self._reading = asyncio.Lock()
        self._started = 0
        self._finished = 0
        """The number of the last read that was not cancelled."""
        self._shown: int | ElanusError = -1
        self._fallback: tuple[Tasks, TermCheck] | None = None

    def add_fallback(self, tasks: Tasks, read_term: Callable[[], Awaitable[int]]) -> None:
        """Give `verify_any` a second source, for when the first is slow or unreachable."""
        self._fallback = tasks, TermCheck(self._clock, read_term)

    async def verify_afresh(self, term: int) -> None:
        """Verify `term` with a read that starts after this call. Raises UnavailableError if the term has changed."""
        seen = self._started
        async with self._reading:
            # A whole read may have started and finished while this caller waited for the lock.
            if self._finished <= seen:
                await self._read(term)
        if isinstance(self._shown, ElanusError):
            raise self._shown.copy()
        if self._shown != term:
            raise UnavailableError(f"term {term} is no longer current; the channel is being opened under another")

    async def _read(self, term: int) -> None:
        self._started += 1
        begun_s = self._clock.monotonic_s()
        try:
            self._shown = await self._read_term()
        except (UnavailableError, StorageError) as error:
            self._shown = error
        self._finished = self._started
        if self._shown == term:
            self._begun_s = max(self._begun_s, begun_s)

    async def verify_any(self, term: int) -> None:
        """Like `verify_afresh`, but accept the fallback's proof too."""
        if self._fallback is None:
            await self.verify_afresh(term)
            return
        tasks, fallback = self._fallback
        attempts = partial(self.verify_afresh, term), partial(fallback.verify_afresh, term)
        await hedge(tasks, attempts, FALLBACK_AFTER_S, (UnavailableError, StorageError))
        self._begun_s = max(self._begun_s, fallback._begun_s)

    async def verify_within(self, term: int, seconds: float) -> None:
        """Like `verify_any`, but accept a read that started up to `seconds` ago."""
        if self.is_older(seconds):
            await self.verify_any(term)

    def is_older(self, seconds: float) -> bool:
        """Return whether the last successful term check started more than `seconds` ago."""
        return self._clock.monotonic_s() - self._begun_s > seconds
