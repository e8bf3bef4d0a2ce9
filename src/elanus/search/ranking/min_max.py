"""Min-max normalization: scales each query's scores in one search from 1 for the best hit down to 0 for the worst.

Fusing by rank (RRF) gives half of the vote even to a search that has found nothing useful. Fusing scaled scores
preserves a hit's clear lead in one search.

A search that runs out of matches before the others, as BM25 does with rare words, is scaled down to the score 0
instead, if its scores are positive similarities: its last hit is still better than a row that it did not find.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from elanus.model.columns import Mask, Rows
from elanus.model.reads import Hits
from elanus.model.types import Metric
from elanus.search.grouping.reduce import group_begins
from elanus.search.merging.reduce import queries_of


def scale_min_max(parts: Sequence[Hits], metrics: Sequence[Metric], limits: Sequence[int]) -> list[Hits]:
    """Rescale the scores of each search in a hybrid search to [0, 1], so that each query's best hit has 1.

    `parts` has the hits of each search. `limits` has the number of hits that each asked for, or 0 if it is not known.
    """
    depths = [_count_results(part) for part in parts]
    deepest = np.max(depths, axis=0)
    return [
        _scale(part, metric, has_run_out=depth < np.minimum(limit, deepest))
        for part, metric, limit, depth in zip(parts, metrics, limits, depths, strict=True)
    ]


def _count_results(hits: Hits) -> Rows:
    """Return each query's number of hits or, in a grouped search, of groups."""
    if hits.groups is None or not len(hits.scores):
        return hits.counts
    return np.bincount(queries_of([hits], len(hits.counts))[group_begins(hits)], minlength=len(hits.counts))


def _scale(hits: Hits, metric: Metric, *, has_run_out: Mask) -> Hits:
    scores = np.nan_to_num(hits.scores if metric.larger_is_better else -hits.scores).astype(np.float64)
    counts = hits.counts[hits.counts > 0]
    starts = np.cumsum(counts) - counts
    best, worst = np.maximum.reduceat(scores, starts), np.minimum.reduceat(scores, starts)
    worst = np.where(has_run_out[hits.counts > 0], np.minimum(worst, 0), worst)
    spans = np.repeat(best - worst, counts)
    scaled = np.divide(scores - np.repeat(worst, counts), spans, out=np.ones(len(scores)), where=spans > 0)
    return msgspec.structs.replace(hits, scores=scaled.astype(np.float32))
