"""The metadata of a store in a bucket: a `LocalMetaStore` whose journal is one more channel of the object-store WAL.

The state is the newest checkpoint plus the journal's records after it. Opening the journal under a claimed term fences
the previous server, which can then commit nothing.

Races that are handled:

1. A successor reads a checkpoint while its predecessor truncates the journal beyond it, and takes a deleted slot for
   the end. So a server stores a checkpoint, confirms its term, and only then truncates; a successor claims first and
   lists afterwards. It thus finds every checkpoint that allows a truncation.
2. A reader without a claim has no such protection. It starts over if a newer checkpoint has appeared meanwhile.
3. A replaced server's memory is an earlier state of the store. So the reads by which a role proves its term go to the
   bucket first (`BucketMetaStore`), and so does every deletion of a file (`stores.FencedObjects`).
4. The bucket is unreachable. A journal write is retried until it answers: a server that exited instead would be
   restarted, and would take the store back from a successor that it never noticed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import msgspec

from elanus.app.bucket.claim import TermClaim
from elanus.base.crc32 import crc32
from elanus.base.errors import CorruptedError, FencedError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.telemetry.events import Events
from elanus.meta.local import Journal, LocalMetaStore
from elanus.meta.records import ELECTION, PCHANNELS
from elanus.meta.state import State
from elanus.meta.store import NO_LEASE, Compare, Item, KeyChange, Operation, TransactionResult, WatchBatch
from elanus.model.channel import ORIGIN, Position
from elanus.objects import paths
from elanus.objects.paths import METADATA_CHANNEL
from elanus.objects.store import ObjectNotFoundError, ObjectStore, delete_all
from elanus.wal.log import LogWriter
from elanus.wal.object_store.log import ObjectLog

CHECKPOINT_RECORDS: Final = 128
"""Journal records between two checkpoints. A start reads each with one request."""
CHECKPOINT_ITEMS_PER_RECORD: Final = 32
"""A large catalog is checkpointed less often, so that a record causes at most this many items to be rewritten."""
QUIET_S: Final = 10.0
"""But after this long without a record, `CHECKPOINT_RECORDS` suffice, so that the next start need not read more."""
READ_ATTEMPTS_MAX: Final = 5
_CHECKSUM_BYTES: Final = 4


class _Checkpoint(msgspec.Struct, frozen=True):
    """The state after the journal's record at `position`. Stored as a CRC-32 followed by MessagePack."""

    position: Position = ORIGIN
    revision: int = 0
    items: tuple[Item, ...] = ()


