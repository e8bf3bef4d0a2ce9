"""Former parts of sparse search: the search of several segments' postings in one call, and growth by chunks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.runtime.offload import BYTE_US, HIT_US, INLINE_US_MAX
from elanus.index.columns.sparse import SparseVectors, query_terms
from elanus.index.contract import Floats, RowMask, SearchParams
from elanus.index.inverted_index.posting_search import InvertedIndex, SparseScoringParams
from elanus.index.inverted_index.sparse_interim import SparseHead, invert_column
from elanus.model.columns import Column
from elanus.model.reads import Hits, ShardRead, VectorQuery
from elanus.model.types import Metric
from elanus.search.merging.reduce import merge_hits
from elanus.segment.reader import SegmentReader

SEGMENT_US: Final = 40.0
"""Fixed cost per segment, excluding its posting lists and hits."""
TAIL_SHARE_MIN = 0.5


class HiddenRowStatistics(NamedTuple):
    """The number of the rows outside `keep`, their token count, and their document frequency for each dimension."""

    keep: np.ndarray
    row_count: int
    token_count: int
    holder_counts: np.ndarray


def extend_postings(
    head: SparseHead | None, vectors: SparseVectors, metric: Metric, params: Mapping[str, object]
) -> SparseHead:
    """Return postings of all these rows. Unlike a `GrowingHead`, any `head` may be extended, so none is reused."""
    return invert_column(vectors, metric, params)


class SegmentPostings(NamedTuple):
    """The postings of one segment, with the mask of eligible rows (None: all)."""

    reader: SegmentReader
    postings: InvertedIndex[Any]
    mask: RowMask | None


def postings_of(readers: Sequence[SegmentReader], vector: VectorQuery) -> list[InvertedIndex[Any]] | None:
    """Return each segment's postings index, or None if the fast path does not apply."""
    if len(vector.queries) != 1 or vector.queries.dtype != np.uint32 or not vector.is_plain:
        return None
    found: list[InvertedIndex[Any]] = []
    for reader in readers:
        index = None if reader.may_repeat_keys else reader.index(vector.field_id)
        if not isinstance(index, InvertedIndex) or index.metric != vector.metric:
            return None
        found.append(index)
    return found


def search_postings(segments: Sequence[SegmentPostings], read: ShardRead, params: SearchParams) -> Hits | None:
    """Return the top hits of all segments, with each key at most once.

    Return None if there is nothing to search or the search is too slow for the event loop. `params` are the index and
    range parameters.
    """
    vector = read.vector
    assert vector is not None
    terms, field_ids = query_terms(vector.queries[0]), read.output_field_ids
    segments = [one for one in segments if one.mask is None or one.mask.count]
    term_lists = [one.postings.lists(*terms) for one in segments]
    cost_us = sum(one.postings.lists_cost_us(lists, one.mask) for one, lists in zip(segments, term_lists, strict=True))
    row_bytes = sum(one.reader.value_bytes(field_id) for one in segments for field_id in field_ids)
    cost_us += len(segments) * (SEGMENT_US + HIT_US * vector.k) + BYTE_US * row_bytes * vector.k
    if not segments or cost_us > INLINE_US_MAX:
        return None
    scoring, parts = SparseScoringParams.of(params, segments[0].postings.metric), list[Hits]()
    for one, lists in zip(segments, term_lists, strict=True):
        scores, rows = one.postings.best(lists, vector.k, one.mask, scoring)
        if len(rows) == vector.k:
            scoring = scoring._replace(floor=max(scoring.floor, _below(scores)))
        parts.append(
            Hits(
                counts=np.array([len(rows)]),
                keys=Column(one.reader.keys).take(rows),
                scores=scores,
                fields={field_id: one.reader.column(field_id).take(rows) for field_id in field_ids},
                read_timestamp=read.at_timestamp,
                searched_row_count=one.reader.row_count,
            )
        )
    return merge_hits(parts, 1, vector.k, larger_is_better=True)


def _below(scores: Floats) -> float:
    """Return the float just below the worst score, because a row that ties with it may have a smaller key."""
    return float(np.nextafter(scores.min(), np.float32(-np.inf)))
