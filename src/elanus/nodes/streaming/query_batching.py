"""How delegators call query nodes: individually, or batched across the shards of one read.

Batching sends near-simultaneous requests for the same query node in one call, which is cheaper than many. Only parts of
the same read are batched, because a call returns with its slowest part, and reads should not wait for each other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from typing import Any, Final, NamedTuple, cast

from elanus.base.errors import ElanusError, ReplyLostError
from elanus.base.runtime.interfaces import Clock
from elanus.base.runtime.tasks import create_detached_future, settle
from elanus.model.reads import Hits, QueryResult
from elanus.nodes.protocols.contracts import Query, SegmentRead
from elanus.nodes.protocols.reads import ReadOutcome, SegmentReads, run_read

TURNS: Final = 2
"""Event loop iterations that the first part waits for others.

A shard with several sources to await issues its request one iteration later than other shards.
"""


class QueryNodeCaller:
    """Calls query nodes with one call per read."""

    def read(self, node: Query, read: SegmentRead) -> Awaitable[Hits | QueryResult]:
        """Return the node's result of a search or query."""
        return run_read(node, read)


UNBATCHED: Final = QueryNodeCaller()


class _Part(NamedTuple):
    """Another shard's read on the same node, and the future for its result."""

    read: SegmentRead
    outcome: asyncio.Future[Any]


class BatchingCaller(QueryNodeCaller):
    """Batches the calls of one read's shards: the first shard to call a node sends the others' reads too."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._waiting: dict[Query, list[_Part]] = {}
        """For each node about to be called, the parts to send with the first one."""

    async def read(self, node: Query, read: SegmentRead) -> Hits | QueryResult:
        if node in self._waiting:
            part = _Part(read, create_detached_future())
            self._waiting[node].append(part)
            return cast("Hits | QueryResult", await part.outcome)
        others: list[_Part] = []
        self._waiting[node] = others
        try:
            own, *further = await self._outcomes(node, read, others)
            for part, result in zip(others, further, strict=True):
                settle(part.outcome, result)
        except BaseException as error:
            for part in others:
                settle(part.outcome, error.copy() if isinstance(error, ElanusError) else ReplyLostError("no answer"))
            raise
        if isinstance(own, ElanusError):
            raise own
        return own

    async def _outcomes(self, node: Query, read: SegmentRead, others: Sequence[_Part]) -> Sequence[ReadOutcome]:
        """Wait for other parts to join, then return the results of `read` and of `others`."""
        try:
            for _ in range(TURNS):
                await self._clock.sleep(0)
        finally:
            del self._waiting[node]
        if not others:
            return [await run_read(node, read)]
        return await node.read_segments(SegmentReads.of([read, *(part.read for part in others)]))
