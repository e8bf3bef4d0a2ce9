"""Helpers of the read path that it no longer needs."""

from __future__ import annotations

from elanus.model.reads import ShardRead
from elanus.model.types import ConsistencyLevel


def never_waits(read: ShardRead) -> bool:
    """Return whether a served shard can normally run the read immediately, at its current timestamp."""
    is_relaxed = read.level in (ConsistencyLevel.BOUNDED, ConsistencyLevel.EVENTUALLY)
    return is_relaxed and not read.guarantee_timestamp and not read.at_timestamp
