"""The base class of search and query plans: it selects rows by the filter, and bounds the memory of partial results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from elanus.base.process.memory_budget import NO_BUDGET, MemoryBudget
from elanus.expr import Filter
from elanus.model.read_limits import claim_memory
from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.model.schema import CollectionSchema
from elanus.search.masks import MaskContext
from elanus.search.merging.costs import MERGING_ADVICE, Cost, estimate_merging
from elanus.search.plan.drivers import ReadPlan, Steps
from elanus.search.selection import Selection
from elanus.search.sizing import CHUNK_BYTES, SMALL_ROWS, check_response_size
from elanus.segment.reader import Visibility


class FilteredPlan[P: (Hits, QueryResult)](ReadPlan[P], kw_only=True):
    """A read of the rows that are visible and match `filter`, which is bound against the segments' `schema`."""

    read: ShardRead
    schema: CollectionSchema
    filter: Filter
    visibility: Visibility
    masking: MaskContext
    memory: MemoryBudget = NO_BUDGET
    _free_bytes: int = CHUNK_BYTES

    def new_selection(self) -> Selection:
        """Return the object that finds each segment's visible rows that match this read's filter.

        Call it once per read. Each call counts as a use of the filter, and the results of repeated filters are cached.
        """
        filter_ = self.filter
        masking = self.masking
        is_repeated = None
        if filter_.cache_key and (filter_.keys is None or len(filter_.keys) > SMALL_ROWS):
            is_repeated = masking.cache.note_filter((self.read.vchannel, filter_.cache_key))
        return Selection(filter_, self.visibility, masking, is_repeated, self.read.with_deleted)

    def combine(self, parts: Sequence[P]) -> P:
        """Merge the results of some segments into one, which can later be merged with the rest. Runs on any thread."""
        raise NotImplementedError

    def take_parts(self) -> list[P]:
        """Remove and return the results so far, in the order of their segments."""
        parts, self.parts = self.parts, {}
        return [parts[position] for position in sorted(parts)]

    def run_charged[T](self, cost: Cost, call: Callable[[], T]) -> Steps[T]:
        """Run a step whose memory is charged to the budget. Raises as `claim_memory` does."""
        with claim_memory(self.memory, cost.size_bytes, MERGING_ADVICE):
            result: T = yield cost.time_us, call
        return result

    def bound_memory(self, position: int) -> Steps[None]:
        """Count the size of the result of the segment at `position`, and merge all results so far if they are large.

        Raises RequestError if the merged result exceeds the read's size limit.
        """
        self._free_bytes -= self.parts[position].nbytes
        if self._free_bytes < 0 and len(self.parts) > 1:
            parts = self.take_parts()
            merged = yield from self.run_charged(estimate_merging(parts, ()), partial(self.combine, parts))
            check_response_size(self.read, sum(column.nbytes for column in merged.fields.values()))
            self.parts[position] = merged
            self._free_bytes = max(CHUNK_BYTES, merged.nbytes)
