"""A pchannel under its owner: one log, one appender task, the shards it carries.

Write path. Writers put a request in a bounded queue and wait. The appender takes what waits, refuses whatever can be
refused, stamps the rest, appends them as one batch, and when that is durable applies each record to its shard and
answers. After the stamp nothing is skipped: if the append or the apply cannot complete, the term ends here (`fail`),
and the writers of that batch learn either that nothing was written or that the outcome is unknown. Only where no thread
or no queue had room for the whole batch, nothing was begun, and the term goes on.

States: opening (replaying; reads and writes wait), owning, failed (writes are refused as retriable; a new term reopens
the log and replays what this owner had not applied), closed.

Stories this file answers
1. Two requests in one batch, insert(7) and delete(7): each record has its own timestamp, so the delete hides the row.
2. An append fails half way. The frames may or may not be found by the next opener. Going on and flushing past them
   would lose or revive them: hence `fail`, reopen under a new term, and replay from the last *applied* position.
3. A guarded write (partial upsert) in one batch with another write of its key: the batch is cut between them, so that
   the guard is compared with a state that holds everything stamped before it (`guards`).
4. A partial upsert made under an older schema writes whole rows without the fields added since, whose values would go
   with them: it is refused, and made again under the newest schema.
5. A client goes away while its write is queued or in flight: the request is the appender's, not the caller's task, so
   cancellation of the caller changes nothing.
6. The log is opened again while its owner still appends (the coordinator had not heard that the term before was open).
   A batch that lands before the fence is found by the replay and applied by the appender, too; one that lands after it
   fails, which says nothing about the new handle. Hence `suspend` before the log is opened, and the appender takes the
   handle when nothing is left to wait for.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

import numpy as np

from elanus.base.errors import (
    PASSING,
    DiskFullError,
    ElanusError,
    FencedError,
    OutcomeUnknownError,
    OverloadedError,
    UnavailableError,
    UnforeseenError,
    check,
)
from elanus.base.limits import (
    LOG_BATCH_BYTES_MAX,
    LOG_BATCH_RECORDS_MAX,
    PENDING_WRITE_BYTES_MAX,
    PENDING_WRITES_MAX,
)
from elanus.base.runtime.error_isolation import contained
from elanus.base.runtime.futures import open_outcome, settle
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.offload import BYTE_US, INLINE_US_MAX, run_weighed
from elanus.model.channel import ORIGIN, Position
from elanus.model.errors import (
    ChannelNotAvailableError,
    PartitionNotFoundError,
    SchemaChangedError,
    WriteConflictError,
)
from elanus.model.wal_records import (
    ChangeKind,
    ChangeRecord,
    Definition,
    DefinitionRecord,
    Record,
    ShardChange,
    WriteRecord,
)
from elanus.nodes.protocols.contracts import Coordinator, ShardWrite, WriteReply
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.timestamp_allocator import Stamps
from elanus.nodes.streaming.write_conflicts import TouchedKeys
from elanus.objects import paths
from elanus.segment.growing import TAKEN_BYTE_US
from elanus.wal.log import LogWriter
from elanus.wal.records import encode_record

if TYPE_CHECKING:
    from elanus.wal.log import Payload

REPORT_RETRY_S: Final = 1.0
DEFINITIONS_KEPT_MAX: Final = 256


@dataclass(slots=True)
class _Pending:
    """A write that waits; exactly one of `write` and `change` is set."""

    write: ShardWrite | None
    change: ShardChange | Definition | None
    size_bytes: int
    reply: asyncio.Future[WriteReply]

    @property
    def vchannel(self) -> str:
        request = self.write or self.change
        assert request is not None
        return request.vchannel


class ChannelNode(Protocol):
    """The streaming node that a channel is on, as the channel sees it."""

    def new_shard(self, change: ShardChange, before: Position) -> Shard:
        """The shard of a create record that stands right after `before`."""
        ...

    def check_room(self, shard: Shard) -> None:
        """Refuse a write for want of memory or disk, before it is stamped."""
        ...

    def pause_s(self, size_bytes: int) -> float:
        """How long writes of this size are to wait, as memory runs short."""
        ...

    def batch_applied(self, shards: list[Shard]) -> None:
        """These shards have changed."""
        ...

    def fenced(self, channel: Channel) -> None:
        """A higher term has opened the channel's log."""
        ...


