"""Runs prepared reads (`protocols.prepared_reads`) of sealed segments, as bound plans.

A plan names its segments and the deletes that they need, so its result at one timestamp never changes. It is bound once
for each timestamp and filter.

Searches run on the event loop, which is cheapest, until they keep it busy. Then their kernels run on the serving
threads, so that the node uses all its cores.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import msgspec

from elanus.base.errors import CorruptedError
from elanus.base.lru import LruCache
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import LoopBudget
from elanus.index.contract import BestRows
from elanus.model.reads import ShardRead
from elanus.nodes.protocols.prepared_reads import (
    DECLINED,
    PlanRegistry,
    SegmentCall,
    decode_argument,
    decode_segment_call,
    encode_rows,
    with_arguments,
)
from elanus.nodes.protocols.reads import SegmentRead
from elanus.search.execute import SegmentExecutor
from elanus.search.plan.bound import Location, StalePlanError, bind_plan, merge_locations, rows_by_segment
from elanus.search.plan.filtering import FilteredPlan
from elanus.segment.cache.file_cache import NOT_RESIDENT

BOUND_PLANS_MAX: Final = 256
THREADED_US_MIN: Final = 150.0
"""A cheaper search takes the event loop no longer than its hand-off to a thread would."""
WINDOW_S: Final = 0.05
BUSY_US: Final = 0.4e6 * WINDOW_S
"""The estimated cost of the searches in one window at which the loop, with its other work, is nearly full."""
_DECLINING: Final = (StalePlanError, CorruptedError, *NOT_RESIDENT)
"""The whole read binds again, reports the damage, or opens the file."""


class _BoundPart(msgspec.Struct, frozen=True):
    """The `BoundPlan` of one shard's segments. `on_done` accounts for the columns that it decodes."""

    read: ShardRead
    plan: Any
    on_done: Callable[[], None] | None


class PreparedSegmentReader:
    """Implements `SegmentReading.read_prepared`. `plan_read` returns a read's plan, or None if it must be awaited."""

    def __init__(
        self, runtime: Runtime, execution: SegmentExecutor, plan_read: Callable[[SegmentRead], FilteredPlan[Any] | None]
    ) -> None:
        self._monotonic_s = runtime.clock.monotonic_s
        self._compute = runtime.compute
        self._execution = execution
        self._plan_read = plan_read
        self._registry = PlanRegistry(SegmentRead)
        self._bound = LruCache[object, _BoundPart](BOUND_PLANS_MAX)
        self._window_end_s = self._window_us = 0.0
        self._is_busy = False

    def forget_plans(self) -> None:
        """Drop the bound plans, which hold their segments."""
        self._bound.clear()

    def inline(self, data: bytes) -> bytes | None:
        """Return the reply at once, unless the node is so busy that the call should be awaited."""
        if self._is_busy:
            return None
        call = decode_segment_call(data)
        try:
            parts, cost_us = self._bind(call)
            return self._reply(parts, decode_argument(call.argument), cost_us) if parts else DECLINED
        except _DECLINING:
            self.forget_plans()
            return DECLINED

    async def __call__(self, data: bytes) -> bytes:
        call, nearest = decode_segment_call(data), None
        try:
            parts, cost_us = self._bind(call)
            if not parts:
                return DECLINED
            argument = decode_argument(call.argument)
            if self._is_busy and cost_us >= THREADED_US_MIN and parts[0].read.vector is not None:
                kernels = [kernel for part in parts for kernel in part.plan.kernels(argument)]
                nearest = iter(await self._compute.run(lambda: [kernel() for kernel in kernels]))
            return self._reply(parts, argument, cost_us, nearest)
        except _DECLINING:
            self.forget_plans()
            return DECLINED

    def _bind(self, call: SegmentCall) -> tuple[Sequence[_BoundPart], float]:
        """Return the call's bound plans and their cost, or no plans if it has to be declined."""
        is_search = isinstance(call.argument, bytes)
        parts, cost_us = [], 0.0
        for _, plan, _ in call.parts:
            if plan:
                self._registry.register(plan)
        for plan_id, _, timestamp in call.parts:
            key = plan_id, timestamp, call.filter if is_search else b""
            if (part := self._bound.peek(key)) is None:
                if (part := self._bind_part(call, plan_id, timestamp)) is None:
                    return (), 0.0
                self._bound.put(key, part)
            parts.append(part)
            cost_us += part.plan.cost_us * (1 if is_search else len(call.argument))
        if cost_us > self._execution.inline_us_max:
            return (), 0.0
        if self._execution.threads > 1:
            if (now_s := self._monotonic_s()) >= self._window_end_s:
                self._is_busy = self._window_us >= BUSY_US and now_s < self._window_end_s + WINDOW_S
                self._window_end_s, self._window_us = now_s + WINDOW_S, 0.0
            self._window_us += cost_us
        return parts, cost_us

    def _bind_part(self, call: SegmentCall, plan_id: bytes, timestamp: int) -> _BoundPart | None:
        if (segments := self._registry.find(plan_id)) is None:
            return None
        read = with_arguments(segments.read, call, at_timestamp=timestamp)
        if (plan := self._plan_read(msgspec.structs.replace(segments, read=read))) is None:
            return None
        bound = bind_plan(plan, LoopBudget(self._execution.inline_us_max))
        if plan.on_done is not None:
            plan.on_done()
        return None if bound is None else _BoundPart(read, bound, plan.on_done)

    def _reply(
        self, parts: Sequence[_BoundPart], argument: Any, cost_us: float, nearest: Iterator[BestRows] | None = None
    ) -> bytes:
        """Run the plans, and merge their rows. `nearest` are the results of their kernels, if those have run."""
        found: list[Location] = []
        timestamp = searched_row_count = 0
        for part in parts:
            located = part.plan.locate(argument) if nearest is None else part.plan.locate(argument, nearest)
            if located is None:
                return DECLINED
            found += located
            timestamp = max(timestamp, part.read.at_timestamp)
            searched_row_count += part.plan.searched_row_count
        read, decode_us = part.read, 0.0
        if len(parts) > 1 or not part.plan.is_merged:
            larger_is_better = read.vector is not None and read.vector.larger_is_better
            if (merged := merge_locations(found, read.limit, larger_is_better=larger_is_better)) is None:
                return DECLINED
            found = merged
        for reader, rows in rows_by_segment(found).items() if read.output_field_ids else ():
            decode_us += reader.decode_us(read.output_field_ids, len(rows))
        if cost_us + decode_us > self._execution.inline_us_max:
            return DECLINED
        reply = encode_rows(found, read, timestamp, searched_row_count)
        for part in parts if decode_us else ():
            if part.on_done is not None:
                part.on_done()
        return reply
