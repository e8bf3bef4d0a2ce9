"""Scoring: the nearest rows of one segment, among the rows that the read has selected.

A segment retains a `SegmentScorer` for each field, metric and set of parameters. The queries, k and the rows are its
arguments, so no filter, delete or expiry invalidates it. `index.planner` chooses between the index and a scan.
"""

from __future__ import annotations

from typing import Final

import msgspec

from elanus.index.columns.custom_metric import column_for_metric
from elanus.index.columns.vector_arrays import MultiVectors
from elanus.index.contract import RowMask, VectorIndex
from elanus.index.planner import Scorer
from elanus.index.plans import Estimator
from elanus.index.post_filter import as_planning
from elanus.model.columns import Mask
from elanus.model.reads import VectorQuery
from elanus.model.types import Metric
from elanus.segment.reader import SegmentReader

SCORERS_MAX: Final = 16
"""The most `SegmentScorer` objects (prepared searches) that are cached for one vector field of a segment.

Each set of search parameters needs its own, and a range search's radius may never be used again.
"""
NON_NULL_MASKS_MAX: Final = 2
"""The most row masks for which a scorer caches the subset with non-null vectors."""
_SCORERS: Final = "scorers"


class SegmentScorer(msgspec.Struct, frozen=True):
    """The prepared, reusable state for searching one vector field of a segment.

    It is valid as long as the segment has `row_count` rows and the index `vector_index`. That index is used only if it
    has the search's metric. `non_null` marks the rows that have a vector (None: all). `codes` estimates scores from
    quantized vectors, and is None if the index cannot.

    `lists` is set if each row holds an array of vectors that are searched individually. The masks and results of
    `planner` then number those vectors instead of rows.
    """

    vector_index: VectorIndex | None
    row_count: int
    planner: Scorer
    non_null: Mask | None = None
    lists: MultiVectors | None = None
    codes: Estimator | None = None
    _non_null_masks: dict[RowMask | None, RowMask] = {}
    """Recently used row masks, each mapped to the same mask without the rows whose vector is null.

    Search plans are cached by the identity of their mask, so returning the same object lets them be reused.
    """

    def is_current(self, index: VectorIndex | None, row_count: int) -> bool:
        """Return whether the scorer was built for this index and this many rows."""
        return self.vector_index is index and self.row_count == row_count

    def without_nulls(self, mask: RowMask | None) -> RowMask | None:
        """Return the rows in `mask` (None: all) that have a vector."""
        if self.non_null is None:
            return mask
        masks = self._non_null_masks
        if mask not in masks:
            if len(masks) >= NON_NULL_MASKS_MAX:
                masks.clear()
            masks[mask] = RowMask.of(self.non_null) if mask is None else mask.intersect(self.non_null)
        return masks[mask]


def find_scorer(reader: SegmentReader, vector: VectorQuery, metric: Metric, key: str) -> SegmentScorer | None:
    """Return the prepared state for searching a segment's vector field, or None if all its vectors are null.

    The result is cached under `key`. It uses the segment's temporary graph index if there is one and the search allows
    it, and otherwise the field's usual index.
    """
    index = reader.graph_index(vector.field_id, metric) if vector.may_walk else None
    if index is None:
        index = reader.index(vector.field_id)
    scorers: dict[str, SegmentScorer] = reader.prepared.get((_SCORERS, vector.field_id)) or {}
    scorer = scorers.get(key)
    if scorer is not None and scorer.is_current(index, reader.row_count):
        return scorer
    unread = as_planning(index).unread_vectors
    if unread is not None and index is not None and index.metric is metric:
        # A null is in no posting list, and there is nothing to prepare. BM25's parameters change with each write.
        return SegmentScorer(index, reader.row_count, Scorer(index, unread))
    scorer = build_scorer(reader, index, vector, metric)
    # The estimator of a provisional planner is not replaced with it.
    if scorer is not None and not (scorer.codes is not None and scorer.planner.index_planner.is_provisional):
        current = {name: cached for name, cached in scorers.items() if cached.is_current(index, reader.row_count)}
        if len(current) >= SCORERS_MAX:
            current = {}
        reader.prepare((_SCORERS, vector.field_id), current | {key: scorer})
    return scorer


def build_scorer(
    reader: SegmentReader, index: VectorIndex | None, vector: VectorQuery, metric: Metric
) -> SegmentScorer | None:
    """Return a new scorer, or None if all vectors are null."""
    non_null = reader.column(vector.field_id).valid
    if non_null is not None and not non_null.any():
        return None  # The field may be virtual, and reading its vectors would fill it in.
    column = reader.vectors(vector.field_id)
    usable = index if index is not None and index.metric is metric else None
    if isinstance(column, MultiVectors) and not metric.compares_lists:
        return SegmentScorer(index, reader.row_count, Scorer(usable, column.elements), non_null, column)
    planner = Scorer(usable, column_for_metric(column, metric, vector.params))
    return SegmentScorer(index, reader.row_count, planner, non_null, None, planner.index_planner.estimator())
