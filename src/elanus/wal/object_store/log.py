"""The object-store WAL, which needs only put-if-absent: no disk and no broker.

Each pchannel is a chain of slots (see `format` and `reader`). A slot's key can be written once, and the winner decides
what the log holds there. A term's owner writes its batches to consecutive slots, several concurrently, and acknowledges
them strictly in order (`append.pipelined`). A new owner walks the chain and claims the first free slot with a fence
that names its own term. Whatever the old owner writes later lies past that fence, where no reader goes. The two only
race for one key; there is no clock, lease or lock.

Opening term t:

1. Check that the truncation marker is not after `replay_from` and that the slot before it exists. Otherwise the log and
   the meta store are out of sync: raise CorruptedError without writing anything.
2. Walk from there, following each fence to the term that it names. A fence of t or a higher term raises FencedError.
   So does a start in such a term, whose fence the walk would never meet.
3. Put the fence in the first free slot, unless later slots prove that it was lost, which raises CorruptedError.
   If another writer wins it, keep walking. After `CHASE_CLAIMS` losses, also put
   a fence ahead of the busy owner, at a multiple of `SLOT_STRIDE`, which its slots never skip.
4. Write the term's head, the permanent proof that the term was opened.
5. `confirm` that the meta store's term is still t. Only then may anything be appended.

Truncation stores its marker first and then deletes the data slots before it. It never deletes a fence, because a
stalled owner could then write that key and believe that it still owns the log. It also keeps the last data slot before
the marker, and a merged run (see `merger`) that the marker lies in.

Races that are handled:

1. The reply to a put is lost. The put is retried with the same bytes, which identify the writer, so finding the same
   bytes is success. A late duplicate is harmless: the key exists, or it was truncated and lies before every walk.
2. A slow open of a superseded term finds slots that may be truncated by then. `confirm` rejects it.
3. A reader could mistake a truncated slot for the end of the log, so it checks the marker afterwards.
4. A fence wins an owner's slot k while its slot k+1 is stored. k+1 is not acknowledged, because k never is.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from elanus.base.errors import CorruptedError, FencedError, OutcomeUnknownError, StorageError
from elanus.base.limits import KIB, MIB
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.retry import retry
from elanus.base.telemetry.events import QUIET, Events
from elanus.model.channel import ORIGIN, Position
from elanus.objects import paths
from elanus.objects.store import Content, ObjectExistsError, ObjectStore, delete_all
from elanus.wal.append.admission import LogBatch
from elanus.wal.append.pipelined import AppendWindow
from elanus.wal.log import Confirm, Extent, OpenReport, TruncatedError, TruncationNote
from elanus.wal.object_store.format import (
    FORMAT_VERSION,
    MERGING_VERSION,
    ROOT,
    Key,
    Slot,
    encode_data,
    encode_fence,
    encode_head,
)
from elanus.wal.object_store.merger import SMALL_SLOT_BYTES_MAX, SlotMerger
from elanus.wal.object_store.reader import SlotCursor, Slots, ahead_of
from elanus.wal.object_store.survey import ChainSurvey

if TYPE_CHECKING:
    from elanus.wal.log import Payload

PUT_WITHIN_S: Final = 60.0
"""Retry deadline for a slot. If its outcome is still unknown then, the writer ends."""
CLAIM_WITHIN_S: Final = 60.0
CHASE_CLAIMS: Final = 3
REPLAY_CACHE_BYTES_MAX: Final = 256 * MIB
"""Limit on the slots that an open caches for the replay that follows."""
REPLAY_SLOTS_MAX: Final = 2048
"""A shard that pins more unmerged slots is flushed, which bounds the requests of a recovery."""
REPLAY_RECORDS_MAX: Final = 16_384
"""Merged slots count as well once the pinned slots hold this many records, which bounds a recovery's CPU time."""
HORIZON_STEP_SLOTS: Final = 256
POLL_S: Final = 0.02
POLL_MAX_S: Final = 0.5
_BACKOFF_S: Final = 0.05
_BACKOFF_MAX_S: Final = 2.0
_INLINE_BYTES_MAX: Final = 64 * KIB
"""Up to this size, computing checksums is cheaper than switching threads."""
_CALLS_AT_ONCE: Final = 32


