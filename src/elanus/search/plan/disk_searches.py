"""The plan of a search whose vectors are on disk or in a bucket: it rescores after the merge of all segments."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from elanus.base.cache_miss import map_gathering_misses
from elanus.base.runtime.offload import LoopBudget
from elanus.base.telemetry.profile import stage
from elanus.index.contract import BestRows
from elanus.index.effort import EFFORT, scaled_params
from elanus.index.inverted_file.ivf import IvfIndex
from elanus.index.planner import EXACT, VectorSearch, plan_estimates
from elanus.index.rescoring import READ_ROW_US, CodedVectors, rescore
from elanus.index.vectors import Vectors
from elanus.model.reads import Hits, VectorQuery
from elanus.search.plan.drivers import Steps
from elanus.search.plan.filtering import SEGMENT_US
from elanus.search.plan.searches import SearchTarget, SegmentSearchPlan
from elanus.search.profiling import note_vector_search
from elanus.segment.cache.file_cache import CachedFile
from elanus.segment.reader import SegmentReader
from elanus.segment.sealed import SealedSegment

HITS_MAX: Final = 1 << 18
"""Beyond this many hits from all segments together, their candidates would take too much memory."""


def rescores_late(vector: VectorQuery, segment_count: int) -> bool:
    """Return whether `DiskSearchPlan` applies."""
    is_top_k = vector.is_plain and vector.radius is None and not vector.params.get(EXACT)
    return is_top_k and vector.k * len(vector.queries) * segment_count <= HITS_MAX


def has_cold_lists(readers: Sequence[SegmentReader], field_id: int) -> bool:
    """Return whether there are several segments, and the first has a partly cached IVF index on the field."""
    if len(readers) < 2 or not isinstance(segment := readers[0], SealedSegment):
        return False
    file = segment.indexes.get(field_id)
    return isinstance(file, CachedFile) and isinstance(file.value, IvfIndex) and file.absent_bytes > 0


class DiskSearchPlan(SegmentSearchPlan, kw_only=True):
    """Searches the segments that have a quantized IVF index by their codes alone, and the others as usual."""

    _candidates: dict[int, tuple[SearchTarget, Vectors, BestRows]] = {}

    def _fetches_late(self) -> bool:
        return True

    def _search_target(self, position: int, target: SearchTarget, budget: LoopBudget) -> Steps[None] | None:
        if (codes := _codes_of(target)) is None:
            return super()._search_target(position, target, budget)
        return self._estimate(position, target, codes)

    def _estimate(self, position: int, target: SearchTarget, codes: CodedVectors) -> Steps[None]:
        vector = self.vector
        params = scaled_params(codes.index, vector.k, self.params) if EFFORT in self.params else self.params
        request = VectorSearch(vector.queries, vector.k, target.metric, params)
        with stage("vector_search", k=vector.k) as span:
            if span is not None:
                note_vector_search(span, self.readers[position], vector)
            kernel = plan_estimates(codes, request, target.mask)
            estimates = yield SEGMENT_US + kernel.cost_us, partial(kernel.run, request)
        self._candidates[position] = target, codes.stored, estimates

    def merge(self) -> Steps[None]:
        if positions := sorted(self._candidates):
            with stage("rescore", segments=len(positions)):
                count = sum(estimates.rows.size for *_, estimates in self._candidates.values())
                hits: Hits | None = yield READ_ROW_US * count, partial(self._rescore, positions)
            if hits is not None:
                self.parts[positions[0]] = hits
            else:
                for position in positions:
                    yield from self._search(position, self._candidates[position][0])
        yield from super().merge() or ()

    def _rescore(self, positions: list[int]) -> Hits | None:
        """Return these segments' merged hits, or None if repeated keys leave too few. Runs on any thread."""
        vector, readers = self.vector, [self.readers[position] for position in positions]
        targets, columns, estimates = zip(*map(self._candidates.__getitem__, positions), strict=True)
        found = rescore(columns, estimates, vector.queries, vector.k, targets[0].metric)
        parts = map_gathering_misses(lambda at: self._fetch_hits(readers[at], targets[at], found[at]), found)
        if not parts or (hits := self.combine(parts)).counts.min() < min(vector.k, sum(one.passing for one in targets)):
            return None
        return replace(hits, searched_row_count=sum(reader.row_count for reader in readers))


def _codes_of(target: SearchTarget) -> CodedVectors | None:
    """Return the target's quantized vectors, if it has them."""
    index, vectors = target.vector_index, target.vectors
    if not isinstance(index, IvfIndex) or index.scores_exactly or index.metric is not target.metric:
        return None
    if not isinstance(vectors, Vectors) or target.lists is not None or not target.passing:
        return None
    return CodedVectors(index, vectors)
