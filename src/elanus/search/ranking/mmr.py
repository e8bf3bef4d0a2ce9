"""Maximal marginal relevance (Carbonell and Goldstein 1998): picks hits that are relevant and unlike one another.

Each step picks the candidate with the largest `weight * relevance - (1 - weight) * redundancy`, which becomes its
score. Redundancy is the largest cosine similarity to an earlier pick, and at least 0, so the scores never rise.
Candidates become eligible in batches of `pool_size`. A page beyond the first batch continues with the next one, and its
scores are capped so that they do not rise either.
"""

from __future__ import annotations

from typing import Final

import msgspec
import numpy as np

from elanus.base.array_types import Floats32
from elanus.functions.rankers import MmrRanker
from elanus.functions.scores import Scores
from elanus.index.vectors import as_float32, normalize
from elanus.model.columns import Rows
from elanus.model.reads import Hits
from elanus.search.merging.reduce import queries_of, take_hits

STEP_US: Final = 10.0
"""The fixed cost of picking one hit, in microseconds."""
DIMENSION_US: Final = 0.0003
"""The cost per candidate and vector dimension of picking one hit, in microseconds."""


def diversify(hits: Hits, ranker: MmrRanker, *, is_cosine: bool) -> Hits:
    """Reorder each query's best hits by maximal marginal relevance, and return the picked ones with their new scores.

    `hits` must be sorted best first, with larger scores better. With `is_cosine`, the scores serve as the relevance.
    Other scores are first scaled so that the candidates' range is [0, 1].
    """
    column = hits.fields[ranker.input_field_id]
    vectors = np.asarray(column.values)
    if column.valid is not None:  # A null resembles nothing.
        vectors = np.where(column.valid[:, None], vectors, np.zeros_like(vectors))
    pool_size = ranker.pool_size or ranker.candidates
    rows = []
    scores = []
    for start, count in zip((np.cumsum(hits.counts) - hits.counts).tolist(), hits.counts.tolist(), strict=True):
        stop = start + min(count, ranker.candidates)
        relevance = hits.scores[start:stop] if is_cosine else _scale_to_unit_range(hits.scores[start:stop], pool_size)
        picks, margins = _pick(relevance, normalize(as_float32(vectors[start:stop])), ranker, pool_size)
        rows.append(start + picks)
        scores.append(margins)
    picked = take_hits(hits, queries_of([hits], len(hits.counts)), np.concatenate(rows))
    return msgspec.structs.replace(picked, scores=np.concatenate(scores))


def diversifying_us(hits: Hits, ranker: MmrRanker) -> float:
    """Estimate the cost of reranking the hits by maximal marginal relevance, in microseconds."""
    dimension = int(np.asarray(hits.fields[ranker.input_field_id].values).shape[1])
    return len(hits.counts) * ranker.count * (STEP_US + DIMENSION_US * dimension * ranker.candidates)


def _scale_to_unit_range(scores: Scores, pool_size: int) -> Scores:
    finite = np.nan_to_num(scores).astype(np.float64)
    first_batch = finite[:pool_size]
    if not len(first_batch) or first_batch[0] == first_batch[-1]:
        return np.ones(len(finite), np.float32)
    return np.asarray((finite - first_batch[-1]) / (first_batch[0] - first_batch[-1]), np.float32)


def _pick(relevance: Scores, vectors: Floats32, ranker: MmrRanker, pool_size: int) -> tuple[Rows, Scores]:
    """Select hits one at a time by maximal marginal relevance, and return their indexes and new scores.

    `vectors` must have unit length. Ties go to the earlier candidate.
    """
    count = min(ranker.count, len(relevance))
    picks = np.empty(count, np.int64)
    margins = np.empty(count, np.float32)
    gains = np.float32(ranker.weight) * relevance
    redundancy = np.zeros(len(relevance), np.float32)
    for step in range(count):
        marginal = gains - np.float32(1 - ranker.weight) * redundancy
        eligible_stop = (step // pool_size + 1) * pool_size
        picks[step] = pick = marginal[:eligible_stop].argmax()
        margins[step] = marginal[pick]
        gains[pick] = -np.inf
        np.maximum(redundancy, vectors @ vectors[pick], out=redundancy)
    return picks, np.minimum.accumulate(margins)
