"""A read worker's adapters to the primary process (see `protocol`).

`PrimaryMeta` and `PrimaryLog` give the worker's streaming node the meta store and WAL that it needs to follow the
primary. `LocalFirstReads` is the only streaming node that the worker's proxy sees: it reads locally served shards
itself and forwards everything else to the primary. `ReadReports` tells the primary which shards those are.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final, NoReturn, Protocol

from elanus.base.errors import Action, ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.meta.store import Compare, Item, Operation, Snapshot, TransactionResult, WatchBatch
from elanus.model.channel import Position
from elanus.model.errors import CollectionNotLoadedError, UnsupportedError
from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.nodes.protocols.codec import methods
from elanus.nodes.protocols.contracts import ShardWrite, Streaming, WriteReply
from elanus.nodes.protocols.reads import ReadOutcome, ShardReads, run_reads_singly
from elanus.nodes.read_workers.protocol import Primary
from elanus.wal.log import Confirm, Extent, LogWriter
from elanus.wal.worker_feed import StoredRecord

REPORT_S: Final = 1.0
REPORT_PAUSE_S: Final = 0.05
"""The least time between two reports."""


def _refuse(what: str) -> NoReturn:
    raise UnsupportedError(f"{what} by a read worker, which leaves that to the primary process,")


class PrimaryMeta:
    """A read-only `meta.store.MetaStore` that reads through the primary."""

    def __init__(self, origin: Primary) -> None:
        self._primary = origin

    async def get(self, key: str) -> Item | None:
        return await self._primary.item(key)

    async def range(self, prefix: str) -> list[Item]:
        return list(await self._primary.items(prefix))

    async def snapshot(self, prefix: str) -> Snapshot:
        _refuse("a snapshot")

    async def transact(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TransactionResult:
        _refuse("a change")

    def watch(self, prefix: str, after_revision: int) -> AsyncIterator[WatchBatch]:
        _refuse("a watch")

    async def grant(self, ttl_s: float) -> int:
        _refuse("a lease")

    async def keep_alive(self, lease: int) -> None:
        _refuse("a lease")

    async def revoke(self, lease: int) -> None:
        _refuse("a lease")

    async def close(self) -> None:
        """Do nothing: the primary's store stays open."""


class PrimaryLog:
    """A follow-only `wal.log.SharedLog` that reads through the primary, under the worker's name."""

    def __init__(self, runtime: Runtime, origin: Primary, name: str) -> None:
        self.runtime = runtime
        self.primary = origin
        self.name = name

    def follow(self, pchannel: str, after: Position) -> PrimaryFollower:
        return PrimaryFollower(self, pchannel, after)

    async def open(self, pchannel: str, term: int, replay_from: Position, confirm: Confirm) -> LogWriter:
        _refuse("writing")

    def read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        _refuse("a replay")

    async def truncate(self, pchannel: str, before: Position) -> None:
        _refuse("truncating")

    async def extent(self, pchannel: str) -> Extent:
        _refuse("an extent")


class PrimaryFollower:
    """A `wal.log.Follower` of a channel that the primary writes."""

    def __init__(self, log: PrimaryLog, pchannel: str, after: Position) -> None:
        self._runtime, self._primary, self._name = log.runtime, log.primary, log.name
        self._pchannel = pchannel
        self._position = after
        self._moved = asyncio.Event()

    @property
    def position(self) -> Position:
        return self._position

    async def next(self) -> list[tuple[Position, memoryview]]:
        found = await self._primary.records(self._name, self._pchannel, self._position)
        data = [await one.read(self._runtime) if isinstance(one, StoredRecord) else one.data for one in found.data]
        self._position = found.positions[-1]
        moved, self._moved = self._moved, asyncio.Event()
        moved.set()
        return [(at, memoryview(one)) for at, one in zip(found.positions, data, strict=True)]

    async def at_end(self) -> bool:
        """Wait until another task's `next` calls reach the current end. Terminates however fast the WAL grows."""
        end = await self._primary.log_end(self._name, self._pchannel)
        while self._position < end:
            await self._moved.wait()
        return True

    async def close(self) -> None:
        """Do nothing: there is no read-ahead to cancel."""


