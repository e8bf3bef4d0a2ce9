"""Parts of the segment executor that its plans (`elanus.search.plan`) have replaced."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import numpy as np

from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import INLINE_US_MAX, run_or_offload
from elanus.expr import effort
from elanus.index.contract import BestRows, RowMask
from elanus.legacy import row_masks
from elanus.legacy.read_plans import apply_boosts, take_keys
from elanus.legacy.segment_groups import GroupedSearch
from elanus.model.reads import Hits, QueryResult, ShardRead, TermStatistics, TermStatisticsRequest, VectorQuery
from elanus.model.types import Metric
from elanus.nodes.streaming import shard_reader
from elanus.search import masks
from elanus.search.fulltext.bm25_stats import plan_term_count
from elanus.search.key_order_scan import scan_in_key_order
from elanus.search.locations import take_fields
from elanus.search.masks import without_nulls
from elanus.search.merging.reduce import merge_hits, merging_us
from elanus.search.plan import top_k
from elanus.search.ranking.function_chain import apply_chain
from elanus.search.sizing import CHUNK_BYTES, SMALL_ROWS, check_response_size
from elanus.segment.reader import SegmentReader

if TYPE_CHECKING:
    from elanus.search.execute import SegmentExecutor


class SegmentSearch(NamedTuple):
    """A search of the rows in `mask` (None: all) of one segment."""

    reader: SegmentReader
    vector: Any
    metric: Any
    vectors: Any
    mask: RowMask | None
    boosts: Any
    lists: Any
    loop_time: Any

    @property
    def passing(self) -> int:
        """The number of rows to search."""
        return len(self.vectors) if self.mask is None else self.mask.count

    @property
    def first_k(self) -> int:
        """The number of nearest rows to fetch in the first round."""
        return int(min(self.vector.k + self._orders_ties, self.passing))

    @property
    def _orders_ties(self) -> bool:
        return self.reader.may_repeat_keys and self.vector.boosting is None and self.vector.segment_chain is None

    def of_queries(self, queries: np.ndarray) -> SegmentSearch:
        """Return the same search for other queries."""
        return self._replace(vector=msgspec.structs.replace(self.vector, queries=queries))

    def next_k(self, k: int, nearest: BestRows, hits: Hits) -> int:
        """Return k for the next round, or 0 if `hits`, made from the `k` nearest rows, are final."""
        if not self.reader.may_repeat_keys or k >= self.passing:
            return 0
        last = np.append(hits.scores, np.nan)[np.where(hits.counts > 0, np.cumsum(hits.counts) - 1, -1)]
        is_open = (hits.counts < self.vector.k) | (self._orders_ties & (nearest.scores[:, -1] == last))
        may_miss = (is_open & (nearest.rows[:, -1] >= 0)).any()
        return min(top_k.GROWTH * k, self.passing) if may_miss else 0

    def hits(self, nearest: BestRows, field_ids: Sequence[int], timestamp: int) -> Hits:
        """Convert the nearest rows to hits."""
        found = nearest.rows >= 0
        rows, elements = nearest.rows[found], None
        if self.lists is not None:
            rows, elements = self.lists.rows_of(rows), rows - self.lists.bounds[self.lists.rows_of(rows)]
        return Hits(
            counts=found.sum(axis=1, dtype=np.int64),
            keys=take_keys(self.reader, rows),
            scores=nearest.scores[found],
            fields=take_fields(self.reader, field_ids, rows),
            elements=elements,
            read_timestamp=timestamp,
            searched_row_count=self.reader.row_count,
        )


def as_hits(
    self: SegmentExecutor, one: SegmentSearch, nearest: BestRows, field_ids: Sequence[int], timestamp: int
) -> Hits:
    """Convert the nearest rows to hits: apply boosts and the segment chain, and keep each key once."""
    vector, larger = one.vector, one.metric.larger_is_better
    if vector.boosting is not None:
        nearest = apply_boosts(nearest, one.reader, vector.boosting, one.boosts, self.masking.rng, larger)
    hits = one.hits(nearest, field_ids, timestamp)
    if vector.segment_chain is not None:
        hits = apply_chain(hits, vector.segment_chain, turned=not larger)
        larger |= vector.segment_chain.writes_score
    return merge_hits([hits], len(hits.counts), vector.k, larger)


def _larger_is_better(vector: VectorQuery) -> bool:
    return Metric(vector.metric).larger_is_better


larger_is_better = staticmethod(_larger_is_better)


def search_mask(
    self: SegmentExecutor, reader: SegmentReader, filter_: Any, visibility: Any, field_id: int
) -> RowMask | None:
    """Return the rows that are visible, match the filter and have a vector. None means all."""
    return without_nulls(reader, field_id, row_masks.row_mask(reader, filter_, visibility, self.masking))


def init_grouped_search(self: GroupedSearch, *arguments: Any, **keywords: Any) -> None:
    """Take an awaitable `nearest`. The first release passed the number of rows for `mask`, and none to `nearest`."""
    names = ("reader", "vector", "grouping", "mask", "larger_is_better", "nearest")
    fields = dict(zip(names, arguments, strict=False)) | keywords
    fields.pop("compute", None)
    passing = fields.pop("passing", fields.get("mask"))
    if isinstance(passing, int):
        fields["mask"] = None
        fields["nearest"] = partial(_find_within_mask, fields["nearest"], passing)
    GroupedSearch.__init__(self, *[fields[name] for name in names])


async def _find_within_mask(nearest: Any, passing: int, queries: Any, k: int, mask: RowMask | None) -> BestRows:
    """Return the `k` nearest rows in `mask`, padded, from a search that takes no mask."""
    best = await nearest(queries, min(k, passing) if mask is None else passing)
    rows = best.rows if mask is None else np.where(mask.keep[best.rows], best.rows, -1)
    order = np.argsort(rows < 0, axis=1, kind="stable")[:, :k]
    padding = ((0, 0), (0, k - order.shape[1]))
    scores = np.pad(np.take_along_axis(best.scores, order, 1), padding)
    return BestRows(scores, np.pad(np.take_along_axis(rows, order, 1), padding, constant_values=-1))


async def run_grouped_search(self: GroupedSearch, read: ShardRead) -> Any:
    """Return the best groups of each query."""

    def find_nearest(*arguments: Any) -> Any:
        return (yield 0.0, partial(self.nearest, *arguments))

    steps = replace(self, nearest=find_nearest).steps(read.output_field_ids, read.at_timestamp)
    result = None
    while True:
        try:
            _, call = steps.send(result)
        except StopIteration as end:
            return end.value
        result = call()
        if isawaitable(result):
            result = await result


async def first_matching_rows(
    compute: Compute, reader: SegmentReader, filter_: Any, limit: int, visibility: Any, masking: Any
) -> Any:
    """Run the steps of `scan_in_key_order`."""
    steps, result = scan_in_key_order(reader, filter_, limit, visibility, masking), None
    while True:
        try:
            step = steps.send(result)
        except StopIteration as end:
            return end.value
        result = await run_or_offload(compute, *step)


def count_terms_inline(
    readers: Sequence[SegmentReader], asked: TermStatisticsRequest, masks: Sequence[RowMask | None]
) -> Sequence[TermStatistics] | None:
    """Return each segment's statistics over its masked rows, or None if that is too slow for the event loop."""
    steps = [plan_term_count(reader, asked, mask) for reader, mask in zip(readers, masks, strict=True)]
    return None if sum(cost_us for cost_us, _ in steps) > INLINE_US_MAX else [call() for _, call in steps]


