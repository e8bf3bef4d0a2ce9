"""The interim index of a sparse column, the counterpart of `scan.interim` for dense vectors.

The first rows (the *head*) have postings, and the others (the *tail*) are scanned. Results are exact. A growing column
has a tail only while its head (`growing_head`) waits for a build, or for memory.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.chunked_numpy import join_buffers
from elanus.base.errors import check
from elanus.base.runtime.cancellation import until_cancelled
from elanus.index.columns.sparse import SparseVectors
from elanus.index.columns.whole_query_scan import ScoredVectors, scored_cost_us
from elanus.index.contract import BestRows, ExactIndex, Floats, ResolvedIndex, RowMask, Rows, SearchParams
from elanus.index.inverted_index.bm25 import Bm25Column
from elanus.index.inverted_index.posting_search import InvertedIndex, SparseScoringParams
from elanus.index.inverted_index.sparse_index import PostingsIndex, SparseInverted
from elanus.index.inverted_index.text_format import encode_term_vectors
from elanus.index.inverted_index.text_postings import TextPostings
from elanus.index.plans import ExhaustivePlanner, IndexPlanner, PlanningIndex
from elanus.index.scan.brute_force import best_of, empty_best_rows
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

SCAN_US_MIN: Final = 1000.0
"""The estimated time of one scan, in microseconds, at or above which a sparse column gets an interim index."""
TAIL_SCAN_SHARE: Final = 0.2
"""The fraction of `SCAN_US_MIN` that applies to a sparse column whose older rows are already indexed.

The newer rows are indexed once a scan of them is estimated to take `TAIL_SCAN_SHARE * SCAN_US_MIN` microseconds.
"""


class PostingChunks:
    """Inverted indexes (*chunks*) that cover a column's first rows. Chunk i has the rows `bounds[i]:bounds[i + 1]`."""

    def __init__(self, chunks: Sequence[InvertedIndex[Any]]) -> None:
        self.chunks = tuple(chunks)
        self.bounds = [0, *accumulate(chunk.row_count for chunk in chunks)]
        self.row_count = self.bounds[-1]
        self.metric = chunks[0].metric
        self.dimension = max(chunk.dimension for chunk in chunks)
        self.size_bytes = sum(chunk.size_bytes for chunk in chunks)


SparseHead = PostingsIndex | TextPostings | PostingChunks


def _as_chunks(head: SparseHead) -> PostingChunks:
    return head if isinstance(head, PostingChunks) else PostingChunks([head])


def invert_column(vectors: SparseVectors, metric: Metric, params: Mapping[str, object]) -> PostingsIndex | TextPostings:
    """Return immutable postings of the column `vectors`, in the form of an index file.

    BM25 gets compressed postings.
    """
    if metric is Metric.BM25:
        return TextPostings(join_buffers(encode_term_vectors(SparseInverted.name, vectors)))
    return build_postings(vectors, metric, params)


def build_postings(vectors: SparseVectors, metric: Metric, params: Mapping[str, object]) -> PostingsIndex:
    """Build uncompressed postings of the column `vectors` in memory. `params` holds the BM25 parameters, if any."""
    kind = SparseInverted()
    provided = {
        name: str(params[name]) for name in (parameter.name for parameter in kind.build_parameters) if name in params
    }
    resolved: ResolvedIndex = kind.resolve_for(metric, provided)
    return PostingsIndex(memoryview(b"".join(kind.build(resolved, vectors.values, 1))))


def is_worth_postings(vectors: SparseVectors, head: SparseHead | None, metric: Metric) -> bool:
    """Return whether scanning a column's unindexed rows is so slow that building postings for them pays.

    `head` has the postings of the column's first rows, or is None if there are none.
    """
    head_rows = 0 if head is None or head.metric is not metric else head.row_count
    tail_rows = len(vectors) - head_rows
    if tail_rows < 1:
        return False
    scan_us = vectors.cost_us(np.empty(1)) * tail_rows / len(vectors)
    return scan_us >= SCAN_US_MIN * (TAIL_SCAN_SHARE if head_rows else 1)


class SparsePart(NamedTuple):
    """A range of consecutive rows of a sparse vector column, beginning at row `start`.

    `postings` is the inverted index of these rows, or None if they have none and must be scanned.
    """

    start: int
    vectors: SparseVectors
    postings: InvertedIndex[Any] | None


type _MaskedParts = list[tuple[SparsePart, RowMask | None]]


def _slice_mask(mask: RowMask | None, part: SparsePart) -> RowMask | None:
    if mask is None:
        return None
    part_mask = RowMask.of(mask.keep[part.start : part.start + len(part.vectors)])
    return None if part_mask.count == part_mask.row_count else part_mask


