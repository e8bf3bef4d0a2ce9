"""The read RPCs, mixed into the protocols in `contracts`.

A read of several shards makes one call per node, covering all shards that the node serves. Each shard gets its own
answer: a result, or the error that a separate call would have raised.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Sequence
from typing import Any, Protocol

import msgspec

from elanus.base.errors import ElanusError, InvariantError
from elanus.model.channel import Position
from elanus.model.reads import Hits, QueryResult, ShardRead, VectorQuery
from elanus.nodes.protocols.call_traits import Effect, call

type ReadOutcome = Hits | QueryResult | ElanusError


class ShardReads(msgspec.Struct, frozen=True, kw_only=True):
    """The same read of several shards: `read`, with the channel and the `at_timestamp` of each."""

    read: ShardRead
    vchannels: tuple[str, ...]
    at_timestamps: tuple[int, ...]

    @property
    def each(self) -> Sequence[ShardRead]:
        """The individual read of each shard."""
        return [
            msgspec.structs.replace(self.read, vchannel=vchannel, at_timestamp=at_timestamp)
            for vchannel, at_timestamp in zip(self.vchannels, self.at_timestamps, strict=True)
        ]


class SegmentRead(msgspec.Struct, frozen=True, kw_only=True):
    """A `ShardRead` of some sealed segments at `read.at_timestamp`.

    The node must have applied all deletes through `deletes_through` and know `schema_version`; otherwise it raises
    `DeletesBehindError`.
    """

    segment_ids: tuple[int, ...]
    deletes_through: Position
    read: ShardRead
    schema_version: int = 0


class SegmentReads(msgspec.Struct, frozen=True, kw_only=True):
    """Several shards' reads on one query node. `vector` is shared by all searches in `reads` that have none."""

    reads: tuple[SegmentRead, ...]
    vector: VectorQuery | None = None

    @classmethod
    def of(cls, reads: Sequence[SegmentRead]) -> SegmentReads:
        """Batch these reads, sending shared query vectors only once."""
        vector = reads[0].read.vector
        if vector is None:
            return cls(reads=tuple(reads))
        shared = [_with_vector(one, None) if one.read.vector is vector else one for one in reads]
        return cls(reads=tuple(shared), vector=vector)

    @property
    def each(self) -> Sequence[SegmentRead]:
        """The original reads, with the shared vectors restored."""
        if self.vector is None:
            return self.reads
        return [_with_vector(one, self.vector) if one.read.vector is None else one for one in self.reads]


def _with_vector(read: SegmentRead, vector: VectorQuery | None) -> SegmentRead:
    return msgspec.structs.replace(read, read=msgspec.structs.replace(read.read, vector=vector))


class ShardReading(Protocol):
    """A streaming node's calls for reading shards."""

    @call(Effect.NOTHING, spills=True, is_queued=True)
    async def search(self, read: ShardRead) -> Hits: ...
    @call(Effect.NOTHING, spills=True, is_queued=True)
    async def query(self, read: ShardRead) -> QueryResult: ...
    @call(Effect.NOTHING, spills=True, is_queued=True)
    async def read_shards(self, reads: ShardReads) -> tuple[ReadOutcome, ...]:
        """Search (if there is a `vector`) or query each shard. Answers are in shard order."""
        ...


class SegmentReading(Protocol):
    """A query node's calls for reading segments."""

    @call(Effect.NOTHING, spills=True, is_queued=True)
    async def search(self, read: SegmentRead) -> Hits: ...
    @call(Effect.NOTHING, spills=True, is_queued=True)
    async def query(self, read: SegmentRead) -> QueryResult: ...
    @call(Effect.NOTHING, spills=True, is_queued=True)
    async def read_segments(self, reads: SegmentReads) -> tuple[ReadOutcome, ...]:
        """Like `ShardReading.read_shards`, for sealed segments."""
        ...


class _Reading(Protocol):
    """A node that serves single reads of shards or segments."""

    def search(self, read: Any) -> Awaitable[Hits]: ...
    def query(self, read: Any) -> Awaitable[QueryResult]: ...


def run_read(node: _Reading, read: ShardRead | SegmentRead) -> Awaitable[Hits | QueryResult]:
    """Run a single read as a search or a query, depending on whether it has a vector."""
    whole = read.read if isinstance(read, SegmentRead) else read
    if whole.vector is None:
        return node.query(read)
    return node.search(read)


async def run_reads_singly(node: _Reading, reads: ShardReads | SegmentReads) -> tuple[ReadOutcome, ...]:
    """Run a batch of reads as individual calls."""
    return await gather_outcomes(run_read(node, one) for one in reads.each)


async def gather_outcomes(calls: Iterable[Awaitable[Hits | QueryResult]]) -> tuple[ReadOutcome, ...]:
    """Run the calls concurrently and return each one's result or error."""
    return tuple(await asyncio.gather(*map(outcome_of, calls)))


async def outcome_of(call: Awaitable[Hits | QueryResult]) -> ReadOutcome:
    """Return the call's result or error."""
    try:
        return await call
    except InvariantError:
        raise  # The node is at fault, not this read.
    except ElanusError as error:
        return error