class _ReplayHorizon:
    """Tracks the position after which a chain is within `REPLAY_SLOTS_MAX` and `REPLAY_RECORDS_MAX`."""

    def __init__(self) -> None:
        self.position = ORIGIN
        self._unmerged_keys: deque[Key] = deque()
        self._slots: deque[tuple[Key, int]] = deque()
        """The key and the number of records of each slot, merged or not."""
        self._record_count = 0

    def add(self, key: Key, record_count: int, *, is_merged: bool = False) -> None:
        """Count the next data slot."""
        if not is_merged:
            self._unmerged_keys.append(key)
        if len(self._unmerged_keys) >= REPLAY_SLOTS_MAX:
            for _ in range(HORIZON_STEP_SLOTS):
                self._advance_to(self._unmerged_keys.popleft())

        self._slots.append((key, record_count))
        self._record_count += record_count
        if len(self._slots) >= REPLAY_SLOTS_MAX and self._record_count >= REPLAY_RECORDS_MAX:
            for _ in range(HORIZON_STEP_SLOTS):
                oldest_key, oldest_count = self._slots.popleft()
                self._record_count -= oldest_count
                self._advance_to(oldest_key)

    def _advance_to(self, key: Key) -> None:
        self.position = max(self.position, Position(*key, 0))

    def discard(self, keys: Sequence[Key]) -> None:
        """Stop counting these slots as unmerged."""
        merged = set(keys)
        self._unmerged_keys = deque(key for key in self._unmerged_keys if key not in merged)


class ObjectWriter:
    """A `LogWriter` and `RollingWriter` for a chain of slots."""

    def __init__(self, slots: Slots, store: ObjectStore, opened: _OpenState, put_within_s: float | None = None) -> None:
        self._put_within_s = put_within_s
        self._slots = slots
        self._runtime = slots.runtime
        self._store = store
        self._opened = opened
        self._end = opened.end
        self.horizon = opened.horizon
        self.merger = opened.merger
        self.bound = opened.bound
        """The first slot after the durable ones."""
        self._window = AppendWindow(self._runtime.tasks, f"log-append-{opened.term}", self._put, self._settled)

    @property
    def term(self) -> int:
        return self._opened.term

    @property
    def end(self) -> Position:
        return self._end

    @property
    def report(self) -> OpenReport:
        return self._opened.report

    async def append(self, records: Sequence[Payload]) -> Position:
        return Position(self.term, await self._window.put(records), 0)

    def roll(self) -> None:
        self.merger.discard()

    async def close(self) -> None:
        await self._window.wait_idle()
        self._window.end(StorageError(f"the log of term {self.term} is closed"))
        self.merger.discard()

    async def is_unfenced(self) -> bool:
        key = self.bound
        while (slot := await self._slots.get(key)) is not None:
            if slot.is_fence:
                return False
            key = slot.next
        return await self._slots.truncated() <= key

    def _settled(self, batch: LogBatch) -> None:
        self._end = Position(self.term, batch.sequence, len(batch.records) - 1)
        self.bound = Key(self.term, batch.sequence + 1)
        self.merger.start_if_due(self.bound.sequence)

    async def _put(self, batches: Sequence[LogBatch]) -> None:
        """Store a slot with retries. Raises FencedError, DiskFullError or OutcomeUnknownError."""
        key = Key(self.term, batches[0].sequence)
        records = [batch.records for batch in batches]
        self.horizon.add(key, sum(map(len, records)))
        is_in_run = self.merger.begin_slot(key)
        version = MERGING_VERSION if is_in_run else FORMAT_VERSION
        encode = partial(encode_data, self._slots.pchannel, key, self._opened.writer, records, version)
        if sum(batch.size for batch in batches) <= SMALL_SLOT_BYTES_MAX:
            parts = encode()
            if is_in_run:
                self.merger.retain(b"".join(parts))
        else:
            parts = await self._runtime.compute.run_io(encode)
        name = self._slots.name(key)
        try:
            await _put_with_retries(self._runtime, self._store, name, parts, self._put_within_s or PUT_WITHIN_S)
        except ObjectExistsError:
            self.merger.discard()
            raise FencedError(f"{self._slots.pchannel}: term {self.term} was fenced at {name}") from None
        except StorageError as error:
            self.merger.discard()
            raise OutcomeUnknownError(f"{name} may or may not be stored: {error.message}") from None