class SparseInterim(ExactIndex, PlanningIndex):
    """The interim index of a sparse column: searches use inverted indexes for its older rows and scan the rest."""

    index_type = "INTERIM"

    def __init__(self, head: SparseHead, vectors: SparseVectors) -> None:
        check(head.row_count <= len(vectors), "the head has more rows than the column")
        self.head = head
        self._chunks = _as_chunks(head)
        self.vectors = vectors
        self.metric = head.metric
        self.row_count = len(vectors)
        self.dimension = head.dimension
        self.size_bytes = head.size_bytes
        self._last_split: tuple[RowMask | None, _MaskedParts] | None = None

    @cached_property
    def tail(self) -> SparseVectors:
        """The column's last rows, which have no postings yet."""
        return SparseVectors(self.vectors.values[self.head.row_count :])

    @cached_property
    def _parts(self) -> list[SparsePart]:
        spans = zip(self._chunks.chunks, pairwise(self._chunks.bounds), strict=True)
        values = self.vectors.values
        parts = [SparsePart(start, SparseVectors(values[start:stop]), chunk) for chunk, (start, stop) in spans]
        if len(self.tail):
            parts.append(SparsePart(self.head.row_count, self.tail, None))
        return parts

    def split(self, mask: RowMask | None) -> _MaskedParts:
        """Split the column into ranges of rows that are searched separately, and return each with its slice of `mask`.

        There is one range for each inverted index, and one for the unindexed last rows, if any. A slice is None if all
        rows of its range pass.

        The last result is cached, since a BM25 search needs it twice and the next search may use the same mask.
        """
        last = self._last_split
        if last is None or last[0] is not mask:
            last = self._last_split = mask, [(part, _slice_mask(mask, part)) for part in self._parts]
        return last[1]

    def planner(self, vectors: Vectors | ScoredVectors) -> IndexPlanner:
        return ExhaustivePlanner(self, vectors, prunes_by_radius=True)

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Search the postings, scan the last rows that have none yet, and merge the results."""
        parts = self.split(mask)
        scoring = SparseScoringParams.of(params, self.metric)
        if len(queries) == 1:
            return self._search_one(queries[0], k, parts, scoring)
        hits = [self._search_one(query, k, parts, scoring) for query in until_cancelled(queries)]
        hits.append(empty_best_rows(0, k, self.metric))
        return BestRows(*map(np.concatenate, zip(*hits, strict=True)))

    def _search_one(self, query: np.ndarray, k: int, parts: _MaskedParts, scoring: SparseScoringParams) -> BestRows:
        """Return one query's top k over all `parts`, which are consecutive ranges of a column's rows.

        Ties go to the lower row number. So once a part yields k hits, later parts need only return better scores.
        """
        all_scores = []
        all_rows = []
        for part, mask in parts:
            if part.postings is None:
                scores, rows = self._scan(part.vectors, query, mask, scoring)
            else:
                scores, rows = part.postings.best(part.postings.find_lists(query), k, mask, scoring)
            if len(rows) == k:
                scoring = scoring._replace(floor=min(scores.tolist()))
            all_scores.append(scores)
            all_rows.append(rows + part.start)
        return best_of(np.concatenate(all_scores), np.concatenate(all_rows), k, self.metric)

    def _scan(
        self, vectors: SparseVectors, query: np.ndarray, mask: RowMask | None, scoring: SparseScoringParams
    ) -> tuple[Floats, Rows]:
        """Scan `vectors` for one query, and return the scores and rows of all hits within the search's score range."""
        column = Bm25Column(vectors, scoring.saturation) if self.metric is Metric.BM25 else vectors
        rows, scores = column.scored(query, self.metric, None if mask is None else mask.rows)
        is_hit = scores <= scoring.ceiling
        if scoring.floor > -np.inf:
            is_hit &= scores > scoring.floor
        return scores[is_hit], rows[is_hit]

    def cost_us(self, k: int, params: SearchParams) -> float:
        """Estimate the microseconds of a typical query. `queries_cost_us` is more accurate."""
        return sum(chunk.cost_us(k, params) for chunk in self._chunks.chunks) + scored_cost_us(self.tail, np.empty(1))

    def queries_cost_us(self, queries: np.ndarray, mask: RowMask | None) -> float:
        """Estimate the microseconds to run all `queries`. `mask` is ignored, to keep the estimate itself cheap."""
        chunks_us = sum(chunk.queries_cost_us(queries, None) for chunk in self._chunks.chunks)
        return chunks_us + scored_cost_us(self.tail, queries)
