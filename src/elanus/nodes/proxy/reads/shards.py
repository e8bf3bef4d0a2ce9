"""Fans reads out to a collection's shards, with one call per node for all shards that it serves.

A Strong read that reaches one shard before an import is shown and another afterwards is repeated. Once any shard shows
an import, all make Strong reads wait for it, so the second attempt sees it everywhere.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final

import msgspec

from elanus.base.errors import ElanusError, InvariantError
from elanus.base.telemetry.profile import Span, is_recording, stage
from elanus.model.errors import ChannelNotAvailableError
from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import ShardRoute, Streaming
from elanus.nodes.protocols.profiling import shard_read
from elanus.nodes.protocols.reads import ReadOutcome, ShardReads, run_read
from elanus.nodes.proxy.row_guard import GuardedRoute
from elanus.nodes.proxy.shard_router import ShardRouter

READS_PER_TURN: Final = 16
"""The reads of one request that start in one iteration of the event loop. Each has a `LoopBudget` of its own."""


class ShardFanOut:
    """Sends reads to shards and aligns their read timestamps."""

    def __init__(self, routes: ShardRouter) -> None:
        self._routes = routes

    async def read_once[P: (Hits, QueryResult)](
        self, shards: Sequence[ShardRoute], read: ShardRead, kind: type[P]
    ) -> Sequence[P]:
        """Return each shard's result of one read."""
        first = shards[0]
        read = read_of_shard(read, first)
        if len(shards) == 1 and not first.followers and not is_recording():
            node: Any = self._routes.node(first)
            return (await (node.query(read) if read.vector is None else node.search(read)),)

        def read_at(node: Streaming, positions: Sequence[int]) -> Awaitable[Sequence[P]]:
            vchannels = tuple([shards[position].vchannel for position in positions])
            return _read_all(node, vchannels, read, (read.at_timestamp,) * len(positions), kind)

        results = await self._read_from_any(shards, read_at)
        if _straddles_import(read, results):
            return await self._read_from_any(shards, read_at)
        return results

    async def read[P: (Hits, QueryResult)](
        self,
        shards: Sequence[ShardRoute],
        reads: Sequence[ShardRead],
        kind: type[P],
        *,
        timestamps: Sequence[int] = (),
        one_timestamp: bool = False,
    ) -> Sequence[Sequence[P]]:
        """Return each shard's results for the reads, which are all searches (`Hits`) or all queries (`QueryResult`).

        A shard serves all the reads at one timestamp: its entry in `timestamps`, if given. With `one_timestamp`, all
        shards use the same timestamp.
        """
        if len(reads) == 1 and not timestamps and not one_timestamp:
            return list(zip(await self.read_once(shards, reads[0], kind), strict=True))
        found = await self._read(shards, reads, kind, timestamps)
        if not one_timestamp:
            return found
        # An iterator reads all its batches at this timestamp and must see the same rows each time. Each shard assigns
        # timestamps by its own clock, so a lagging shard could give a later write a lower one, and the row would appear
        # in the next batch. Once a shard has been read at this timestamp, it assigns only higher ones.
        timestamp = max(reads[0].guarantee_timestamp, *(responses[0].read_timestamp for responses in found))
        behind = [position for position, responses in enumerate(found) if responses[0].read_timestamp != timestamp]
        if behind:
            again = await self._read([shards[position] for position in behind], reads, kind, [timestamp] * len(behind))
            for position, responses in zip(behind, again, strict=True):
                found[position] = responses
        return found

    async def _read[P: (Hits, QueryResult)](
        self, shards: Sequence[ShardRoute], reads: Sequence[ShardRead], kind: type[P], timestamps: Sequence[int]
    ) -> list[Sequence[P]]:
        """Send all of a shard's reads to one node, since others may not have reached the first result's timestamp."""
        reads = [read_of_shard(read, shards[0]) for read in reads]
        timestamps = timestamps or [reads[0].at_timestamp] * len(shards)

        async def read_at(node: Streaming, positions: Sequence[int]) -> Sequence[Sequence[P]]:
            vchannels = tuple(shards[position].vchannel for position in positions)
            first = await _read_all(node, vchannels, reads[0], tuple(timestamps[one] for one in positions), kind)
            if len(reads) == 1:
                return [[response] for response in first]
            pinned = tuple(response.read_timestamp for response in first)
            further: list[Sequence[P]] = []
            for start in range(1, len(reads), READS_PER_TURN):
                batch = reads[start : start + READS_PER_TURN]
                further += await asyncio.gather(*[_read_all(node, vchannels, read, pinned, kind) for read in batch])
            return list(zip(first, *further, strict=True))

        results = await self._read_from_any(shards, read_at)
        if _straddles_import(reads[0], (result for of_shard in results for result in of_shard)):
            return await self._read_from_any(shards, read_at)
        return results

    async def _read_from_any[T](
        self, shards: Sequence[ShardRoute], call: Callable[[Streaming, Sequence[int]], Awaitable[Sequence[T]]]
    ) -> list[T]:
        """Read each shard from any of its delegators, and failing that from its owner.

        A follower refuses a timestamp above its last record's, and so fails the call for all shards of its node. Each
        node may follow such a shard.
        """
        try:
            return await self._routes.read(shards, call)
        except ChannelNotAvailableError:
            if len(shards) == 1 or not any(shard.followers for shard in shards):
                raise
        return await self._routes.read([msgspec.structs.replace(shard, followers=()) for shard in shards], call)


def _straddles_import(read: ShardRead, results: Iterable[Hits | QueryResult]) -> bool:
    return read.level is ConsistencyLevel.STRONG and len({result.import_id for result in results}) > 1


def read_of_shard(read: ShardRead, shard: ShardRoute) -> ShardRead:
    """Return the read as it is sent to one shard. Every read gets its row policies here."""
    if type(shard) is GuardedRoute:
        read = shard.guard.restrict(read)
    return read if read.vchannel == shard.vchannel else msgspec.structs.replace(read, vchannel=shard.vchannel)


async def _read_all[P: (Hits, QueryResult)](
    node: Streaming, vchannels: tuple[str, ...], read: ShardRead, timestamps: tuple[int, ...], kind: type[P]
) -> list[P]:
    """Return each shard's result for the read, at its timestamp in `timestamps`."""
    reads = ShardReads(read=read, vchannels=vchannels, at_timestamps=timestamps)
    with stage("call") as span:
        responses = await (_call_node(node, reads) if span is None else _call_node_profiled(node, reads, span))
    return [_result_or_raise(response, kind) for response in responses]


async def _call_node(node: Streaming, reads: ShardReads) -> Sequence[ReadOutcome]:
    if len(reads.vchannels) == 1:
        return [await run_read(node, reads.each[0])]
    return await node.read_shards(reads)


async def _call_node_profiled(node: Streaming, reads: ShardReads, span: Span) -> Sequence[ReadOutcome]:
    """Run `_call_node`, and attach each shard's profile to the call's span."""
    read = reads.read
    if read.vector is not None:
        span.note(field_id=read.vector.field_id, metric=read.vector.metric, queries=len(read.vector.queries))
    elif read.terms is not None:
        span.note(purpose="BM25 statistics")
    responses = await _call_node(node, msgspec.structs.replace(reads, read=shard_read(read, profiled=True)))
    for response in responses:
        if not isinstance(response, ElanusError):
            span.attach(response.profile)
    return responses


def _result_or_raise[P: (Hits, QueryResult)](response: ReadOutcome, kind: type[P]) -> P:
    if isinstance(response, kind):
        return response
    raise response if isinstance(response, ElanusError) else InvariantError(f"a shard answered without {kind.__name__}")