async def _put_with_retries(runtime: Runtime, store: ObjectStore, name: str, data: Content, within_s: float) -> None:
    """Fill a slot. Raises ObjectExistsError if another writer has, and StorageError after `within_s`."""
    pauses = Backoff(runtime.random, _BACKOFF_S, _BACKOFF_MAX_S)
    deadline_s = runtime.clock.monotonic_s() + within_s
    await retry(runtime.clock, partial(store.put, name, data), pauses, on=StorageError, deadline_s=deadline_s)


@dataclass
class _OpenState:
    """What an open found: the chain's last record, and the slots cached for the replay."""

    term: int
    writer: str
    horizon: _ReplayHorizon
    merger: SlotMerger
    end: Position = ORIGIN
    bound: Key = ROOT
    slots_read: int = 0
    bytes_read: int = 0
    earlier_terms: int = 0
    buffered: dict[Key, Slot] = field(default_factory=dict)
    buffered_bytes: int = 0
    buffered_bytes_max: int = REPLAY_CACHE_BYTES_MAX

    @property
    def report(self) -> OpenReport:
        return OpenReport(files=self.slots_read, bytes_read=self.bytes_read, earlier_terms=self.earlier_terms)

    def saw(self, slot: Slot, replay_from: Position) -> None:
        """Count a slot of the walk, and cache it if the replay needs it."""
        self.slots_read += 1
        self.bytes_read += len(slot.data)
        if slot.is_fence:
            self.earlier_terms += slot.key != ROOT
            return
        self.horizon.add(slot.key, slot.count_records(), is_merged=paths.parse_log_merged(slot.name) is not None)
        if self.buffered_bytes + len(slot.data) <= self.buffered_bytes_max and slot.next > Key(*replay_from[:2]):
            self.buffered[slot.key] = slot
            self.buffered_bytes += len(slot.data)


class ObjectFollower:
    """A `Follower` for a chain of slots."""

    def __init__(self, slots: Slots, after: Position) -> None:
        self._slots = slots
        self._position = after
        self._walk = SlotCursor(slots, ROOT)
        self._next: Key | None = None
        """The slot after those already returned; None until it is first looked up."""

    @property
    def position(self) -> Position:
        return self._position

    async def next(self) -> list[tuple[Position, memoryview]]:
        backoff = Backoff(None, POLL_S, POLL_MAX_S)
        while True:
            # The walk may have passed a slot that was never returned.
            self._walk.key = await self._first()
            slot = await self._walk.next()
            if slot is None:
                await self._check_not_truncated(self._walk.key)
                await self._slots.runtime.clock.sleep(backoff.next_s())
                continue
            records = await _records_of(self._slots.runtime, slot)
            self._next = slot.next
            if found := [one for one in records if one[0] > self._position]:
                self._position = found[-1][0]
                return found

    async def at_end(self) -> bool:
        key = await self._first()
        while True:
            slot = await self._slots.get(key)
            if slot is None:
                await self._check_not_truncated(key)
                return True
            if any(position > self._position for position, _ in await _records_of(self._slots.runtime, slot)):
                return False
            key = slot.next

    async def close(self) -> None:
        self._walk.stop()

    async def _first(self) -> Key:
        """Return the next slot to read."""
        if self._next is None:
            self._next = await self._slots.beginning(self._position)
        return self._next

    async def _check_not_truncated(self, absent: Key) -> None:
        """Raise TruncatedError if the absent slot was deleted and is not the end of the log."""
        if await self._slots.truncated() > absent:
            raise TruncatedError(f"{self._slots.pchannel}: records above {self._position} were truncated")