class Channel:
    """See the module's head."""

    def __init__(
        self,
        runtime: Runtime,
        pchannel: str,
        coordinator: Coordinator,
        node: ChannelNode,
        *,
        log_is_shared: bool,
    ) -> None:
        self.pchannel = pchannel
        self.log_is_shared = log_is_shared
        self.term = 0
        self.shards: dict[str, Shard] = {}
        self.stamps = Stamps(runtime.clock, coordinator)
        self.applied = ORIGIN
        self._definitions: deque[tuple[int, Position]] = deque()
        """Of each in the log that a snapshot may lack: its number, and the record before it."""
        self._defined = 0
        self._runtime = runtime
        self._coordinator = coordinator
        self._node = node
        self._writer: LogWriter | None = None
        self._closed_by: ElanusError = UnavailableError(f"{pchannel} is not open for writes")
        self._queue: deque[_Pending] = deque()
        self._queued_bytes = 0
        self._wake = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()
        self._in_flight: asyncio.Event | None = None
        self._appender: Job | None = None
        self._closed = False
        self.follows = False

    # --- ownership --------------------------------------------------------------------------------------------------
    @property
    def is_owned(self) -> bool:
        """Whether writes are taken."""
        return self._writer is not None

    def own(self, term: int, writer: LogWriter) -> None:
        """Start taking writes under an opened, confirmed and replayed log."""
        self.term = term
        self.follows = False
        self._writer = writer
        if self._appender is None:
            self._appender = self._runtime.tasks.spawn(self._append_for_ever(), name=f"append {self.pchannel}")

    async def suspend(self) -> None:
        """Append no more under the handle there is, which ends with its term; returns when what is in flight is applied
        or given up."""
        if self._writer is not None:
            self._writer = None
            self._closed_by = UnavailableError(f"{self.pchannel} is being opened again")
        if self._in_flight is not None:
            await self._in_flight.wait()

    def follow(self) -> None:
        """Apply what others append; writes are for the owner."""
        self.follows = True
        self._closed_by = ChannelNotAvailableError(self.pchannel)

    async def close(self) -> None:
        """Append what waits, refuse what comes later, release the log; who waits for a view waits no longer."""
        self._closed = True
        for shard in self.shards.values():
            shard.give_up()
        await self._idle.wait()
        if self._appender is not None:
            self._appender.cancel()
        self._refuse_all(UnavailableError(f"{self.pchannel} is closing"))
        if self._writer is not None:
            writer, self._writer = self._writer, None
            await writer.close()

    def _fail(self, writer: LogWriter, error: ElanusError) -> None:
        """The log handle is dead: end the term and ask for a new one, unless somebody has it already."""
        if self._writer is not writer:
            return
        self._writer = None
        if isinstance(error, FencedError):
            self._closed_by = ChannelNotAvailableError(self.pchannel)
            self._node.fenced(self)
            return
        if isinstance(error, DiskFullError):
            self._closed_by = DiskFullError(
                f"{self.pchannel}: its log is opened again when there is room: {error.message}"
            )
        else:
            self._closed_by = UnavailableError(f"{self.pchannel} lost its log; it is being opened again")
        self._runtime.tasks.spawn(self._report(self.term), name=f"report {self.pchannel}")

    async def _report(self, term: int) -> None:
        """Ask the coordinator for a new term until it has heard."""
        while self.term == term and self._writer is None and not self._closed:
            try:
                await self._coordinator.report_failed(self.pchannel, term)
                return
            except ElanusError as error:
                if error.action not in PASSING:
                    raise
            await self._runtime.clock.sleep(REPORT_RETRY_S)

    def shard(self, vchannel: str) -> Shard:
        """The shard, or the error that sends the caller to refresh its route."""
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
        """Durable and applied when it returns."""
        size = (write.batch.nbytes if write.batch is not None else 0) + (
            write.delete_keys.nbytes if write.delete_keys is not None else 0
        )
        return await self._submit(write, None, size)

    async def change(self, change: ShardChange | Definition) -> WriteReply:
        """Log a DDL change and apply it."""
        return await self._submit(None, change, 0)

    async def _submit(
        self, write: ShardWrite | None, change: ShardChange | Definition | None, size_bytes: int
    ) -> WriteReply:
        if self._writer is None:
            raise self._closed_by.copy()
        if len(self._queue) >= PENDING_WRITES_MAX or (
            self._queue and self._queued_bytes + size_bytes > PENDING_WRITE_BYTES_MAX
        ):
            raise OverloadedError("too many writes are waiting for the log")
        reply: asyncio.Future[WriteReply] = open_outcome()
        self._queue.append(_Pending(write, change, size_bytes, reply))
        self._queued_bytes += size_bytes
        self._wake.set()
        return await asyncio.shield(reply)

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
                    if pause_s := self._node.pause_s(min(self._queued_bytes, LOG_BATCH_BYTES_MAX)):
                        await self._runtime.clock.sleep(pause_s)
                    await self._append_some()
            finally:
                self._idle.set()

    async def _append_some(self) -> None:
        if self._writer is not None:
            try:
                await self.stamps.reserve(LOG_BATCH_RECORDS_MAX)
            except ElanusError as error:
                full = isinstance(error, DiskFullError)
                self._refuse_all(error if full else UnavailableError(f"no timestamps: {error.message}"))
                return
        writer = self._writer
        if writer is None:
            self._refuse_all(self._closed_by.copy())
            return
        batch = [pending for pending in self._take_batch() if self._admit(pending)]
        if not batch:
            return
        self._in_flight = asyncio.Event()
        try:
            await self._append_batch(writer, batch)
        finally:
            self._in_flight.set()
            self._in_flight = None

    async def _append_batch(self, writer: LogWriter, batch: list[_Pending]) -> None:
        records = [self._stamp(pending) for pending in batch]
        try:
            size_bytes = sum(pending.size_bytes for pending in batch)
            with contained(self._runtime.tasks, f"encoding of a batch for {self.pchannel}"):
                payloads = await run_weighed(self._runtime.compute, BYTE_US * size_bytes, _encoded, records)
            first = await writer.append(payloads)
        except ElanusError as error:
            for pending in batch:
                # A fenced log has taken nothing: the one who owns it now may be asked.
                fenced = isinstance(error, FencedError)
                settle(pending.reply, ChannelNotAvailableError(pending.vchannel) if fenced else error.copy())
            if not isinstance(error, OverloadedError | UnforeseenError):  # After these, nothing was written.
                self._fail(writer, error)
            return
        await self._stage(records, size_bytes)
        self._apply_batch(batch, records, first)

    async def _stage(self, records: Sequence[Record], size_bytes: int) -> None:
        """Have a large insert copied off the event loop, before it is applied there."""
        if len(records) != 1 or TAKEN_BYTE_US * size_bytes <= INLINE_US_MAX:
            return
        (record,) = records
        shard = self.shards.get(record.vchannel)
        if shard is not None and isinstance(record, WriteRecord) and record.batch is not None:
            # Without room on a thread it is copied when it is applied.
            with suppress(OverloadedError, UnforeseenError), contained(self._runtime.tasks, "staging of an insert"):
                await self._runtime.compute.run(shard.active.stage, record.batch)

    def _take_batch(self) -> list[_Pending]:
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
            touched.add(write)
        return batch

    def _admit(self, pending: _Pending) -> bool:
        """Refuse here whatever can be refused; afterwards nothing is skipped."""
        try:
            with contained(self._runtime.tasks, "admission of a write"):
                if pending.write is not None:
                    self._check_write(pending.write)
                elif isinstance(pending.change, Definition):
                    return self._is_new(pending, pending.change)
                elif pending.change is not None:
                    return self._check_change(pending, pending.change)
        except ElanusError as error:
            settle(pending.reply, error)
            return False
        return True

    def _check_write(self, write: ShardWrite) -> None:
        shard = self.shard(write.vchannel)
        self._node.check_room(shard)
        if write.schema_version > shard.schema.version:
            raise UnavailableError(f"{write.vchannel} does not know schema version {write.schema_version} yet")
        is_planned = write.guard_timestamp is not None and write.batch is not None
        if write.schema_version < shard.schema.version and is_planned:
            raise SchemaChangedError(shard.schema.name)
        if write.partition_ids is not None:
            unknown = set(np.unique(write.partition_ids).tolist()) - shard.partition_ids
            if unknown:
                raise PartitionNotFoundError(sorted(unknown)[0])
        guard, victims = write.guard_timestamp, write.delete_keys
        if guard is not None and victims is not None and shard.written_since(victims, guard):
            raise WriteConflictError("a row of a partial upsert was written since it was read")

    def _is_new(self, pending: _Pending, definition: Definition) -> bool:
        """Whether the log lacks it; the answer to the first call may have been lost."""
        if definition.number <= self._defined:
            settle(pending.reply, WriteReply(self.stamps.last, self.applied))
            return False
        return True

    def _check_change(self, pending: _Pending, change: ShardChange) -> bool:
        shard = self.shards.get(change.vchannel)
        if shard is None and change.kind != ChangeKind.CREATE:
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
        if isinstance(pending.change, Definition):
            return DefinitionRecord(pending.vchannel, timestamp, pending.change)
        if pending.change is not None:
            return ChangeRecord(pending.vchannel, timestamp, pending.change)
        write = pending.write
        assert write is not None
        return WriteRecord(
            write.vchannel,
            timestamp,
            write.schema_version,
            write.batch,
            write.partition_ids,
            write.delete_keys,
            write.delete_partition_id,
        )

    def _apply_batch(self, batch: list[_Pending], records: list[Record], first: Position) -> None:
        touched = set()
        for offset, (pending, record) in enumerate(zip(batch, records, strict=True)):
            position = first._replace(offset=offset)
            self.apply(record, position)
            touched.add(record.vchannel)
            shard = self.shards.get(record.vchannel)
            if shard is not None and shard.quarantine and isinstance(record, WriteRecord):
                message = f"the write is in the WAL, but its shard is quarantined: {shard.quarantine}"
                settle(pending.reply, OutcomeUnknownError(message))
            else:
                settle(pending.reply, WriteReply(record.timestamp, position))
        self._node.batch_applied([self.shards[vchannel] for vchannel in sorted(touched) if vchannel in self.shards])

    def apply(self, record: Record, position: Position) -> None:
        """Apply one durable record; the same for fresh appends and for replay."""
        check(position > self.applied, f"{self.pchannel}: position {position} after {self.applied}")
        before, self.applied = self.applied, position
        self.stamps.raise_floor(record.timestamp)
        if isinstance(record, DefinitionRecord):
            self._defined = max(self._defined, record.definition.number)
            self._keep_definition(record.definition.number, before)
            return
        shard = self.shards.get(record.vchannel)
        if isinstance(record, ChangeRecord):
            if record.change.intent:
                self._keep_definition(record.change.intent_id, before)
            if shard is None and record.change.kind == ChangeKind.CREATE:
                shard = self.shards[record.vchannel] = self._node.new_shard(record.change, before)
            if shard is not None and position > shard.manifest.flushed_through:
                self._apply_to(shard, record, position)
        elif shard is not None and position > shard.manifest.flushed_through and not shard.dropped:
            self._apply_to(shard, record, position)

    def _apply_to(self, shard: Shard, record: WriteRecord | ChangeRecord, position: Position) -> None:
        """Apply a record to its shard, or quarantine the shard if that fails: part of it may have been applied."""
        if not shard.quarantine:
            try:
                with contained(self._runtime.tasks, f"applying a record to {shard.vchannel}"):
                    if isinstance(record, ChangeRecord):
                        shard.apply_change(record, position)
                    else:
                        shard.apply(record, position)
                return
            except ElanusError as error:
                shard.enter_quarantine(f"{error.message}; restart the server to replay the WAL, or drop the collection")
        shard.skip(record, position)

    def _keep_definition(self, number: int, before: Position) -> None:
        self._definitions.append((number, before))
        if len(self._definitions) > DEFINITIONS_KEPT_MAX:  # Then the two oldest go together.
            (_, first), (number, _) = self._definitions.popleft(), self._definitions.popleft()
            self._definitions.appendleft((number, first))

    @property
    def kept_definitions(self) -> int:
        """How many in the log a snapshot of the catalog may lack, as far as they are told apart."""
        return len(self._definitions)

    def definitions_after(self, saved: int) -> Position:
        """From where the log is still needed for definitions, when a snapshot knows those up to `saved`."""
        while self._definitions and self._definitions[0][0] <= saved:
            self._definitions.popleft()
        return self._definitions[0][1] if self._definitions else self.applied

    async def pass_timestamp(self, timestamp: int) -> int:
        """Stamp above it from now on; returns the highest timestamp given when everything up to there is applied."""
        if timestamp:
            await self.stamps.reach(timestamp)
            self.stamps.raise_floor(timestamp)
        await self.settle()
        return self.stamps.last

    async def settle(self) -> None:
        """Wait until everything stamped so far is applied. UnavailableError when a batch is of unknown outcome: it may
        be in the log, and only a replay tells."""
        if self._in_flight is not None:
            await self._in_flight.wait()
        if not self.is_owned:
            raise UnavailableError(f"{self.pchannel} lost its log; it is being opened again")


def _encoded(records: Sequence[Record]) -> list[Payload]:
    return [encode_record(record) for record in records]
