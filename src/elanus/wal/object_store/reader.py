"""Reads the slot chain of the object-store WAL in order, with read-ahead.

The chain starts at the root, and each slot determines the next: a data slot leads to the next sequence number of its
term, and a fence to the term that it names. An absent slot is the end of the chain unless it was truncated. A
truncation marker is stored before any slot is deleted, so finding a slot absent and then no marker beyond it proves the
end.

Only a `get` determines the chain. A listing is merely a hint for prefetching.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from elanus.base.errors import CorruptedError, ElanusError, OutcomeUnknownError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.tasks import create_detached_future, settle
from elanus.model.channel import Position
from elanus.objects import paths
from elanus.objects.store import ObjectNotFoundError, ObjectStore
from elanus.wal.append.pipelined import SLOT_BYTES, SLOT_STRIDE, SLOTS_EAGER, SLOTS_IN_FLIGHT_MAX
from elanus.wal.log import TruncatedError
from elanus.wal.object_store.format import HEADER_BYTES, ROOT, Key, Slot, decode_slot

READ_AHEAD_SLOTS: Final = 64
READ_AHEAD_BYTES: Final = 64 * MIB
LIST_AFTER_SLOTS: Final = 3
"""After this many consecutive slots are found, a listing for read-ahead pays off."""
LIST_AFTER_SLOTS_MAX: Final = 16
LISTED_PER_GET: Final = 128
"""Listing this many keys takes as long as one get, so a cursor far into a term reads a few more slots without it."""


class Slots:
    """Access to the slots and markers of one pchannel."""

    def __init__(self, runtime: Runtime, store: ObjectStore, pchannel: str) -> None:
        self.runtime = runtime
        self.pchannel = pchannel
        self._store = store

    def name(self, key: Key) -> str:
        """Return the object key of a slot."""
        return paths.log_slot(self.pchannel, *key)

    async def get(self, key: Key) -> Slot | None:
        """Return the slot, or None if it is absent. Raises CorruptedError or StorageError."""
        name = self.name(key)
        try:
            return decode_slot(self.pchannel, key, name, await self._store.get(name))
        except ObjectNotFoundError:
            return None

    async def is_fence(self, key: Key) -> bool:
        """Return whether the slot exists and is a fence. Reads only the header."""
        name = self.name(key)
        try:
            return decode_slot(self.pchannel, key, name, await self._store.get_range(name, 0, HEADER_BYTES)).is_fence
        except ObjectNotFoundError:
            return False

    async def keys(self, term: int) -> list[Key]:
        """Return the keys of a term's slots in order, including invalid ones after its fence."""
        found = await self._store.list(paths.log_prefix(self.pchannel, term))
        return [Key(*parsed) for parsed in map(paths.parse_log_slot, found) if parsed is not None]

    async def last_through(self, key: Key) -> Key | None:
        """Return the last slot of `key`'s term that is not after it. Lists the term only if `key` itself is absent."""
        if await self._store.stat(self.name(key)) is not None:
            return key
        return max((one for one in await self.keys(key.term) if one <= key), default=None)

    async def all_keys(self) -> list[Key]:
        """Return the keys of all slots in order."""
        found = await self._store.list(paths.log_prefix(self.pchannel))
        return [Key(*parsed) for parsed in map(paths.parse_log_slot, found) if parsed is not None]

    async def truncated(self) -> Key:
        """Return the highest truncation marker, before which slots may be deleted, or ROOT if there is none."""
        found = await self._store.list(paths.log_truncated_prefix(self.pchannel))
        return max((Key(*paths.parse_log_truncated(name)) for name in found), default=ROOT)

    async def was_opened(self, term: int) -> bool:
        """Return whether the term's head exists."""
        return await self._store.stat(paths.log_head(self.pchannel, term)) is not None

    async def replay_start(self, replay_from: Position) -> Key:
        """Return the slot before `replay_from`, or its term's first slot. Raises CorruptedError if it is missing."""
        target = Key(replay_from.term, replay_from.sequence)
        if target == ROOT:
            # List before reading the root: no other slot is stored before the root is.
            others = await self.all_keys()
            if others and await self.get(ROOT) is None:
                raise CorruptedError(f"{self.pchannel}: {self.name(ROOT)} is missing, and {others[0]} is not")
            return ROOT
        if target.sequence == 0:
            if not await self.was_opened(target.term):
                raise CorruptedError(f"{self.pchannel}: term {target.term}, from which to replay, was never opened")
            return target
        below = await self.last_through(Key(target.term, target.sequence - 1))
        if below is None:
            raise CorruptedError(f"{self.pchannel}: the slot below {replay_from}, from which to replay, is missing")
        return below

    async def is_hole(self, absent: Key) -> bool:
        """Return whether a later term, or later slots of its own, prove that an absent slot was stored once.

        A writer that dies leaves slots after an absent one too, but only those that it had in flight with it. Beyond
        `SLOTS_EAGER`, each of those is full or ends at a stride. A new owner fences ahead only at a stride.
        """
        names = await self._store.list(paths.log_prefix(self.pchannel))
        keys = (Key(*parsed) for parsed in map(paths.parse_log_slot, names) if parsed is not None)
        has_later_term = any(paths.parse_log_term(name) > absent.term for name in names)
        if has_later_term or await self._exceed_flight([key for key in keys if key > absent]):
            return await self.get(absent) is None  # A live writer may have stored it meanwhile.
        return False

    async def _exceed_flight(self, later_keys: list[Key]) -> bool:
        in_flight = 1
        for key in later_keys:
            slot = await self.get(key)
            if slot is None or (slot.is_fence and key.sequence % SLOT_STRIDE == 0):
                continue
            in_flight += 1
            is_full = len(slot.data) >= SLOT_BYTES // 2 or slot.next.sequence % SLOT_STRIDE == 0
            if slot.is_fence or in_flight > (SLOTS_IN_FLIGHT_MAX if is_full else SLOTS_EAGER):
                return True
        return False

    async def beginning(self, after: Position) -> Key:
        """Return a slot from which the chain covers all records after `after`. Raises TruncatedError if any is gone."""
        key = Key(after.term, after.sequence)
        below = await self.last_through(key)
        if below is not None and await self._leads_over(below, key):
            return below
        mark = await self.truncated()
        if key < mark:
            raise TruncatedError(f"{self.pchannel}: records above {after} were truncated; those from {mark} are kept")
        if key.sequence == 0 and key.term and await self.was_opened(key.term):
            return key
        retained = [one for one in await self.keys(mark.term) if one < mark]
        return retained[-1] if retained else mark

    async def missing(self, key: Key) -> ElanusError:
        """Return the error for a slot that must have been stored but is absent."""
        mark = await self.truncated()
        if key < mark:
            return TruncatedError(f"{self.pchannel}: records below {mark} were truncated")
        return CorruptedError(f"{self.name(key)} is missing")

    async def _leads_over(self, key: Key, target: Key) -> bool:
        """Return whether the slot at `key` holds the batch `target` or directly precedes it."""
        slot = await self.get(key)
        return slot is not None and (slot.is_fence or slot.next >= target)


