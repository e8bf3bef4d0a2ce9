"""Maximal marginal relevance (Carbonell and Goldstein 1998): picks hits that are relevant and unlike one another.

Each step picks the candidate with the largest `weight * relevance - (1 - weight) * redundancy`, which becomes its
score. Redundancy is the largest cosine similarity to an earlier pick, and at least 0, so the scores never rise.
A page beyond the first pool of candidates continues with the next pool, and its scores are capped likewise.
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
DIMENSION_US: Final = 0.0003
"""Per candidate and step."""


def diversify(hits: Hits, ranker: MmrRanker, *, is_cosine: bool) -> Hits:
    """Pick from each query's best candidates. `hits` are sorted best first, with larger scores better.

    Cosine similarities serve as the relevance. Other scores are scaled so that the candidates' range is [0, 1].
    """
    vectors = np.asarray(hits.fields[ranker.input_field_id].values)
    pool_size = ranker.pool_size or ranker.candidates
    rows, scores = [], []
    for start, count in zip((np.cumsum(hits.counts) - hits.counts).tolist(), hits.counts.tolist(), strict=True):
        stop = start + min(count, ranker.candidates)
        relevance = hits.scores[start:stop] if is_cosine else _scale_to_unit_range(hits.scores[start:stop], pool_size)
        picks, margins = _pick(relevance, normalize(as_float32(vectors[start:stop])), ranker, pool_size)
        rows.append(start + picks)
        scores.append(margins)
    picked = take_hits(hits, queries_of([hits], len(hits.counts)), np.concatenate(rows))
    return msgspec.structs.replace(picked, scores=np.concatenate(scores))


def diversifying_us(hits: Hits, ranker: MmrRanker) -> float:
    """Estimate the time that `diversify` takes."""
    dimension = int(np.asarray(hits.fields[ranker.input_field_id].values).shape[1])
    return len(hits.counts) * ranker.count * (STEP_US + DIMENSION_US * dimension * ranker.candidates)


def _scale_to_unit_range(scores: Scores, pool_size: int) -> Scores:
    finite = np.nan_to_num(scores).astype(np.float64)
    pool = finite[:pool_size]
    if not len(pool) or pool[0] == pool[-1]:
        return np.ones(len(finite), np.float32)
    return np.asarray((finite - pool[-1]) / (pool[0] - pool[-1]), np.float32)


def _pick(relevance: Scores, vectors: Floats32, ranker: MmrRanker, pool_size: int) -> tuple[Rows, Scores]:
    """Return the positions and scores of the picks. `vectors` have unit length. Ties go to the earlier candidate."""
    count = min(ranker.count, len(relevance))
    picks, margins = np.empty(count, np.int64), np.empty(count, np.float32)
    gains, redundancy = np.float32(ranker.weight) * relevance, np.zeros(len(relevance), np.float32)
    for step in range(count):
        marginal = gains - np.float32(1 - ranker.weight) * redundancy
        pool_end = (step // pool_size + 1) * pool_size
        picks[step] = pick = marginal[:pool_end].argmax()
        margins[step], gains[pick] = marginal[pick], -np.inf
        np.maximum(redundancy, vectors @ vectors[pick], out=redundancy)
    return picks, np.minimum.accumulate(margins)
