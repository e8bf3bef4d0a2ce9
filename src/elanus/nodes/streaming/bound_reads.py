"""Runs small reads for a proxy in the same process, by plans that stay bound to their shards (`search.plan.bound`).

A shard caches them under the proxy's key, and drops them whenever it applies a record or swaps its view. So a plan
never outlives the rows, deletes and segments that it was bound to. Consistency is checked on each call.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from elanus.base.runtime.offload import LoopBudget
from elanus.model.channel import pchannel_of
from elanus.model.reads import ShardRead
from elanus.nodes.protocols.bound_reads import BoundRead, BoundResult
from elanus.nodes.protocols.contracts import ShardRoute
from elanus.nodes.streaming.delegator import InlinePlan, count_inline
from elanus.nodes.streaming.open_channel import OpenChannels
from elanus.search.execute import SegmentExecutor
from elanus.search.plan.bound import (
    BoundPlan,
    Location,
    StalePlanError,
    bind_plan,
    fetch_columns,
    fetch_rows,
    merge_locations,
    rows_by_segment,
)

DECLINED_TURNS: Final = 8
"""After a read could not be bound, or met a repeated key, this many of its shape are not tried as bound plans."""
_NO_SOURCES: Final[dict[Any, list[int]]] = {}


class BoundShard(msgspec.Struct):
    """The bound `plans` of `read` on one shard, at `timestamp`. `on_done` has the query nodes account for decoding.

    While `declined_turns` counts down, reads run their whole plan instead. Then the read is bound again.
    """

    read: ShardRead
    plans: Sequence[BoundPlan] = ()
    declined_turns: int = 0
    on_done: Sequence[Callable[[], None]] = ()
    timestamp: int = 0
    cost_us: float = 0.0
    is_merged: bool = False
    larger_is_better: bool = False
    searched_row_count: int = 0
    growing_row_count: int = 0
    sealed_count: int = 0
    pruned_count: int = 0


class BoundReader:
    """Reads the shards of one streaming node."""

    def __init__(self, channels: OpenChannels, execution: SegmentExecutor) -> None:
        self._channels = channels
        self._execution = execution

    def read(self, request: BoundRead) -> BoundResult | None:
        """Return the merged result of all shards, or None if the whole plan has to run instead."""
        shards, cost_us = [], 0.0
        for route in request.shards:
            if (shard := self._find_plan(route, request)) is None:
                return None
            shards.append(shard)
            cost_us += shard.cost_us * len(request.argument)
        if cost_us > self._execution.inline_us_max or (found := locate(shards, request.argument)) is None:
            return None
        read, decode_us = shards[0].read, 0.0
        field_ids = read.output_field_ids
        sources = rows_by_segment(found) if field_ids else _NO_SOURCES
        for reader, rows in sources.items():
            decode_us += reader.decode_us(field_ids, len(rows))
        if cost_us + decode_us > self._execution.inline_us_max:
            return None
        fields = (fetch_rows if request.as_rows else fetch_columns)(found, sources, field_ids) if sources else None
        timestamp = searched_row_count = 0
        for shard in shards:
            count_inline(shard.sealed_count, shard.pruned_count)
            for on_done in shard.on_done if decode_us else ():
                on_done()
            timestamp = max(timestamp, shard.timestamp)
            searched_row_count += shard.searched_row_count
        return BoundResult(read, found, fields, timestamp, searched_row_count)

    def _find_plan(self, route: ShardRoute, request: BoundRead) -> BoundShard | None:
        """Return the shard's bound plan, unless the read has to wait or cannot be bound."""
        owned = self._channels.get(pchannel_of(route.vchannel))
        if owned is None or owned.channel.deferred or (shard := owned.channel.shards.get(route.vchannel)) is None:
            return None
        if owned.delegator.is_behind(shard, request.level, request.guarantee_timestamp):
            return None
        bound: BoundShard | None = shard.bound_plans.peek(request.key)
        if bound is None:
            read = request.plan_read(route)
            plan = owned.delegator.plan_inline(shard, read)
            if plan is None or (read.vector is None and plan.is_pruned):  # Other keys would need other segments.
                bound = BoundShard(read, declined_turns=DECLINED_TURNS)
            else:
                bound = bind_shard(plan, read, self._execution.inline_us_max)
            if request.key is not None:
                shard.bound_plans.put(request.key, bound, bound.growing_row_count)  # a byte for each in their mask
        if not bound.declined_turns:
            return bound
        bound.declined_turns -= 1
        if not bound.declined_turns:
            shard.bound_plans.pop(request.key)
        return None


def bind_shard(plan: InlinePlan, read: ShardRead, inline_us_max: float) -> BoundShard:
    """Bind the plan's parts. If one cannot be bound, the result has `declined_turns`."""
    budget, parts = LoopBudget(inline_us_max), [part for _, part in plan.parts]
    plans: list[Any] = [bind_plan(part, budget) for part in parts]
    on_done = [part.on_done for part in parts if part.on_done is not None]
    for account in on_done:
        account()
    if None in plans:
        return BoundShard(read, declined_turns=DECLINED_TURNS)
    return BoundShard(
        read,
        plans,
        on_done=on_done,
        timestamp=plan.timestamp,
        cost_us=sum([one.cost_us for one in plans]),
        is_merged=len(plans) == 1 and plans[0].is_merged,
        larger_is_better=read.vector is not None and read.vector.larger_is_better,
        searched_row_count=sum([one.searched_row_count for one in plans]),
        growing_row_count=plan.growing_row_count,
        sealed_count=plan.sealed_count,
        pruned_count=plan.shard_plan.pruned_count,
    )


def locate(shards: Sequence[BoundShard], argument: Any) -> list[Location] | None:
    """Return the rows of the result in order, or None if a plan declines."""
    found: list[Location] = []
    for shard in shards:
        for plan in shard.plans:
            try:
                located = plan.locate(argument)
            except StalePlanError:
                shard.declined_turns = 1
                return None
            if located is None:
                return None
            found += located
    if len(found) < 2 or (len(shards) == 1 and shard.is_merged):
        return found
    merged = merge_locations(found, shard.read.limit, larger_is_better=shard.larger_is_better)
    if merged is None:  # A key is stored twice, and later reads will probably meet others.
        shard.declined_turns = DECLINED_TURNS
    return merged
