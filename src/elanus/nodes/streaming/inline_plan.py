"""The plan of a read that runs inline, which later reads of the same shape run again with their own vectors or keys.

It is cached in the shard, which drops it whenever it applies a record or swaps its view. So it never outlives the rows,
deletes and segments that it was made for. What a query node may replace meanwhile, such as an index or a mask, the
plans of the segments look up on each run.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from elanus.expr import Filter
from elanus.model.reads import ShardRead
from elanus.nodes.streaming.shard_plan import ShardPlan
from elanus.search.plan.filtering import FilteredPlan
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import SegmentReader


class InlinePlan(msgspec.Struct, frozen=True):
    """The `parts` of `read`, by the name of their stage: one for each query node's `sealed` segments, and one for the
    `growing` ones."""

    read: ShardRead
    shard_plan: ShardPlan
    parts: Sequence[tuple[str, FilteredPlan[Any]]]
    sealed: Sequence[SegmentReader]
    growing: Sequence[GrowingReader]

    def rebind(self, read: ShardRead, filter_: Filter) -> bool:
        """Make this the plan of another read with the same `plan_key`, and return whether it can be.

        The reads are compared as a whole, so a field that is added to them cannot be ignored by mistake.
        """
        planned, vector = self.read, read.vector
        if vector is not None and replace(planned.vector, queries=vector.queries) != vector:  # type: ignore[type-var]
            return False
        planned = replace(
            planned,
            vector=vector,
            filter=read.filter,
            templates=read.templates,
            level=read.level,
            guarantee_timestamp=read.guarantee_timestamp,
        )
        if planned != read:
            return False
        for segment in self.sealed:
            if segment.plans is None:  # The query node has unloaded it.
                return False
        for _, part in self.parts:
            part.rebind(read, filter_)
        return True


def plan_key(read: ShardRead, filter_: Filter) -> Hashable:
    """Return the key under which the read's plan is cached, or None if it runs once.

    A search's plan depends on its filter, and that of a query by primary keys does not.
    """
    vector = read.vector
    if read.expire_before or read.expiry is not None or read.at_timestamp:
        return None
    if vector is None:
        return None if filter_.keys is None else (read.output_field_ids, read.partition_ids, read.limit)
    if filter_.cache_key is None or not vector.is_plain:
        return None
    shape = vector.field_id, vector.k, len(vector.queries), *vector.params.values()
    return filter_.cache_key, read.output_field_ids, read.partition_ids, shape