class SlotCursor:
    """A cursor over the slot chain. `key` is always the next slot to read."""

    def __init__(self, slots: Slots, key: Key) -> None:
        self.key = key
        self._slots = slots
        self._in_a_row = 0
        self._listed = -1
        """The term whose keys were listed last."""
        self._hints: deque[Key] = deque()
        self._ahead: dict[Key, tuple[Job, asyncio.Future[Slot | None]]] = {}
        self._bytes_mean = 1.0

    async def next(self) -> Slot | None:
        """Return the slot at `key` and advance, or None if it is absent. Raises CorruptedError or StorageError."""
        key = self.key
        list_after = min(LIST_AFTER_SLOTS_MAX, LIST_AFTER_SLOTS + key.sequence // LISTED_PER_GET)
        if self._in_a_row >= list_after and self._listed != key.term:
            self._hints = deque(one for one in await self._slots.keys(key.term) if one >= key)
            self._listed = key.term
        self._read_ahead()
        ahead = self._ahead.pop(key, None)
        slot = await ahead[1] if ahead is not None else None
        if slot is None:  # not prefetched, or prefetched too early
            slot = await self._slots.get(key)
        if slot is None:
            self._in_a_row = 0
            return None
        self._in_a_row += 1
        self._bytes_mean += (len(slot.data) - self._bytes_mean) / 8
        self.key = slot.next
        return slot

    def stop(self) -> None:
        """Cancel the read-ahead."""
        for job, _ in self._ahead.values():
            job.cancel()
        self._ahead.clear()

    def _read_ahead(self) -> None:
        """Keep as many prefetches in flight as memory allows, and drop those that are not on the chain."""
        for key in [key for key in self._ahead if key < self.key]:
            self._ahead.pop(key)[0].cancel()
        while self._hints and self._hints[0] < self.key:
            self._hints.popleft()
        allowed = max(2, min(READ_AHEAD_SLOTS, int(READ_AHEAD_BYTES / self._bytes_mean)))
        while self._hints and len(self._ahead) < allowed:
            key = self._hints.popleft()
            found: asyncio.Future[Slot | None] = create_detached_future()
            job = self._slots.runtime.tasks.spawn(self._fetch(key, found), name=f"log read {self._slots.pchannel}")
            self._ahead[key] = (job, found)

    async def _fetch(self, key: Key, found: asyncio.Future[Slot | None]) -> None:
        outcome: Slot | ElanusError | None = OutcomeUnknownError(f"{self._slots.name(key)}: reading was interrupted")
        try:
            outcome = await self._slots.get(key)
        except ElanusError as error:
            outcome = error
        finally:
            settle(found, outcome)
