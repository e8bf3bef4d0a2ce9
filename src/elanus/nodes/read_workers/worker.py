"""A mirror's ways to the owner of its store. `origin` says what a mirror is.

`OriginMeta` and `OriginLog` are what a streaming node stands on that follows the owner. `NearestReads` is the one
streaming node that the mirror's proxy knows: it reads here what is served here, and asks the owner for all the rest.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import NoReturn, Protocol, TypeVar

from elanus.base.errors import Action, ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.store import Compare, Item, Operation, Snapshot, TransactionResult, WatchBatch
from elanus.model.channel import Position
from elanus.model.errors import CollectionNotLoadedError, UnsupportedError
from elanus.model.reads import Found, Hits, ShardRead
from elanus.nodes.protocols.codec import methods
from elanus.nodes.protocols.contracts import ShardWrite, Streaming, WriteReply
from elanus.nodes.protocols.prepared_search import ShardRepeat
from elanus.nodes.protocols.reads import ReadAnswer, ShardReads, asked_each
from elanus.nodes.read_workers.protocol import Origin
from elanus.wal.log import Confirm, Extent, LogWriter
from elanus.wal.worker_feed import StoredRecord

T = TypeVar("T")


def _refuse(what: str) -> NoReturn:
    raise UnsupportedError(f"{what} by a mirror, which leaves that to the owner of the store,")


class OriginMeta:
    """`meta.store.MetaStore` for reading alone."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin

    async def get(self, key: str) -> Item | None:
        return await self._origin.item(key)

    async def range(self, prefix: str) -> list[Item]:
        return list(await self._origin.items(prefix))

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
        """The owner's store stays open."""


class OriginLog:
    """`wal.log.SharedLog` for following alone, under the mirror's name."""

    def __init__(self, runtime: Runtime, origin: Origin, name: str) -> None:
        self.runtime = runtime
        self.origin = origin
        self.name = name

    def follow(self, pchannel: str, after: Position) -> OriginFollower:
        return OriginFollower(self, pchannel, after)

    async def open(self, pchannel: str, term: int, replay_from: Position, confirm: Confirm) -> LogWriter:
        _refuse("writing")

    def read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        _refuse("a replay")

    async def truncate(self, pchannel: str, before: Position) -> None:
        _refuse("truncating")

    async def extent(self, pchannel: str) -> Extent:
        _refuse("an extent")


class OriginFollower:
    """`wal.log.Follower` of a channel that the owner of the store writes."""

    def __init__(self, log: OriginLog, pchannel: str, after: Position) -> None:
        self._runtime, self._origin, self._name = log.runtime, log.origin, log.name
        self._pchannel = pchannel
        self._position = after
        self._moved = asyncio.Event()

    @property
    def position(self) -> Position:
        return self._position

    async def next(self) -> list[tuple[Position, memoryview]]:
        found = await self._origin.records(self._name, self._pchannel, self._position)
        data = [await one.read(self._runtime) if isinstance(one, StoredRecord) else one.data for one in found.data]
        self._position = found.positions[-1]
        moved, self._moved = self._moved, asyncio.Event()
        moved.set()
        return [(at, memoryview(one)) for at, one in zip(found.positions, data, strict=True)]

    async def at_end(self) -> bool:
        """Waits for what another task takes by `next`: so it ends however fast the log grows."""
        end = await self._origin.log_end(self._name, self._pchannel)
        while self._position < end:
            await self._moved.wait()
        return True

    async def close(self) -> None:
        """Nothing is read ahead."""


class Nearest(Protocol):
    """What `NearestReads` asks of the mirror's own streaming node."""

    def is_serving(self, vchannel: str) -> bool:
        """Whether reads of the shard are answered here."""
        ...

    async def reach(self, vchannel: str, position: Position) -> None:
        """Wait a little until everything through `position` is applied, where the shard is served."""
        ...

    async def search(self, read: ShardRead) -> Hits: ...
    async def query(self, read: ShardRead) -> Found: ...
    def repeat(self, read: ShardRead) -> ShardRepeat | None: ...


class NearestReads:
    """Implements `contracts.Streaming`. See the module's head."""

    def __init__(self, near: Nearest, owner: Streaming) -> None:
        for name in methods(Streaming):
            if not hasattr(self, name):
                setattr(self, name, getattr(owner, name))
        self._near = near
        self._owner = owner

    async def search(self, read: ShardRead) -> Hits:
        return await self._read(read, self._near.search, self._owner.search)

    async def query(self, read: ShardRead) -> Found:
        return await self._read(read, self._near.query, self._owner.query)

    async def read_shards(self, reads: ShardReads) -> tuple[ReadAnswer, ...]:
        """Each shard where it is nearest."""
        return await asked_each(self, reads)

    def repeat(self, read: ShardRead) -> ShardRepeat | None:
        """See `nodes.repeats`. The owner's is across a border."""
        return self._near.repeat(read)

    async def _read(
        self, read: ShardRead, near: Callable[[ShardRead], Awaitable[T]], owner: Callable[[ShardRead], Awaitable[T]]
    ) -> T:
        if self._near.is_serving(read.vchannel):
            try:
                return await near(read)
            except ElanusError as error:
                if not _may_differ(error):
                    raise
        return await owner(read)

    async def write(self, write: ShardWrite) -> WriteReply:
        """Whoever wrote here also reads here what was written."""
        reply = await self._owner.write(write)
        await self._near.reach(write.vchannel, reply.position)
        return reply


def _may_differ(error: ElanusError) -> bool:
    """Whether the owner may be able to answer what was refused here so."""
    passing = (Action.RETRY, Action.ELSEWHERE, Action.FENCED, Action.UNKNOWN)
    return error.action in passing or isinstance(error, CollectionNotLoadedError)
