"""Reads the slot chain of the object-store WAL in order, with read-ahead.

The chain starts at the root, and each slot determines the next: a data slot leads to the next sequence number of its
term, and a fence to the term that it names. An absent slot is the end of the chain unless it was merged or
truncated. The merged object or the truncation marker is stored before anything is deleted. So finding a slot absent,
then no merged object with it, and then no marker beyond it proves the end.

Only a `get` determines the chain. A listing is merely a hint for prefetching.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from elanus.base.errors import CorruptedError, ElanusError, OutcomeUnknownError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.tasks import create_detached_future, settle
from elanus.model.channel import Position
from elanus.objects import paths
from elanus.objects.store import ObjectNotFoundError, ObjectStore
from elanus.wal.append.pipelined import SLOT_BYTES, SLOT_STRIDE, SLOTS_EAGER, SLOTS_IN_FLIGHT_MAX
from elanus.wal.log import TruncatedError
from elanus.wal.object_store.format import HEADER_BYTES, ROOT, Key, Run, Slot, decode_head, decode_merged, decode_slot

READ_AHEAD_SLOTS: Final = 64
READ_AHEAD_BYTES: Final = 64 * MIB
LIST_AFTER_SLOTS: Final = 3
"""After this many consecutive slots are found, a listing for read-ahead pays off."""
LIST_AFTER_SLOTS_MAX: Final = 16
LISTED_PER_GET: Final = 128
"""Listing this many keys takes as long as one get, so a cursor far into a term reads a few more slots without it."""


class Listing(NamedTuple):
    """The objects of a pchannel or of one term, in order. They include invalid slots after a fence."""

    keys: list[Key]
    merged: list[Run]

    @classmethod
    def parse(cls, names: Sequence[str]) -> Listing:
        """Parse a listing of object keys."""
        keys = [Key(*parsed) for parsed in map(paths.parse_log_slot, names) if parsed is not None]
        ranges = filter(None, map(paths.parse_log_merged, names))
        return cls(keys, [Run(Key(term, start), Key(term, end)) for term, start, end in ranges])


class Slots:
    """Access to the slots and markers of one pchannel."""

    def __init__(self, runtime: Runtime, store: ObjectStore, pchannel: str) -> None:
        self.runtime = runtime
        self.pchannel = pchannel
        self._store = store
        self.unpacked: dict[Key, Slot] = {}
        """The slots of the merged object that was used last."""
        self._run_batches: dict[int, int] = {}
        """By term, from its head."""

    def name(self, key: Key) -> str:
        """Return the object key of a slot."""
        return paths.log_slot(self.pchannel, *key)

    def merged_name(self, run: Run) -> str:
        """Return the object key of a run's merged object."""
        return paths.log_merged(self.pchannel, *run.start, run.end.sequence)

    async def get(self, key: Key) -> Slot | None:
        """Return the slot, merged or not, or None if it is absent. Raises CorruptedError or StorageError."""
        slot = self.unpacked.get(key) or (await self.read_object(key)).get(key)
        return slot or (await self._unpack_run_of(key)).get(key)

    async def read_object(self, source: Key | Run) -> dict[Key, Slot]:
        """Return the slots in one object, or none if it is absent. Raises CorruptedError or StorageError."""
        name = self.name(source) if isinstance(source, Key) else self.merged_name(source)
        try:
            data = await self._store.get(name)
        except ObjectNotFoundError:
            return {}
        if isinstance(source, Key):
            return {source: decode_slot(self.pchannel, source, name, data)}
        return decode_merged(self.pchannel, source, name, data)

    async def _unpack_run_of(self, key: Key) -> dict[Key, Slot]:
        """Return the merged slots of the run around `key`."""
        if key.sequence and key.term not in self._run_batches:
            try:
                head = await self._store.get(paths.log_head(self.pchannel, key.term))
                self._run_batches[key.term] = decode_head(head)
            except ObjectNotFoundError:  # A replica of the bucket may lack it, and still have every record.
                for run in (await self.list_objects(key.term)).merged[:1]:
                    self._run_batches[key.term] = run.end.sequence - run.start.sequence
        run_batches = self._run_batches.get(key.term, 0)
        if not 0 < run_batches <= key.sequence:
            return {}
        if key not in self.unpacked:
            self.unpacked = await self.read_object(Run.around(key, run_batches))
        return self.unpacked

    async def list_objects(self, term: int | None = None) -> Listing:
        """List the objects of a term, or of all terms."""
        return Listing.parse(await self._store.list(paths.log_prefix(self.pchannel, term)))

    async def is_fence(self, key: Key) -> bool:
        """Return whether the slot exists and is a fence. Reads only the header."""
        name = self.name(key)
        try:
            return decode_slot(self.pchannel, key, name, await self._store.get_range(name, 0, HEADER_BYTES)).is_fence
        except ObjectNotFoundError:
            return False

    async def keys(self, term: int) -> list[Key]:
        """Return the keys of a term's unmerged slots in order, including invalid ones after its fence."""
        return (await self.list_objects(term)).keys

    async def last_through(self, key: Key) -> Key | None:
        """Return the last slot of `key`'s term that is not after it. Lists the term only if `key` itself is absent."""
        if await self._store.stat(self.name(key)) is not None:
            return key
        keys = (*await self.keys(key.term), *await self._unpack_run_of(key))
        return max((stored for stored in keys if stored <= key), default=None)

    async def all_keys(self) -> list[Key]:
        """Return the keys of all unmerged slots in order."""
        return (await self.list_objects()).keys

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
        listing = Listing.parse(names)
        has_later_term = any(paths.parse_log_term(name) > absent.term for name in names)
        was_acknowledged = any(run.end > absent for run in listing.merged)
        if (
            has_later_term
            or was_acknowledged
            or await self._exceed_flight([key for key in listing.keys if key > absent])
        ):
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


