"""Estimates the time and the memory of sorting and aggregating, from the actual rows and the lists of the read."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from elanus.base.process.memory_budget import MemoryBudget
from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import HIT_US, run_or_offload
from elanus.model.read_limits import claim_memory
from elanus.model.reads import Aggregation, Hits, OrderKey, QueryResult
from elanus.search.merging.aggregate import list_state_functions
from elanus.search.merging.reduce import merging_us

MERGING_ADVICE: Final = "name fewer sort keys or aggregates, or ask for fewer rows or groups"
_FIELD_KEY_BYTES: Final = 10
_PATH_KEY_BYTES: Final = 28
"""What one row's sort key takes: the arrays of `order_by._sortable`."""
_STATE_BYTES: Final = 24
"""What a column of intermediate values takes for each input row: Arrow's state of its group, and the result."""
_GROUP_COPIES: Final = 3
"""Merging partial aggregates holds them, Arrow's states, and the result."""
_COLUMN_US: Final = 10.0
_PATH_ROW_US: Final = 1.0
"""The cost of decoding a path from one document."""


class Cost(NamedTuple):
    """What a step takes beyond its input."""

    time_us: float
    size_bytes: int


def estimate_sorting(row_count: int, order: Sequence[OrderKey]) -> Cost:
    """Estimate the cost of sorting rows by all keys at once."""
    path_count = sum([bool(key.path) for key in order])
    row_us = HIT_US * len(order) + _PATH_ROW_US * path_count
    row_bytes = _PATH_KEY_BYTES * path_count + _FIELD_KEY_BYTES * (len(order) - path_count)
    return Cost(_COLUMN_US * len(order) + row_us * row_count, row_bytes * row_count)


def estimate_aggregating(row_count: int, aggregation: Aggregation) -> Cost:
    """Estimate the cost of grouping rows, each of which may be a group of its own."""
    state_count = sum([len(list_state_functions(aggregate)) for aggregate in aggregation.aggregates])
    column_count = len(aggregation.group_field_ids) + state_count
    time_us = _COLUMN_US * column_count + HIT_US * row_count * (1 + column_count // 8)
    return Cost(time_us, _STATE_BYTES * column_count * row_count)


def estimate_merging(parts: Sequence[Hits | QueryResult], order: Sequence[OrderKey]) -> Cost:
    """Estimate the cost of merging results, and of sorting them by `order`."""
    time_us, size_bytes, row_count = merging_us(parts), 0, 0
    for part in parts:
        if isinstance(part, Hits):
            row_count += len(part.scores)
            continue
        row_count += part.row_count
        if part.groups:
            time_us += _COLUMN_US * len(part.groups)
            size_bytes += _GROUP_COPIES * part.nbytes
    if not order:
        return Cost(time_us, size_bytes)
    sorting = estimate_sorting(row_count, order)
    return Cost(time_us + sorting.time_us, size_bytes + sorting.size_bytes)


async def run_charged[T](
    compute: Compute, memory: MemoryBudget, cost: Cost, function: Callable[..., T], *arguments: Any
) -> T:
    """Like `run_or_offload`, and charge the memory to the budget meanwhile. Raises as `claim_memory` does."""
    with claim_memory(memory, cost.size_bytes, MERGING_ADVICE):
        return await run_or_offload(compute, cost.time_us, function, *arguments)