class LocalStreamingNode(Protocol):
    """What `LocalFirstReads` needs from the worker's own streaming node."""

    def is_serving(self, vchannel: str) -> bool:
        """Return whether this worker serves reads of the shard."""
        ...

    async def reach(self, vchannel: str, position: Position) -> None:
        """If the shard is followed here, wait briefly until everything through `position` is applied."""
        ...

    async def search(self, read: ShardRead) -> Hits: ...
    async def query(self, read: ShardRead) -> QueryResult: ...
    async def read_shards(self, reads: ShardReads) -> tuple[ReadOutcome, ...]: ...


class ReadReports:
    """Reports forwarded reads at once, and served ones periodically. `take_used` returns the shards of the latter."""

    def __init__(self, runtime: Runtime, primary: Primary, name: str, take_used: Callable[[], tuple[str, ...]]) -> None:
        self._clock = runtime.clock
        self._primary = primary
        self._name = name
        self._take_used = take_used
        self._forwarded: set[str] = set()
        self._loop = Loop(runtime, "reports of reads", self._report, LoopSchedule(REPORT_S))

    def start(self) -> None:
        """Start reporting, once the worker has joined."""
        self._loop.start()

    def note_forwarded(self, vchannel: str) -> None:
        """Ask to serve a shard whose read the primary has answered."""
        self._forwarded.add(vchannel)
        self._loop.wake()

    async def _report(self) -> None:
        served, forwarded = self._take_used(), tuple(sorted(self._forwarded))
        self._forwarded.clear()
        await self._primary.report_reads(self._name, served, forwarded)  # Even if empty, to learn of an eviction.
        await self._clock.sleep(REPORT_PAUSE_S)


class LocalFirstReads:
    """Implements `contracts.Streaming` by reading locally when possible and forwarding the rest to the primary."""

    def __init__(self, near: LocalStreamingNode, owner: Streaming, note_forwarded: Callable[[str], None]) -> None:
        for name in methods(Streaming):
            if not hasattr(self, name):
                setattr(self, name, getattr(owner, name))
        self._near = near
        self._owner = owner
        self._note_forwarded = note_forwarded

    async def search(self, read: ShardRead) -> Hits:
        return await self._read(read, self._near.search, self._owner.search)

    async def query(self, read: ShardRead) -> QueryResult:
        return await self._read(read, self._near.query, self._owner.query)

    async def read_shards(self, reads: ShardReads) -> tuple[ReadOutcome, ...]:
        """Read all shards here, or else each separately where it can be read."""
        if all(map(self._near.is_serving, reads.vchannels)):
            outcomes = await self._near.read_shards(reads)
            if not any(isinstance(one, ElanusError) and _may_differ(one) for one in outcomes):
                return outcomes
        return await run_reads_singly(self, reads)

    async def _read[T](
        self, read: ShardRead, near: Callable[[ShardRead], Awaitable[T]], owner: Callable[[ShardRead], Awaitable[T]]
    ) -> T:
        if self._near.is_serving(read.vchannel):
            try:
                return await near(read)
            except ElanusError as error:
                if not _may_differ(error):
                    raise
        result = await owner(read)
        if not self._near.is_serving(read.vchannel):
            self._note_forwarded(read.vchannel)
        return result

    async def write(self, write: ShardWrite) -> WriteReply:
        """Write through the primary, then wait for the record locally, so that clients read their own writes."""
        reply = await self._owner.write(write)
        await self._near.reach(write.vchannel, reply.position)
        return reply


def _may_differ(error: ElanusError) -> bool:
    """Return whether the primary might serve a read that failed here with this error."""
    passing = (Action.RETRY, Action.ELSEWHERE, Action.FENCED, Action.UNKNOWN)
    return error.action in passing or isinstance(error, CollectionNotLoadedError)
