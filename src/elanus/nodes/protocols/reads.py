"""Calls by which roles read shards; parts of `contracts`.

Whoever asks the same of several shards asks each node once for all that it serves. Each shard then has an answer of its
own: what was found, or the error that a call for it alone would have raised.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Sequence
from typing import Any, Protocol, TypeAlias

import msgspec

from elanus.base.errors import ElanusError, InvariantError
from elanus.model.channel import Position
from elanus.model.reads import Found, Hits, ShardRead, VectorQuery
from elanus.nodes.protocols.call_traits import Effect, call

ReadAnswer: TypeAlias = Hits | Found | ElanusError


class ShardReads(msgspec.Struct, frozen=True, kw_only=True):
    """The same read of several shards: `read`, with the channel and the `at_timestamp` of each."""

    read: ShardRead
    vchannels: tuple[str, ...]
    at_timestamps: tuple[int, ...]

    @property
    def each(self) -> Sequence[ShardRead]:
        """The read of each shard."""
        return [
            msgspec.structs.replace(self.read, vchannel=vchannel, at_timestamp=at_timestamp)
            for vchannel, at_timestamp in zip(self.vchannels, self.at_timestamps, strict=True)
        ]


class SegmentRead(msgspec.Struct, frozen=True, kw_only=True):
    """A `ShardRead` at `read.at_timestamp` over some sealed segments that must have applied all deletes through
    `deletes_through` and know the schema of this version; a node that is behind answers `DeletesBehindError`."""

    segment_ids: tuple[int, ...]
    deletes_through: Position
    read: ShardRead
    schema_version: int = 0


class SegmentReads(msgspec.Struct, frozen=True, kw_only=True):
    """What several shards ask of a query node for one read. `vector` is that of all searches here that have none."""

    reads: tuple[SegmentRead, ...]
    vector: VectorQuery | None = None

    @classmethod
    def of(cls, reads: Sequence[SegmentRead]) -> SegmentReads:
        """These reads; vectors that they share are sent once."""
        vector = reads[0].read.vector
        if vector is None:
            return cls(reads=tuple(reads))
        shared = [_with_vector(one, None) if one.read.vector is vector else one for one in reads]
        return cls(reads=tuple(shared), vector=vector)

    @property
    def each(self) -> Sequence[SegmentRead]:
        """The reads as they were."""
        if self.vector is None:
            return self.reads
        return [_with_vector(one, self.vector) if one.read.vector is None else one for one in self.reads]


def _with_vector(read: SegmentRead, vector: VectorQuery | None) -> SegmentRead:
    return msgspec.structs.replace(read, read=msgspec.structs.replace(read.read, vector=vector))


class ShardReading(Protocol):
    """How a streaming node is asked about its shards."""

    @call(Effect.NOTHING, spills=True)
    async def search(self, read: ShardRead) -> Hits: ...
    @call(Effect.NOTHING, spills=True)
    async def query(self, read: ShardRead) -> Found: ...
    @call(Effect.NOTHING, spills=True)
    async def read_shards(self, reads: ShardReads) -> tuple[ReadAnswer, ...]:
        """Searches or queries, by whether there is a `vector`; answers in the order of the shards."""
        ...


class SegmentReading(Protocol):
    """How a query node is asked about its segments."""

    @call(Effect.NOTHING, spills=True)
    async def search(self, read: SegmentRead) -> Hits: ...
    @call(Effect.NOTHING, spills=True)
    async def query(self, read: SegmentRead) -> Found: ...
    @call(Effect.NOTHING, spills=True)
    async def read_segments(self, reads: SegmentReads) -> tuple[ReadAnswer, ...]:
        """As `read_shards`."""
        ...


class _Reading(Protocol):
    """What answers single reads, of shards or of segments."""

    def search(self, read: Any) -> Awaitable[Hits]: ...
    def query(self, read: Any) -> Awaitable[Found]: ...


def asked(node: _Reading, read: ShardRead | SegmentRead) -> Awaitable[Hits | Found]:
    """A single read, by the call that is meant for it."""
    whole = read.read if isinstance(read, SegmentRead) else read
    if whole.vector is None:
        return node.query(read)
    return node.search(read)


async def asked_each(node: _Reading, reads: ShardReads | SegmentReads) -> tuple[ReadAnswer, ...]:
    """The same answers by single calls."""
    return await answers(asked(node, one) for one in reads.each)


async def answers(calls: Iterable[Awaitable[Hits | Found]]) -> tuple[ReadAnswer, ...]:
    """What becomes of each call, all side by side."""
    return tuple(await asyncio.gather(*map(_answer, calls)))


async def _answer(call: Awaitable[Hits | Found]) -> ReadAnswer:
    try:
        return await call
    except InvariantError:
        raise  # Something is wrong with the node, not with this read.
    except ElanusError as error:
        return error
