"""Parts of the segment executor that its plans (`elanus.search.plan`) have replaced."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import INLINE_US_MAX, run_or_offload
from elanus.expr import effort
from elanus.index.contract import RowMask
from elanus.model.reads import Hits, QueryResult, ShardRead, TermStatistics, TermStatisticsRequest
from elanus.nodes.streaming import delegator
from elanus.search import masks
from elanus.search.fulltext.bm25_stats import plan_term_count
from elanus.search.key_order_scan import scan_in_key_order
from elanus.search.merging.reduce import merging_us
from elanus.search.sizing import CHUNK_BYTES, SMALL_ROWS, check_response_size
from elanus.segment.reader import SegmentReader

P = TypeVar("P", Hits, QueryResult)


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


class Partials(Generic[P]):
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
    uncached = [] if filter_.root is None else [masks.uncached_mask(reader, filter_, cache) for reader in readers]
    return [(one, masks.COMPARISON_US * effort(filter_, one.source)) for one in uncached if one is not None]


def uncached_masks(readers: Sequence[SegmentReader], filter_: Any, cache: Any, us_max: float) -> list[Any]:
    """Return the uncached masks that cost more than `us_max` to compute."""
    return [one for one, cost_us in _mask_costs(readers, filter_, cache) if cost_us > us_max]


def masks_us(readers: Sequence[SegmentReader], filter_: Any, cache: Any) -> float:
    """Estimate the cost of computing all uncached masks."""
    return sum(cost_us for _, cost_us in _mask_costs(readers, filter_, cache))


def counted_rows(reader: SegmentReader, filter_: Any, visibility: Any, schema: Any, masking: Any) -> int:
    """Return the number of visible rows that match."""
    return len(masks.matching_rows(reader, filter_, visibility, schema, masking))


def count_segments(searched: int, ruled_out: int) -> None:
    """Record a read's searched and pruned segments in the metrics."""
    delegator.SEARCHED_SEGMENTS.inc(searched)
    delegator.PRUNED_SEGMENTS.inc(ruled_out)
