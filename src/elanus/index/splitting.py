"""Splits a planned search into parts for several threads, by its queries or, for a scan, by its rows.

Each part must be large enough to pay for handing it to a thread, and the parts together may cost little more than the
unsplit search. Splitting repeats work: by queries, each part makes its own pass over the rows; by rows, each part
scores its own top k exactly. All parts run the original plan, so splitting never switches between index and scan.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from elanus.base.runtime.offload import HIT_US, count_hand_offs
from elanus.index.contract import BestRows
from elanus.index.plans import Scan, VectorSearch, VectorSearchPlan
from elanus.index.scan.brute_force import RowPart, merge_best_rows

REPEATED_SHARE_MAX: Final = 0.15
"""The most work that splitting a search may add, as a share of the unsplit search's cost."""


class SplitSearch(NamedTuple):
    """A search in parts: `calls` may run on any threads, and `join` combines their results."""

    calls: list[Callable[[], BestRows]]
    join: Callable[[Sequence[BestRows]], BestRows]


def split_search(plan: VectorSearchPlan, request: VectorSearch, threads: int, idle_threads: int) -> SplitSearch | None:
    """Split a search into up to `threads` parts, or return None if splitting does not pay.

    A scan of all passing rows is also split into at most `idle_threads` parts. Other searches ignore `idle_threads`,
    because an index's hits may depend on how queries are batched, and must not vary with the server's load.
    """
    scan = plan.run
    query_count = len(request.queries)
    count_max = min(threads, count_hand_offs(plan.cost_us))
    if not isinstance(scan, Scan):
        return _split_queries(plan, request, min(count_max, query_count))
    count_max = min(count_max, idle_threads)
    query_parts = min(count_max, query_count, _count_parts(plan.cost_us, scan.pass_us))
    results_us = query_count * request.k * (scan.result_us + HIT_US)
    row_parts = min(count_max, _count_parts(plan.cost_us, results_us))
    if scan.search_part is None or row_parts <= query_parts:
        return _split_queries(plan, request, query_parts)
    return SplitSearch(
        [partial(scan.search_part, request, RowPart(number, row_parts)) for number in range(row_parts)],
        partial(merge_best_rows, metric=request.metric),
    )


def _count_parts(cost_us: float, repeated_us: float) -> int:
    return 1 + int(REPEATED_SHARE_MAX * cost_us / max(repeated_us, 1.0))


def _split_queries(plan: VectorSearchPlan, request: VectorSearch, count: int) -> SplitSearch | None:
    if count < 2:
        return None
    return SplitSearch([partial(plan.run, part) for part in request.split_queries(count)], _concatenate)


def _concatenate(parts: Sequence[BestRows]) -> BestRows:
    return BestRows(*map(np.concatenate, zip(*parts, strict=True)))
