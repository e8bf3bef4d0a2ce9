"""A pchannel on its owner: one WAL, one appender task, and the shards that it carries.

Write path (group commit): writers put requests in a bounded queue and wait. The appender takes the queued requests,
rejects the invalid ones, timestamps the rest and appends them as one batch. Once that is durable, it applies each
record to its shard and replies. No timestamped record is ever skipped: if the append or the apply fails, the term ends
(`_fail`), and the batch's writers learn either that nothing was written or that the outcome is unknown. The term
continues only if a thread pool or queue rejected the whole batch before anything was started.

With the WAL in files on a fast disk, the append of a small batch does not suspend (`wal.local.pace`), so all of this is
one step of the event loop. The writes that arrived during the previous step form the batch.

On a shared WAL, large batches of unguarded writes are *pipelined*: the next is appended while earlier ones are in
flight, and they are applied in order. No check of such a write depends on the earlier ones. Anything else waits for
them, and so do small writes, which then share a put.

States: opening (replaying; reads and writes wait), owning, failed (writes get a retriable error; a new term reopens the
WAL and replays what this owner had not applied), closed.

Scenarios that this module handles:

1. insert(7) and delete(7) share a batch. Each record has its own timestamp, so the delete hides the row.
2. An append fails halfway, so the next opener may or may not find its frames. Continuing and flushing past them would
   lose or resurrect them. So the term ends, the WAL reopens under a new term, and replay starts from the last *applied*
   position.
3. A guarded write (partial upsert) is queued with another write of its key. The batch is split between them, so that
   the guard is checked against everything timestamped before it (`write_conflicts`).
4. A partial upsert built under an older schema would write whole rows without the fields added since, losing their
   values. It is rejected and rebuilt under the newest schema.
5. A client disconnects while its write is queued or in flight. The request belongs to the appender, not to the caller's
   task, so cancelling the caller has no effect.
6. The WAL is reopened while its owner is still appending, because the coordinator never heard that the previous term
   had opened. A batch that lands before the fence would be applied by both the replay and the appender; one that lands
   after it fails, which says nothing about the new handle. So `suspend` precedes reopening, and the appender takes the
   handle only after its last await.
7. A proxy resends a write whose reply was lost. If its id is applied, it gets the first reply (`applied_writes`). If
   the first attempt is still being appended, it is told to try again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, Final, Protocol

from elanus.base.chunked_numpy import distinct
from elanus.base.errors import (
    DiskFullError,
    ElanusError,
    FencedError,
    InvariantError,
    OutcomeUnknownError,
    OverloadedError,
    UnavailableError,
    UnforeseenError,
    check,
    is_transient,
)
from elanus.base.limits import (
    LOG_BATCH_BYTES_MAX,
    LOG_BATCH_RECORDS_MAX,
    MIB,
    PENDING_WRITE_BYTES_MAX,
    PENDING_WRITES_MAX,
)
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.offload import BYTE_US, INLINE_US_MAX, run_or_offload
from elanus.base.runtime.retry import retry
from elanus.base.runtime.tasks import settle
from elanus.model.channel import ORIGIN, Position, control_channel
from elanus.model.columns import FEW_ROWS
from elanus.model.errors import (
    ChannelNotAvailableError,
    PartitionNotFoundError,
    SchemaChangedError,
    StaleCacheError,
    WriteConflictError,
)
from elanus.model.wal_records import (
    RECORD_VERSION,
    ChangeKind,
    ChangeRecord,
    DdlOperation,
    DdlRecord,
    Record,
    ShardChange,
    WriteRecord,
)
from elanus.model.write_ids import WriteId
from elanus.nodes.protocols.contracts import Coordinator, ShardWrite, WriteReply
from elanus.nodes.streaming.applied_writes import AppliedWrites
from elanus.nodes.streaming.deferred_shard import DeferredShard, DormantShard
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.timestamp_allocator import TimestampAllocator
from elanus.nodes.streaming.usage import GrowingUsage, LogMeter, WriteAges
from elanus.nodes.streaming.wal_tail import WalTail
from elanus.nodes.streaming.write_conflicts import EDIT_PAUSE_MAX_S, TouchedKeys, fails_guard
from elanus.objects import paths
from elanus.segment.growing import APPEND_BYTE_US
from elanus.wal.compact_records import encode_compact
from elanus.wal.log import LogWriter, ProvingWriter, RollingWriter
from elanus.wal.records import encode_record

if TYPE_CHECKING:
    from elanus.wal.log import Payload

REPORT_RETRY_S: Final = 1.0
RETAINED_DDL_RECORDS_MAX: Final = 256
PIPELINED_BYTES_MIN: Final = MIB
PIPELINED_BATCHES_MAX: Final = 4
_SLEEP_MIN_S: Final = 0.001
_SIZE_BYTES: Final = attrgetter("size_bytes")


@dataclass(slots=True)
class _Pending:
    """A queued request. Exactly one of `write` and `change` is set."""

    write: ShardWrite | None
    change: ShardChange | DdlOperation | None
    size_bytes: int
    reply: asyncio.Future[WriteReply]

    @property
    def vchannel(self) -> str:
        request = self.write or self.change
        assert request is not None
        return request.vchannel

    @property
    def may_lag(self) -> bool:
        return self.write is None or self.write.may_lag

    @property
    def is_unguarded_write(self) -> bool:
        return self.write is not None and self.write.guard_timestamp is None


class WriteAdmission(Protocol):
    """The part of `backpressure.Backpressure` that a channel uses."""

    def check(self, shard: Shard, *, is_delete: bool = False) -> None:
        """Reject a write, before it is timestamped, if there is no room for it."""
        ...

    def pause_s(self, size_bytes: int) -> float:
        """Return the backpressure delay for writes of this size."""
        ...


class ChannelNode(Protocol):
    """What a channel needs from its streaming node."""

    def new_shard(self, change: ShardChange, before: Position) -> Shard:
        """Create the shard for a creation record that directly follows `before`."""
        ...

    @property
    def backpressure(self) -> WriteAdmission:
        """The limits on the channel's writes."""
        ...

    def shard_dropped(self, channel: Channel, shard: Shard) -> None:
        """Handle a shard having applied its drop."""
        ...

    def batch_applied(self, shards: list[Shard]) -> None:
        """Handle a batch having been applied to these shards."""
        ...

    def fenced(self, channel: Channel) -> None:
        """Handle the channel's WAL having been opened under a higher term."""
        ...