async def count_segment_terms(
    compute: Compute, reader: SegmentReader, asked: TermStatisticsRequest, mask: RowMask | None
) -> Any:
    """Return one segment's statistics over its masked rows."""
    return await run_or_offload(compute, *plan_term_count(reader, asked, mask))


class Partials[P: (Hits, QueryResult)]:
    """Collects the results of a read's segments, and merges them whenever they have grown large."""

    def __init__(self, compute: Compute, read: ShardRead, merge: Callable[[Sequence[P]], P]) -> None:
        self._compute = compute
        self._read = read
        self._merge: Callable[[Sequence[P]], P] = merge
        self._parts: dict[int, P] = {}
        self._free_bytes = CHUNK_BYTES

    async def add(self, place: int, part: P, row_count: int) -> None:
        """Add the result of the segment at `place`. Raises RequestError if the merged answer is too large."""
        self._parts[place] = part
        if row_count <= SMALL_ROWS:
            return
        self._free_bytes -= part.nbytes
        if self._free_bytes < 0 and len(self._parts) > 1:
            parts, self._parts = self.parts, {}
            merged = await run_or_offload(self._compute, merging_us(parts), self._merge, parts)
            check_response_size(self._read, sum(column.nbytes for column in merged.fields.values()))
            self._parts[place] = merged
            self._free_bytes = max(CHUNK_BYTES, merged.nbytes)

    @property
    def parts(self) -> list[P]:
        """The results so far, in the order of their segments."""
        return [self._parts[place] for place in sorted(self._parts)]


def _mask_costs(readers: Sequence[SegmentReader], filter_: Any, cache: Any) -> list[tuple[Any, float]]:
    uncached = [] if filter_.root is None else [row_masks.uncached_mask(reader, filter_, cache) for reader in readers]
    return [(one, masks.COMPARISON_US * effort(filter_, one.source)) for one in uncached if one is not None]


def uncached_masks(readers: Sequence[SegmentReader], filter_: Any, cache: Any, us_max: float) -> list[Any]:
    """Return the uncached masks that cost more than `us_max` to compute."""
    return [one for one, cost_us in _mask_costs(readers, filter_, cache) if cost_us > us_max]


def masks_us(readers: Sequence[SegmentReader], filter_: Any, cache: Any) -> float:
    """Estimate the cost of computing all uncached masks."""
    return sum(cost_us for _, cost_us in _mask_costs(readers, filter_, cache))


def counted_rows(reader: SegmentReader, filter_: Any, visibility: Any, schema: Any, masking: Any) -> int:
    """Return the number of visible rows that match."""
    return len(row_masks.matching_rows(reader, filter_, visibility, schema, masking))


def count_segments(searched: int, ruled_out: int) -> None:
    """Record a read's searched and pruned segments in the metrics."""
    shard_reader.SEARCHED_SEGMENTS.inc(searched)
    shard_reader.PRUNED_SEGMENTS.inc(ruled_out)
