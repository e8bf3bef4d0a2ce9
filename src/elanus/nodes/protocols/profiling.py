"""Carries a request's profile across calls between roles.

A caller that records sets `ShardRead.profiled`. The node then records its own tree and returns it with the result.
"""

from __future__ import annotations

from collections.abc import Awaitable

from msgspec.structs import replace

from elanus.base.telemetry.profile import Span
from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.nodes.protocols.reads import SegmentRead


def shard_read(read: ShardRead, *, profiled: bool) -> ShardRead:
    """Return the read, asking for a profile or not."""
    return replace(read, profiled=profiled)


def segment_read(read: SegmentRead, *, profiled: bool) -> SegmentRead:
    """Return the read, asking for a profile or not."""
    return replace(read, read=replace(read.read, profiled=profiled))


async def with_profile[R: Hits | QueryResult](root: Span, work: Awaitable[R]) -> R:
    """Run `work` as the stage `root`, and return its result with the profile."""
    with root:
        result = await work
    if isinstance(result, Hits):
        root.note(hits=len(result.scores))
    elif isinstance(result, QueryResult):
        root.note(rows=result.row_count)
    return replace(result, profile=root.encoded())