class Channel:
    """Appends a pchannel's writes to the WAL and applies them to its shards."""

    def __init__(
        self,
        runtime: Runtime,
        pchannel: str,
        coordinator: Coordinator,
        node: ChannelNode,
        *,
        log_is_shared: bool,
        skipped_records: frozenset[str] = frozenset(),
        append_interval_s: float = 0.0,
    ) -> None:
        self.pchannel = pchannel
        self.log_is_shared = log_is_shared
        self.term = 0
        self.shards: dict[str, Shard] = {}
        self.deferred: dict[str, DeferredShard] = {}
        """The shards that are not in `shards` yet. They pin the whole WAL."""
        self.dormant: dict[str, DormantShard] = {}
        self.missed: dict[str, Position] | None = None
        """For a follower of only some shards: the last record that it has passed over of each other shard."""
        self.stamps = TimestampAllocator(runtime.clock, coordinator)
        self.applied = ORIGIN
        self.applied_writes = AppliedWrites(runtime.clock)
        self._admitted_ids: set[tuple[str, int]] = set()
        """The session and number of the writes that are being appended."""
        self.usage = GrowingUsage()
        self.log_meter = LogMeter()
        self.write_ages = WriteAges()
        self._ddl_records: deque[tuple[int, Position]] = deque()
        """The number and preceding position of each DDL record that a catalog checkpoint may not cover yet."""
        self._defined = 0
        self._owned_from = 0
        """The newest timestamp of earlier terms. Their records do not say which were edits."""
        self._runtime = runtime
        self._coordinator = coordinator
        self._node = node
        self._admitting = isolate_errors(runtime.tasks, "admission of a write")
        self._encoding = isolate_errors(runtime.tasks, f"encoding of a batch for {pchannel}")
        self._writer: LogWriter | None = None
        self._closed_by: ElanusError = UnavailableError(f"{pchannel} is not open for writes")
        self._queue: deque[_Pending] = deque()
        self._queued_bytes = 0
        self._append_interval_s = append_interval_s if log_is_shared else 0.0
        self._next_append_s = 0.0
        self._wake = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()
        self._in_flight: deque[asyncio.Event] = deque()
        """For each timestamped batch, oldest first, an event that is set once it is applied or has failed."""
        self._batches: deque[list[_Pending]] = deque()
        """The requests of those batches."""
        self._appender: Job | None = None
        self.is_closed = False
        self.follows = False
        self.confirmed: Position | None = None
        """For a follower of the owner: an owner has applied everything through this position (`replication`)."""
        self.tail = WalTail(runtime.clock)
        self.skipped_records = skipped_records
        """The `record_name` of each write that the operator has given up. It is applied as an empty write."""

    # --- ownership --------------------------------------------------------------------------------------------------
    @property
    def is_owned(self) -> bool:
        """Whether the channel accepts writes."""
        return self._writer is not None

    def own(self, term: int, writer: LogWriter) -> None:
        """Start accepting writes, once the WAL is opened, confirmed and replayed."""
        self.term = term
        self._owned_from = self.stamps.last
        self.follows, self.confirmed = False, None
        self._writer = writer
        if self._appender is None:
            self._appender = self._runtime.tasks.spawn(self._append_for_ever(), name=f"append {self.pchannel}")

    async def suspend(self) -> None:
        """Stop appending with the current handle, and wait until the batches in flight are applied or have failed."""
        if self._writer is not None:
            self._writer = None
            self._closed_by = UnavailableError(f"{self.pchannel} is being reopened")
        await self._wait_in_flight()

    async def _wait_in_flight(self) -> None:
        if self._in_flight:
            await self._in_flight[-1].wait()

    async def unfenced_term(self) -> int:
        """Return the term if the WAL proves that no other owner had opened it before this call.

        Raises UnavailableError otherwise.
        """
        writer = self._writer
        if not isinstance(writer, ProvingWriter) or not await writer.is_unfenced():
            raise UnavailableError(f"the WAL of {self.pchannel} does not prove that this node is still its owner")
        return writer.term

    def follow(self) -> None:
        """Become a follower, which applies the owner's records and rejects writes."""
        self.follows = True
        self._closed_by = ChannelNotAvailableError(self.pchannel)

    def check_confirmed(self) -> None:
        """Raise ChannelNotAvailableError if a Strong read would now see a record that the owner may not have."""
        if self.confirmed is not None and self.applied > self.confirmed:
            raise ChannelNotAvailableError(self.pchannel)

    async def close(self) -> None:
        """Append the queued writes, reject later ones, close the WAL, and wake reads that wait for a view."""
        self.is_closed = True
        for shard in self.shards.values():
            shard.mark_released()
        await self._idle.wait()
        if self._appender is not None:
            self._appender.cancel()
        await self._wait_in_flight()
        self._refuse_all(UnavailableError(f"{self.pchannel} is closing"))
        if self._writer is not None:
            writer, self._writer = self._writer, None
            await writer.close()

    def refuse_writes(self, reason: str) -> None:
        """Stop accepting writes until the next term, without waiting for the batches in flight."""
        self._writer = None
        self._closed_by = UnavailableError(f"{self.pchannel} is being reopened: {reason}")

    def request_term(self) -> None:
        """Ask the coordinator, in the background, to have the WAL reopened."""
        self._runtime.tasks.spawn(self._report(self.term), name=f"report {self.pchannel}")

    def _fail(self, writer: LogWriter, error: ElanusError) -> None:
        """End the term after its WAL handle has failed, and request a new one unless another node has fenced it."""
        if self._writer is not writer:
            return
        self._writer = None
        if isinstance(error, FencedError):
            self._closed_by = ChannelNotAvailableError(self.pchannel)
            self._node.fenced(self)
            return
        if isinstance(error, DiskFullError):
            self._closed_by = DiskFullError(
                f"{self.pchannel}: its WAL will be reopened when there is free space: {error.message}"
            )
        else:
            self._closed_by = UnavailableError(f"{self.pchannel} lost its WAL handle and is being reopened")
        self.request_term()

    async def _report(self, term: int) -> None:
        """Ask the coordinator for a new term, retrying until the call succeeds."""

        async def attempt() -> None:
            if self.term == term and self._writer is None and not self.is_closed:
                await self._coordinator.report_failed(self.pchannel, term)

        await retry(self._runtime.clock, attempt, Backoff.fixed(REPORT_RETRY_S), on=ElanusError, only_if=is_transient)

    def add(self, shard: Shard) -> Shard:
        """Carry a shard that has no growing rows yet, and return it."""
        shard.channel_usage = self.usage
        self.shards[shard.vchannel] = shard
        return shard

    def list_appending(self) -> set[str]:
        """Return the shards with a record that is queued or being appended."""
        return {pending.vchannel for requests in (self._queue, *self._batches) for pending in requests}

    def close_shard(self, shard: Shard) -> None:
        """Make a shard dormant. See `dormancy` for when that is safe."""
        check(self.is_owned and not shard.pins_log, f"{shard.vchannel} is closed while it needs the WAL")
        manifest = shard.manifest
        self.dormant[shard.vchannel] = DormantShard(manifest.version, manifest.flushed_through, shard.last_timestamp)
        self.remove(shard)

    def remove(self, shard: Shard) -> None:
        """Stop carrying a shard. Reads that wait for its view go elsewhere."""
        del self.shards[shard.vchannel]
        self.usage.total_bytes -= shard.usage.total_bytes
        self.usage.frozen_bytes -= shard.usage.frozen_bytes
        shard.mark_released()

    def drop(self, shard: Shard) -> None:
        """Free a dropped shard's rows and leave it as a tombstone."""
        shard.drop()
        self._node.shard_dropped(self, shard)

    def shard(self, vchannel: str) -> Shard:
        """Return the shard. Raises ChannelNotAvailableError, which makes the caller refresh its route."""
        shard = self.shards.get(vchannel)
        if shard is None or shard.dropped:
            raise ChannelNotAvailableError(vchannel)
        shard.check_quarantine()
        return shard

    async def report_damage(self, shard: Shard, error: ElanusError) -> None:
        """Have the coordinator verify the shard's files that the error names.

        Raises QuarantinedError if the collection is quarantined, and UnavailableError if a derived file is being
        replaced, so that the caller's work may succeed later. Returns if no damage is found.
        """
        collection_id = shard.manifest.collection_id
        names_file = paths.shard_prefix(collection_id, shard.vchannel) in error.message
        if names_file and await self._coordinator.report_damage(collection_id, error.message):
            raise UnavailableError(f"{error.message}; the file is being replaced, retry the request") from error

    # --- writes -----------------------------------------------------------------------------------------------------
    async def write(self, write: ShardWrite) -> WriteReply:
        """Append a write. It is durable and applied on return."""
        if write.is_edit:
            await self._wait_for_deletes(write.vchannel)
        size = (write.batch.nbytes if write.batch is not None else 0) + (
            write.delete_keys.nbytes if write.delete_keys is not None else 0
        )
        return await self._submit(write, None, size)

    async def _wait_for_deletes(self, vchannel: str) -> None:
        """Wait while a delete has paused the shard's edits. Only an edit can make one prolong the pause."""
        clock = self._runtime.clock
        while (shard := self.shards.get(vchannel)) is not None:
            remaining_s = shard.edits_paused_until_s - clock.monotonic_s()
            if remaining_s <= 0:
                return
            await clock.sleep(max(remaining_s, _SLEEP_MIN_S))

    async def change(self, change: ShardChange | DdlOperation) -> WriteReply:
        """Log a DDL change and apply it."""
        return await self._submit(None, change, 0)

    async def roll(self) -> Position:
        """Return a position at which a truncation deletes every write that was acknowledged before this call.

        It appends two no-op records, since a WAL in an object store or a broker retains the batch before the position.
        A file WAL starts a new file with the second: a term's first file may begin with copies of older batches.
        Likewise, a WAL in an object store merges no earlier slot with the second or a later one.
        """
        writer = self._writer
        await self.append_noop()
        if isinstance(writer, RollingWriter):
            writer.roll()
        position = await self.append_noop()
        if self._writer is not writer:
            raise UnavailableError(f"{self.pchannel} was reopened while it was rolled")
        return position

    async def append_noop(self) -> Position:
        """Append a record that changes nothing, and return its position."""
        reply = await self.change(DdlOperation(vchannel=control_channel(self.pchannel), number=0, after=0))
        return reply.position

    async def _submit(
        self, write: ShardWrite | None, change: ShardChange | DdlOperation | None, size_bytes: int
    ) -> WriteReply:
        if self._writer is None:
            raise self._closed_by.copy()
        if len(self._queue) >= PENDING_WRITES_MAX or (
            self._queue and self._queued_bytes + size_bytes > PENDING_WRITE_BYTES_MAX
        ):
            raise OverloadedError("too many writes are waiting for the log")
        reply: asyncio.Future[WriteReply] = asyncio.get_running_loop().create_future()
        self._queue.append(_Pending(write, change, size_bytes, reply))
        self._queued_bytes += size_bytes
        self._wake.set()
        try:
            return await reply
        finally:
            del reply  # An error's traceback holds this frame, and with it the rows: avoid the reference cycle.

    def _refuse_all(self, error: ElanusError) -> None:
        while self._queue:
            settle(self._queue.popleft().reply, error)
        self._queued_bytes = 0

    async def _append_for_ever(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            self._idle.clear()
            try:
                while self._queue:
                    if pause_s := self._node.backpressure.pause_s(min(self._queued_bytes, LOG_BATCH_BYTES_MAX)):
                        await self._runtime.clock.sleep(pause_s)
                    if self._append_interval_s:
                        await self._gather_small_writes()
                    await self._append_some()
                    if self._queue and not self.log_is_shared:  # The append may not have suspended.
                        await self._runtime.clock.sleep(0)
            finally:
                self._idle.set()

    async def _gather_small_writes(self) -> None:
        """Wait out the interval since the previous append, unless DDL or a large batch is queued."""
        clock = self._runtime.clock
        is_small = self._queued_bytes < PIPELINED_BYTES_MIN and len(self._queue) < LOG_BATCH_RECORDS_MAX
        if is_small and all(pending.change is None for pending in self._queue):
            await clock.sleep(max(0.0, self._next_append_s - clock.monotonic_s()))
        self._next_append_s = clock.monotonic_s() + self._append_interval_s

    async def _append_some(self) -> None:
        lags = False
        if self._writer is not None:
            try:
                if self.log_is_shared:
                    lags = await self.stamps.reserve_or_lag(LOG_BATCH_RECORDS_MAX, self._runtime.tasks)
                else:
                    await self.stamps.reserve(LOG_BATCH_RECORDS_MAX)
            except ElanusError as error:
                full = isinstance(error, DiskFullError)
                self._refuse_all(error if full else UnavailableError(f"no timestamps: {error.message}"))
                return
        writer = self._writer
        if writer is None:
            self._refuse_all(self._closed_by.copy())
            return
        if self._in_flight and not (len(self._in_flight) < PIPELINED_BATCHES_MAX and _may_pipeline(self._queue)):
            await self._in_flight[0].wait()
            return
        batch = [pending for pending in self._take_batch() if self._admit(pending, lags=lags)]
        if not batch:
            return
        records, previous = list(map(self._stamp, batch)), self._in_flight[-1] if self._in_flight else None
        self._in_flight.append(asyncio.Event())
        self._batches.append(batch)
        if previous is None and not (self.log_is_shared and _may_pipeline(batch)):
            await self._append_batch(writer, batch, records)
        else:
            submitted = asyncio.Event()
            appending = self._append_batch(writer, batch, records, previous, submitted)
            self._runtime.tasks.spawn(appending, name=f"append to {self.pchannel}")
            await submitted.wait()

    async def _append_batch(
        self,
        writer: LogWriter,
        batch: list[_Pending],
        records: list[Record],
        previous: asyncio.Event | None = None,
        submitted: asyncio.Event | None = None,
    ) -> None:
        """Append a batch, and apply it after the `previous` one. `submitted` is set once its WAL order is fixed."""
        size_bytes = sum(map(_SIZE_BYTES, batch))
        try:
            try:
                with self._encoding:
                    payloads = await run_or_offload(self._runtime.compute, BYTE_US * size_bytes, _encode, records)
            finally:
                if submitted is not None:
                    submitted.set()
            first = await writer.append(payloads)
        except ElanusError as error:
            self._reject(writer, batch, error)
            if previous is not None:
                await previous.wait()
        else:
            if previous is not None:
                await previous.wait()
            if len(records) == 1 and APPEND_BYTE_US * size_bytes > INLINE_US_MAX:
                await self._stage(records[0])
            before, sizes = self.applied, [memoryview(payload).nbytes for payload in payloads]
            self._apply_batch(batch, records, sizes, first)
            self.tail.add(before, first, payloads, sum(sizes))
        finally:
            self._in_flight.popleft().set()
            self._batches.popleft()
            for pending in batch if self._admitted_ids else ():
                if pending.write is not None and pending.write.write_id is not None:
                    self._admitted_ids.discard(pending.write.write_id[:2])

    def _reject(self, writer: LogWriter, batch: list[_Pending], error: ElanusError) -> None:
        """Reply to the writers of a batch whose append failed, and end the term unless nothing was started."""
        for pending in batch:
            # A fenced WAL accepted nothing, so the write can be resent to the new owner.
            fenced = isinstance(error, FencedError)
            settle(pending.reply, ChannelNotAvailableError(pending.vchannel) if fenced else error.copy())
        if not isinstance(error, OverloadedError | UnforeseenError):
            self._fail(writer, error)

    async def _stage(self, record: Record) -> None:
        """Copy a large insert on a thread, so that applying it does not block the event loop."""
        shard = self.shards.get(record.vchannel)
        if shard is not None and isinstance(record, WriteRecord) and record.batch is not None:
            # If the thread pool is full, the rows are copied when they are applied.
            with (
                suppress(OverloadedError, UnforeseenError),
                isolate_errors(self._runtime.tasks, "staging of an insert"),
            ):
                await self._runtime.compute.run(shard.active.stage, record.batch)

    def _take_batch(self) -> list[_Pending]:
        if len(self._queue) == 1:
            self._queued_bytes = 0
            return [self._queue.pop()]
        batch: list[_Pending] = []
        size = 0
        touched = TouchedKeys(self.shards)
        while self._queue and len(batch) < LOG_BATCH_RECORDS_MAX and size < LOG_BATCH_BYTES_MAX:
            write = self._queue[0].write
            if batch and write is not None and write.guard_timestamp is not None and not touched.spare(write):
                break
            pending = self._queue.popleft()
            self._queued_bytes -= pending.size_bytes
            size += pending.size_bytes
            batch.append(pending)
            if self._queue:
                touched.add(write)
        return batch

    def _admit(self, pending: _Pending, *, lags: bool) -> bool:
        """Run every check that can reject a request, since none may be skipped once timestamped."""
        write_id = None if pending.write is None else pending.write.write_id
        if write_id is not None and not self._is_first_attempt(pending, write_id):
            return False
        if lags and not pending.may_lag:
            settle(pending.reply, UnavailableError("no timestamps: the coordinator does not respond"))
            return False
        try:
            with self._admitting:
                if pending.write is not None:
                    self._check_write(pending.write)
                elif isinstance(pending.change, DdlOperation):
                    return self._is_new(pending, pending.change)
                elif pending.change is not None:
                    return self._check_change(pending, pending.change)
        except ElanusError as error:
            settle(pending.reply, error.with_traceback(None))
            return False
        if write_id is not None:
            self._admitted_ids.add(write_id[:2])
        return True

    def _is_first_attempt(self, pending: _Pending, write_id: WriteId) -> bool:
        """Return whether no attempt with this id is applied or being appended. Otherwise reply to the write."""
        try:
            if write_id[:2] in self._admitted_ids:
                raise UnavailableError("an earlier attempt of the write is being appended")
            if (applied := self.applied_writes.find(write_id)) is None:
                return True
            self.shard(pending.vchannel)  # A quarantined shard may have skipped the record.
            settle(pending.reply, WriteReply(applied.timestamp, applied.position))
        except ElanusError as error:
            settle(pending.reply, error.with_traceback(None))
        return False

    def _check_write(self, write: ShardWrite) -> None:
        shard = self.shard(write.vchannel)
        if not write.precedes_swap:  # Flushed rows are freed only by that swap.
            self._node.backpressure.check(shard, is_delete=write.batch is None and write.delete_keys is not None)
        if write.schema_version > shard.schema.version:
            raise UnavailableError(f"{write.vchannel} does not know schema version {write.schema_version} yet")
        if max(write.schema_version, write.confirmed_version) < shard.schema.fence_version and not write.is_empty:
            raise StaleCacheError(shard.schema.name)
        is_planned = write.guard_timestamp is not None and write.batch is not None
        is_unchecked = shard.schema.is_protected and not write.is_authorized
        if is_unchecked or (write.schema_version < shard.schema.version and is_planned):
            raise SchemaChangedError(shard.schema.name)
        if write.partition_ids is not None:
            named = write.partition_ids if len(write.partition_ids) <= FEW_ROWS else distinct(write.partition_ids)
            if not shard.partition_ids.issuperset(named.tolist()):
                raise PartitionNotFoundError(min(set(named.tolist()) - shard.partition_ids))
        if write.guard_timestamp is not None and fails_guard(write, shard, self._owned_from):
            if write.edit_pause_s:
                until_s = self._runtime.clock.monotonic_s() + min(write.edit_pause_s, EDIT_PAUSE_MAX_S)
                shard.edits_paused_until_s = max(shard.edits_paused_until_s, until_s)
            raise WriteConflictError("a row was written since this write read it")

    def _is_new(self, pending: _Pending, definition: DdlOperation) -> bool:
        """Return whether the DDL record is not yet logged. A retry after a lost reply is acknowledged here."""
        if definition.number <= self._defined and not definition.is_noop:
            settle(pending.reply, WriteReply(self.stamps.last, self.applied))
            return False
        return True

    def _check_change(self, pending: _Pending, change: ShardChange) -> bool:
        shard = self.shards.get(change.vchannel)
        if shard is None and (change.kind != ChangeKind.CREATE or change.vchannel in self.dormant):
            raise ChannelNotAvailableError(change.vchannel)
        if shard is not None and change.intent_id <= shard.intent_id:
            if not shard.quarantine:
                shard.recall(change)
            settle(pending.reply, WriteReply(shard.last_timestamp, shard.last_position))
            return False
        if shard is not None and change.schema is not None:
            shard.check_schema(change.schema)
        return True

    def _stamp(self, pending: _Pending) -> Record:
        timestamp = self.stamps.draw()
        if isinstance(pending.change, DdlOperation):
            return DdlRecord(pending.vchannel, timestamp, pending.change)
        if pending.change is not None:
            return ChangeRecord(pending.vchannel, timestamp, pending.change)
        write = pending.write
        assert write is not None
        if write.is_edit:
            self.shards[write.vchannel].edited_at = timestamp
        return WriteRecord(
            write.vchannel,
            timestamp,
            write.schema_version,
            write.batch,
            write.partition_ids,
            write.delete_keys,
            write.delete_partition_id,
            write.write_id,
            write.read_timestamp,
            write.awaited_version,
            write.precedes_swap,
            write.analyzers or None,
            write.delete_partition_ids,
        )

    def _apply_batch(self, batch: list[_Pending], records: list[Record], sizes: list[int], first: Position) -> None:
        touched: dict[str, Shard] = {}
        for offset, (pending, record) in enumerate(zip(batch, records, strict=True)):
            position = Position(first.term, first.sequence, offset) if offset else first
            self.apply(record, position, sizes[offset])
            if (shard := self.shards.get(record.vchannel)) is not None:
                touched[record.vchannel] = shard
            if shard is not None and shard.quarantine and isinstance(record, WriteRecord):
                message = f"the write is in the WAL, but its shard is quarantined: {shard.quarantine}"
                settle(pending.reply, OutcomeUnknownError(message))
            else:
                settle(pending.reply, WriteReply(record.timestamp, position))
        self._node.batch_applied(list(map(touched.__getitem__, sorted(touched))))

    def apply(self, record: Record, position: Position, size_bytes: int) -> None:
        """Apply one durable record, whether freshly appended or replayed."""
        if position <= self.applied:
            raise InvariantError(f"{self.pchannel}: position {position} after {self.applied}")
        before, self.applied = self.applied, position
        self.log_meter.add(position, size_bytes)
        self.stamps.raise_floor(record.timestamp)
        if isinstance(record, DdlRecord):
            self._defined = max(self._defined, record.operation.number)
            if not record.operation.is_noop:
                self._retain_ddl(record.operation.number, before)
            return
        if isinstance(record, ChangeRecord):
            if record.change.intent:
                self._retain_ddl(record.change.intent_id, before)
        else:
            self.write_ages.add(record.timestamp)
            if record.write_id is not None:
                self.applied_writes.add(record.write_id, record.timestamp, position)
        if record.vchannel not in self.deferred:
            self.apply_to_shard(record, position, before)

    def apply_to_shard(self, record: WriteRecord | ChangeRecord, position: Position, before: Position) -> None:
        """Do the shard's part of `apply`. `before` is the position of the channel's preceding record."""
        shard = self.shards.get(record.vchannel)
        if shard is None and self.missed is not None:
            self.missed[record.vchannel] = position
            if isinstance(record, ChangeRecord) and record.change.kind == ChangeKind.DROP:
                del self.missed[record.vchannel]
            return
        if shard is None and record.vchannel in self.dormant:
            raise InvariantError(f"{record.vchannel} is dormant, and would miss the record at {position}")
        if shard is not None and not shard.pins_log:
            # The shard has no record since it last pinned the WAL, so it needs nothing below this one.
            shard.replay_after = max(shard.replay_after, before)
        if isinstance(record, ChangeRecord):
            if shard is None and record.change.kind == ChangeKind.CREATE:
                shard = self.add(self._node.new_shard(record.change, before))
            if shard is not None and position > shard.manifest.flushed_through:
                was_dropped = shard.dropped
                self._apply_to(shard, record, position)
                if shard.dropped and not was_dropped:
                    self.drop(shard)
        elif shard is not None and position > shard.manifest.flushed_through and not shard.dropped:
            self._apply_to(shard, record, position)

    def _apply_to(self, shard: Shard, record: WriteRecord | ChangeRecord, position: Position) -> None:
        """Apply a record to its shard, or quarantine the shard if that fails: part of it may have been applied."""
        if not shard.quarantine:
            try:
                with isolate_errors(self._runtime.tasks, f"applying a record to {shard.vchannel}"):
                    if isinstance(record, ChangeRecord):
                        shard.apply_change(record, position)
                    elif self.skipped_records and self.skips(record):
                        shard.apply(WriteRecord(record.vchannel, record.timestamp, record.schema_version), position)
                    else:
                        shard.apply(record, position)
                return
            except ElanusError as error:
                self.quarantine(record, f"{error.message}; restart the server to replay the WAL")
        shard.skip(record, position)

    def skips(self, record: Record) -> bool:
        """Return whether the operator has given up this record. DDL is never skipped."""
        return isinstance(record, WriteRecord) and record_name(record) in self.skipped_records

    def quarantine(self, record: Record, reason: str) -> None:
        """Quarantine the shard of a record that cannot be applied, and say what giving the record up would lose."""
        if isinstance(record, WriteRecord):
            inserted = 0 if record.batch is None else record.batch.row_count
            deleted = 0 if record.delete_keys is None else len(record.delete_keys)
            reason += (
                f", or give up this write (rows: {inserted}, deletes: {deleted}) by starting with the setting "
                f"log.skip_records={record_name(record)}"
            )
        self.shards[record.vchannel].enter_quarantine(f"{reason}, or drop the collection")

    def _retain_ddl(self, number: int, before: Position) -> None:
        self._ddl_records.append((number, before))
        if len(self._ddl_records) > RETAINED_DDL_RECORDS_MAX:  # Merge the two oldest entries.
            (_, first), (number, _) = self._ddl_records.popleft(), self._ddl_records.popleft()
            self._ddl_records.appendleft((number, first))

    @property
    def retained_ddl_records(self) -> int:
        """The number of tracked DDL records that a catalog checkpoint may not cover; merged entries count once."""
        return len(self._ddl_records)

    def ddl_records_after(self, saved: int) -> Position:
        """Return the position after which the WAL holds DDL that a checkpoint up to number `saved` does not cover."""
        while self._ddl_records and self._ddl_records[0][0] <= saved:
            self._ddl_records.popleft()
        return self._ddl_records[0][1] if self._ddl_records else self.applied

    async def pass_timestamp(self, timestamp: int) -> int:
        """Assign only higher timestamps from now on.

        Once all earlier records are applied, return the highest so far.
        """
        if timestamp:
            await self.stamps.reach(timestamp)
            self.stamps.raise_floor(timestamp)
        await self.settle()
        return self.stamps.last

    async def settle(self) -> None:
        """Wait until every timestamped record is applied.

        Raises UnavailableError if a batch's outcome is unknown: it may be in the WAL, which only a replay can tell.
        """
        await self._wait_in_flight()
        self.check_owned()

    def check_owned(self) -> None:
        """Raise UnavailableError while the WAL is being reopened."""
        if not self.is_owned:
            raise UnavailableError(f"{self.pchannel} lost its WAL handle and is being reopened")


def _may_pipeline(requests: Sequence[_Pending]) -> bool:
    return sum(map(_SIZE_BYTES, requests)) >= PIPELINED_BYTES_MIN and all(one.is_unguarded_write for one in requests)


def record_name(record: Record) -> str:
    """Return the name by which messages and the setting `log.skip_records` identify a record."""
    return f"{record.vchannel}@{record.timestamp}"


def _encode(records: Sequence[Record]) -> list[Payload]:
    payloads: list[Payload] = []
    for record in records:
        compact = None
        if isinstance(record, WriteRecord) and record.format_version == RECORD_VERSION:
            compact = encode_compact(record)
        payloads.append(compact or encode_record(record))
    return payloads