class ObjectLog:
    """A `SharedLog` and `BucketLog` on an object store with put-if-absent (see `objects.conditional_put_check`)."""

    def __init__(
        self,
        runtime: Runtime,
        store: ObjectStore,
        *,
        put_within_s: float | None = None,
        merges_slots: bool,
        events: Events = QUIET,
    ) -> None:
        """`put_within_s` replaces `PUT_WITHIN_S`. `merges_slots`: whether its writers merge runs of slots."""
        self._merges_slots = merges_slots
        self._events = events
        self._put_within_s = put_within_s
        self._runtime = runtime
        self._store = store
        self._writers: dict[str, ObjectWriter] = {}
        self._opened: dict[str, _OpenState] = {}
        self._fences: dict[str, set[Key]] = {}
        self._notes: dict[str, bytes] = {}

    # --- opening ----------------------------------------------------------------------------------------------------
    async def open(self, pchannel: str, term: int, replay_from: Position, confirm: Confirm) -> ObjectWriter:
        slots, horizon = self._slots(pchannel), _ReplayHorizon()
        merger = SlotMerger(
            self._slots(pchannel),
            self._store,
            confirm=confirm,
            merges_slots=self._merges_slots,
            on_merged=horizon.discard,
            events=self._events,
        )
        try:
            start = await self._start(slots, replay_from)
            opened = _OpenState(term, self._runtime.random.token(), horizon, merger, replay_from, start)
            opened.buffered_bytes_max = self._runtime.memory.buffer_bytes(REPLAY_CACHE_BYTES_MAX)
            await self._walk_and_claim(slots, SlotCursor(slots, start), opened, replay_from)
        except CorruptedError:
            await confirm()  # a newer owner may have truncated the log meanwhile
            raise
        await self._store.put(paths.log_head(pchannel, term), encode_head(opened.writer, merger.run_batches))
        await confirm()
        newer = self._writers.get(pchannel)
        if newer is not None and newer.term > term:
            raise FencedError(f"{pchannel}: term {term} was fenced by term {newer.term} while it was opening")
        self._opened[pchannel] = opened
        writer = self._writers[pchannel] = ObjectWriter(self._slots(pchannel), self._store, opened, self._put_within_s)
        return writer

    async def _start(self, slots: Slots, replay_from: Position) -> Key:
        """Return the slot before `replay_from`, or its term's first slot.

        Raises CorruptedError if the log and the meta store are out of sync.
        """
        target = Key(replay_from.term, replay_from.sequence)
        mark = await slots.truncated()
        if mark > target:
            raise CorruptedError(
                f"{slots.pchannel}: records below {mark} are gone, {replay_from} is needed: the meta store is older"
            )
        return await slots.replay_start(replay_from)

    async def _walk_and_claim(self, slots: Slots, walk: SlotCursor, opened: _OpenState, replay_from: Position) -> None:
        """Walk to the end of the chain and fence it. Raises FencedError, CorruptedError or StorageError."""
        try:
            last = await self._walk_to_own_fence(slots, walk, opened, replay_from)
        finally:
            walk.stop()
        if last is not None:
            opened.end, opened.bound = (await _records_of(self._runtime, last))[-1][0], last.next

    async def _walk_to_own_fence(
        self, slots: Slots, walk: SlotCursor, opened: _OpenState, replay_from: Position
    ) -> Slot | None:
        """Walk until our own fence is in place, and return the last data slot before it."""
        if walk.key.term >= opened.term:
            raise _superseded(slots, opened.term, walk.key.term)
        last: Slot | None = None
        lost = 0
        is_racing = False  # with a live owner, whose next slot cannot be a hole
        while True:
            slot = await walk.next()
            if slot is None:
                if walk.key < Key(*replay_from[:2]):
                    raise CorruptedError(f"{slots.pchannel}: ends at {walk.key}, below {replay_from}")
                if not is_racing and await slots.is_hole(walk.key):
                    raise CorruptedError(
                        f"{slots.name(walk.key)} is missing within the WAL: put it back, or give up the "
                        "later writes with `elanus rebuild --allow-data-loss`"
                    )
                is_racing = True
                lost += not await self._claim(slots, walk.key, opened)
                if lost == CHASE_CLAIMS:
                    await self._claim(slots, ahead_of(walk.key), opened)
                    lost = 0
                continue
            opened.saw(slot, replay_from)
            if not slot.is_fence:
                last = slot
                continue
            if slot.fence_term == opened.term and slot.writer == opened.writer:
                return last
            if slot.fence_term >= opened.term:
                raise _superseded(slots, opened.term, slot.fence_term)
            self._fences.setdefault(slots.pchannel, set()).add(slot.key)

    async def _claim(self, slots: Slots, key: Key, opened: _OpenState) -> bool:
        """Put our fence at `key` and return whether it won. Raises StorageError at the retry deadline."""
        fence = encode_fence(slots.pchannel, key, opened.writer, opened.term)
        try:
            await _put_with_retries(self._runtime, self._store, slots.name(key), fence, CLAIM_WITHIN_S)
        except ObjectExistsError:
            return False
        return True

    async def extent(self, pchannel: str) -> Extent:
        names = await self._store.list(paths.log_prefix(pchannel))
        mark = await self._slots(pchannel).truncated()
        return Extent(max(map(paths.parse_log_term, names), default=0), Position(*mark))

    def survey(self, pchannel: str) -> ChainSurvey:
        """Return access to the chain that needs no open."""
        return ChainSurvey(self._runtime, self._store, pchannel)

    # --- reading ----------------------------------------------------------------------------------------------------
    async def read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        writer = self._writers.get(pchannel)
        if writer is None:
            raise StorageError(f"{pchannel}: the log must be opened before it is read")
        slots, end, bound = self._slots(pchannel), writer.end, writer.bound
        buffered = self._opened.pop(pchannel).buffered if pchannel in self._opened else {}
        walk = SlotCursor(slots, await slots.beginning(after))
        try:
            while walk.key < bound:
                slot = buffered.pop(walk.key, None)
                if slot is None:
                    slot = await walk.next()
                else:
                    walk.key = slot.next
                if slot is None:
                    raise await slots.missing(walk.key)
                for entry in await _records_of(self._runtime, slot):
                    if after < entry[0] <= end:
                        yield entry
        finally:
            walk.stop()

    def follow(self, pchannel: str, after: Position) -> ObjectFollower:
        return ObjectFollower(self._slots(pchannel), after)

    # --- truncation -------------------------------------------------------------------------------------------------
    def replay_horizon(self, pchannel: str) -> Position:
        writer = self._writers.get(pchannel)
        return ORIGIN if writer is None else writer.horizon.position

    def annotate_truncation(self, pchannel: str, note: TruncationNote) -> None:
        self._notes[pchannel] = msgspec.msgpack.encode(note)

    async def truncate(self, pchannel: str, before: Position) -> None:
        if pchannel not in self._writers:
            raise StorageError(f"{pchannel}: the log must be opened before it is truncated")
        slots = self._slots(pchannel)
        note = self._notes.pop(pchannel, b"")
        mark, old = Key(before.term, before.sequence), await slots.truncated()
        if mark <= old:
            return
        with suppress(ObjectExistsError):  # The note of an earlier attempt is as good.
            await self._store.put(paths.log_truncated(pchannel, *mark), note)
        if old != ROOT:
            await self._store.delete(paths.log_truncated(pchannel, *old))
        await self._writers[pchannel].merger.release(mark)
        listing = await slots.list_objects()
        retained_from = min([mark, *(run.start for run in listing.merged if run.end > mark)])
        below = [key for key in listing.keys if key < retained_from]
        # Every earlier term keeps a fence, so the only slot that a truncation has left of one need not be read.
        slot_counts = Counter(key.term for key in listing.keys)
        below = [key for key in below if key.term >= old.term or slot_counts[key.term] > 1]
        fences = await self._fences_among(slots, below)
        names = [slots.merged_name(run) for run in listing.merged if run.end <= mark]
        await delete_all(self._store, names + [slots.name(key) for key in deletable(below, fences)])

    async def _fences_among(self, slots: Slots, keys: Sequence[Key]) -> set[Key]:
        """Return the known fences, including those in `keys`. The owner's own term has none before its marker."""
        known, term = self._fences.setdefault(slots.pchannel, set()), self._writers[slots.pchannel].term
        unsure = [key for key in keys if key.term != term and key not in known]
        for start in range(0, len(unsure), _CALLS_AT_ONCE):
            some = unsure[start : start + _CALLS_AT_ONCE]
            found = await asyncio.gather(*map(slots.is_fence, some))
            known.update(key for key, fence in zip(some, found, strict=True) if fence)
        return known

    def _slots(self, pchannel: str) -> Slots:
        return Slots(self._runtime, self._store, pchannel)


def deletable(below: Sequence[Key], fences: Set[Key]) -> list[Key]:
    """Return the deletable slots among those before a marker: all but the fences and the last data slot."""
    ends: dict[int, Key] = {}
    for fence in sorted(fences, reverse=True):
        ends[fence.term] = fence
    data = [key for key in below if key not in fences]
    retained = max((key for key in data if key.term not in ends or key < ends[key.term]), default=None)
    return [key for key in data if key != retained]


def _superseded(slots: Slots, term: int, opened_term: int) -> FencedError:
    return FencedError(f"{slots.pchannel}: cannot open term {term}: term {opened_term} was opened already")


async def _records_of(runtime: Runtime, slot: Slot) -> list[tuple[Position, memoryview]]:
    """Verify and return a slot's records, off the event loop if it is large."""
    if slot.is_fence:
        return []
    if len(slot.data) <= _INLINE_BYTES_MAX:
        return slot.records()
    return await runtime.compute.run_io(slot.records)