def ahead_of(key: Key) -> Key:
    """Return a key beyond a busy owner's slots in flight, at which one of its slots must start."""
    steps = key.sequence // SLOT_STRIDE + SLOTS_IN_FLIGHT_MAX + 2
    return Key(key.term, steps * SLOT_STRIDE)


class SlotCursor:
    """A cursor over the slot chain. `key` is always the next slot to read."""

    def __init__(self, slots: Slots, key: Key) -> None:
        self.key = key
        self._slots = slots
        self._in_a_row = 0
        self._listed = -1
        """The term whose keys were listed last."""
        self._hints: deque[tuple[Key, Key | Run]] = deque()
        """The objects to prefetch, each with the key at which it is needed."""
        self._ahead: dict[Key, tuple[Job, asyncio.Future[dict[Key, Slot]]]] = {}
        self._bytes_mean = 1.0

    async def next(self) -> Slot | None:
        """Return the slot at `key` and advance, or None if it is absent. Raises CorruptedError or StorageError."""
        key = self.key
        list_after = min(LIST_AFTER_SLOTS_MAX, LIST_AFTER_SLOTS + key.sequence // LISTED_PER_GET)
        if self._in_a_row >= list_after and self._listed != key.term:
            listing = await self._slots.list_objects(key.term)
            sources: dict[Key, Key | Run] = {listed: listed for listed in listing.keys}
            sources.update((run.start, run) for run in listing.merged)
            self._hints = deque(sorted(sources.items()))
            self._listed = key.term
        self._read_ahead()
        ahead = self._ahead.pop(key, None)
        prefetched = await ahead[1] if ahead is not None else {}
        if len(prefetched) > 1:
            self._slots.unpacked = prefetched
        slot = prefetched.get(key) or await self._slots.get(key)  # It may have been prefetched too early.
        if slot is None:
            self._in_a_row = 0
            return None
        self._in_a_row += 1
        if prefetched or key not in self._slots.unpacked:  # a new object
            object_bytes = sum(len(member.data) for member in prefetched.values()) or len(slot.data)
            self._bytes_mean += (object_bytes - self._bytes_mean) / 8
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
        while self._hints and self._hints[0][0] < self.key:
            self._hints.popleft()
        allowed = max(2, min(READ_AHEAD_SLOTS, int(READ_AHEAD_BYTES / self._bytes_mean)))
        while self._hints and len(self._ahead) < allowed:
            key, source = self._hints.popleft()
            found: asyncio.Future[dict[Key, Slot]] = create_detached_future()
            job = self._slots.runtime.tasks.spawn(self._fetch(source, found), name=f"log read {self._slots.pchannel}")
            self._ahead[key] = (job, found)

    async def _fetch(self, source: Key | Run, found: asyncio.Future[dict[Key, Slot]]) -> None:
        outcome: dict[Key, Slot] | ElanusError = OutcomeUnknownError(f"{self._slots.pchannel}: reading was interrupted")
        try:
            outcome = await self._slots.read_object(source)
        except ElanusError as error:
            outcome = error
        finally:
            settle(found, outcome)