class BucketMetaStore(LocalMetaStore):
    """A `LocalMetaStore` that another process can take over.

    Changes, transactions that only compare, and `get` of the leader's and the channels' keys are linearizable across
    servers. Other reads cost no request, and return an earlier state until a takeover is noticed.
    """

    def __init__(self, runtime: Runtime, state: State, journal: Journal, claim: TermClaim) -> None:
        super().__init__(runtime, state, journal)
        self._claim = claim

    async def get(self, key: str) -> Item | None:
        if key.startswith((ELECTION, PCHANNELS)):
            await self._claim.confirm()
        return await super().get(key)

    async def transact(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TransactionResult:
        if not operations:  # Changes are fenced by the journal.
            await self._claim.confirm()
        return await super().transact(compares, operations)


class _BucketJournal:
    """Implements `meta.local.Journal`, and checkpoints `state`, to which the store applies each written change."""

    def __init__(
        self,
        runtime: Runtime,
        bucket: ObjectStore,
        *,
        log: ObjectLog,
        writer: LogWriter,
        claim: TermClaim,
        state: State,
        events: Events,
    ) -> None:
        self._runtime = runtime
        self._bucket = bucket
        self._log = log
        self._writer = writer
        self._claim = claim
        self._state = state
        self._position = writer.end
        self._checkpoint_revision = state.revision
        """The revision at which the next checkpoint is due."""
        self._checkpoints = Loop(runtime, "metadata checkpoints", self._checkpoint, LoopSchedule(), events)
        self._checkpoints.start()
        self._record_count = 0
        """The records since a checkpoint was last requested."""
        self._quiet_checks = Loop(runtime, "quiet metadata journal", self._await_quiet, LoopSchedule(), events)
        self._quiet_checks.start()

    async def write(self, change: WatchBatch) -> None:
        try:
            self._position = await self._writer.append([msgspec.msgpack.encode(change)])
        except FencedError:
            self._claim.mark_replaced()
            raise
        self._record_count += 1
        if change.revision >= self._checkpoint_revision:
            self._request_checkpoint(change.revision)
        elif self._record_count >= CHECKPOINT_RECORDS:
            self._quiet_checks.wake()

    def _request_checkpoint(self, revision: int) -> None:
        interval = max(CHECKPOINT_RECORDS, len(self._state.items) // CHECKPOINT_ITEMS_PER_RECORD)
        self._checkpoint_revision, self._record_count = revision + interval, 0
        self._checkpoints.wake()

    async def _await_quiet(self) -> None:
        """Request a checkpoint unless a record follows, which starts this again."""
        revision = self._state.revision
        await self._runtime.clock.sleep(QUIET_S)
        if self._state.revision == revision and self._record_count >= CHECKPOINT_RECORDS:
            self._request_checkpoint(revision)

    async def close(self) -> None:
        await self._quiet_checks.stop()
        await self._checkpoints.stop()
        await self._writer.close()

    async def _checkpoint(self) -> None:
        # The position and the state agree: the store applies a change in the step in which `write` returns.
        checkpoint = _Checkpoint(self._position, self._state.revision, tuple(self._state.items.values()))
        key = paths.metadata_checkpoint(checkpoint.revision)
        await self._bucket.put(key, await self._runtime.compute.run_io(_encode_checkpoint, checkpoint))
        await self._claim.confirm()
        stored_keys = await self._bucket.list(paths.METADATA_CHECKPOINTS_PREFIX)
        await delete_all(self._bucket, [older for older in stored_keys if older < key])
        await self._log.truncate(METADATA_CHANNEL, checkpoint.position)


async def open_metadata(runtime: Runtime, bucket: ObjectStore, claim: TermClaim, events: Events) -> BucketMetaStore:
    """Fence the previous server's journal, and replay it. Raises CorruptedError, naming the object."""
    checkpoint = await _read_checkpoint(bucket, await _find_checkpoint(bucket))
    state = State(checkpoint.items, checkpoint.revision)
    log = ObjectLog(runtime, bucket, put_within_s=math.inf, merges_slots=False)
    writer = await log.open(METADATA_CHANNEL, claim.term, checkpoint.position, claim.confirm)
    async for position, data in log.read(METADATA_CHANNEL, checkpoint.position):
        _apply_record(state, position, data)
    journal = _BucketJournal(runtime, bucket, log=log, writer=writer, claim=claim, state=state, events=events)
    # Leases end with their server.
    expired = tuple(KeyChange(item.key, None) for item in state.items.values() if item.lease != NO_LEASE)
    opening = WatchBatch(state.revision + 1, expired)
    await journal.write(opening)
    state.apply(opening)
    return BucketMetaStore(runtime, state, journal, claim)


async def load_metadata(runtime: Runtime, bucket: ObjectStore) -> LocalMetaStore:
    """Return a copy of the metadata in memory. Writes nothing, so a server may run. Raises CorruptedError."""
    previous_fault = ""
    for _ in range(READ_ATTEMPTS_MAX):
        key = await _find_checkpoint(bucket)
        try:
            state, fault = await _read_state(runtime, bucket, key)
        except ObjectNotFoundError:
            continue
        if key != await _find_checkpoint(bucket):
            continue
        if not fault:
            return LocalMetaStore(runtime, state, None)
        if fault == previous_fault:  # Once, it may be the new term of a server that has just started.
            raise CorruptedError(fault)
        previous_fault = fault
    raise UnavailableError("a server keeps changing this store's metadata: name the server's URL instead")


async def _read_state(runtime: Runtime, bucket: ObjectStore, checkpoint_key: str) -> tuple[State, str]:
    """Return the state, and why the journal must have been longer; an empty string if it is whole."""
    checkpoint = await _read_checkpoint(bucket, checkpoint_key)
    state = State(checkpoint.items, checkpoint.revision)
    survey = ObjectLog(runtime, bucket, merges_slots=False).survey(METADATA_CHANNEL)
    extent = await survey.read(checkpoint.position, lambda position, data: _apply_record(state, position, data))
    return state, extent.fault


def _apply_record(state: State, position: Position, data: memoryview) -> None:
    change = msgspec.msgpack.decode(data, type=WatchBatch)
    if change.revision != state.revision + 1:
        raise CorruptedError(f"the metadata journal has revision {change.revision} after {state.revision}: {position}")
    state.apply(change)


async def _find_checkpoint(bucket: ObjectStore) -> str:
    """Return the key of the newest checkpoint, or an empty string."""
    return max(await bucket.list(paths.METADATA_CHECKPOINTS_PREFIX), default="")


async def _read_checkpoint(bucket: ObjectStore, key: str) -> _Checkpoint:
    if not key:
        return _Checkpoint()
    data = await bucket.get(key)
    body = memoryview(data)[_CHECKSUM_BYTES:]
    if not body or data[:_CHECKSUM_BYTES] != crc32(body).to_bytes(_CHECKSUM_BYTES, "little"):
        raise CorruptedError(f"{key} is damaged")
    return msgspec.msgpack.decode(body, type=_Checkpoint)


def _encode_checkpoint(checkpoint: _Checkpoint) -> list[bytes]:
    body = msgspec.msgpack.encode(checkpoint)
    return [crc32(body).to_bytes(_CHECKSUM_BYTES, "little"), body]
