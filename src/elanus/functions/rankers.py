"""Rerankers, which compute the final scores of the hits of one or several searches.

A ranker defines each search's contribution for each of its hits, and how a row's contributions are merged. A decay
then scales them by a field. Scores are float32 throughout and contributions are added in search order, as in Milvus,
so that equal inputs give bit-identical results.

RRF is reciprocal rank fusion (Cormack, Clarke, Buettcher 2009).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, Protocol

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.functions.scores import Scores, are_mixed, as_similarity, is_similarity, normalised
from elanus.model.reads import JsonPath
from elanus.model.types import Metric

RRF_K_DEFAULT: Final = 60.0
SCORE_MIN: Final = np.finfo(np.float32).min
SUM: Final = "sum"
MAX: Final = "max"
AVERAGE: Final = "avg"
MIN_MAX: Final = "min_max"
"""A value of `norm_score`. Milvus and earlier releases refuse it, whereas they would ignore a new parameter."""


class Ranker(Protocol):
    """The interface that rank fusion needs from a reranker."""

    @property
    def merge(self) -> str:
        """How the contributions of several searches for one row are merged: sum, max or avg."""
        ...

    def descends(self, metrics: Sequence[Metric]) -> bool:
        """Return whether a larger fused score is better, given the metrics of the searches."""
        ...

    def contributions(
        self, search: int, ranks: npt.NDArray[np.int64], scores: Scores, metrics: Sequence[Metric]
    ) -> Scores:
        """Return the contributions of search number `search`, whose hits have these 1-based `ranks` and `scores`."""
        ...


class ReciprocalRank(msgspec.Struct, frozen=True):
    """RRF: the sum of 1 / (k + rank) over the searches that found the row, optionally weighted per search."""

    k: float = RRF_K_DEFAULT
    merge: str = SUM
    input_field_id: int = 0
    weights: tuple[float, ...] = ()

    def descends(self, metrics: Sequence[Metric]) -> bool:
        return True

    def contributions(
        self, search: int, ranks: npt.NDArray[np.int64], scores: Scores, metrics: Sequence[Metric]
    ) -> Scores:
        weight = np.float32(self.weights[search] if self.weights else 1)
        fused: Scores = weight / (np.float32(self.k) + ranks.astype(np.float32))
        return fused


class WeightedRanker(msgspec.Struct, frozen=True):
    """The weighted sum of the scores. They are normalized on request, or if their directions differ."""

    weights: tuple[float, ...]
    normalises: bool = False
    merge: str = SUM
    input_field_id: int = 0

    def descends(self, metrics: Sequence[Metric]) -> bool:
        return self.normalises or are_mixed(metrics) or all(is_similarity(metric) for metric in metrics)

    def contributions(
        self, search: int, ranks: npt.NDArray[np.int64], scores: Scores, metrics: Sequence[Metric]
    ) -> Scores:
        metric = metrics[search]
        if self.normalises:
            scores = normalised(scores, metric)
        elif are_mixed(metrics):
            scores = as_similarity(scores, metric)
        weighted: Scores = np.float32(self.weights[search]) * scores
        return weighted


class MinMaxRanker(msgspec.Struct, frozen=True):
    """Applies `fusion` to the scores as `search.ranking.min_max` scales them.

    This is not a `Ranker`, because a hit's contribution depends on the other hits. `limits` are those of the searches
    of a hybrid search, once they are known.
    """

    fusion: WeightedRanker
    limits: tuple[int, ...] = (0,)
    input_field_id: int = 0


class Decay(msgspec.Struct, frozen=True, kw_only=True):
    """A ranker whose scores decay with the distance of a field's value from `origin`.

    The factor is 1 within `offset`, and `decay` at `scale` beyond it. `shape` is gauss, exp or linear; linear never
    falls below `decay`. A row without a number at `input_path` is infinitely distant. `candidates` is 0 by default.
    """

    shape: str
    origin: float
    scale: float
    offset: float = 0.0
    decay: float = 0.5
    normalises: bool = False
    merge: str = MAX
    input_field_id: int
    input_path: JsonPath = ()
    candidates: int = 0

    def descends(self, metrics: Sequence[Metric]) -> bool:
        return True

    def contributions(
        self, search: int, ranks: npt.NDArray[np.int64], scores: Scores, metrics: Sequence[Metric]
    ) -> Scores:
        return (normalised if self.normalises else as_similarity)(scores, metrics[search])

    def factors(self, values: npt.NDArray[np.float64]) -> npt.NDArray[np.float32]:
        """Return the factor for each value of the input field, from 0 to 1."""
        factors: npt.NDArray[np.float64]
        distances = np.maximum(0.0, np.abs(values - self.origin) - self.offset)
        match self.shape:
            case "gauss":
                factors = np.exp(distances * distances * (math.log(self.decay) / (self.scale * self.scale)))
            case "exp":
                factors = np.exp(distances * (math.log(self.decay) / self.scale))
            case _:
                factors = np.maximum(self.decay, 1 - distances * ((1 - self.decay) / self.scale))
        return factors.astype(np.float32)

    def scale_scores(self, scores: Scores, values: npt.NDArray[np.float64]) -> Scores:
        """Multiply the scores by their factors. A negative one is divided, so that it falls too, but stays finite."""
        factors = self.factors(values)
        with np.errstate(divide="ignore", over="ignore", invalid="ignore"):
            return np.where(scores < 0, np.maximum(scores / factors, SCORE_MIN), scores * factors)


class BestScoreRanker(msgspec.Struct, frozen=True):
    """The best of a row's scores, after converting distances so that larger is better."""

    merge: str = MAX

    def descends(self, metrics: Sequence[Metric]) -> bool:
        return True

    def contributions(
        self, search: int, ranks: npt.NDArray[np.int64], scores: Scores, metrics: Sequence[Metric]
    ) -> Scores:
        return as_similarity(scores, metrics[search])


class ModelRanker(msgspec.Struct, frozen=True, kw_only=True):
    """Reranking by a model that scores a text field against the query.

    This is not a `Ranker`, because the model call is slow and needs the rows first. `queries` has the text of each
    query of the search, and `params` selects the model. `candidates` is 0 by default.
    """

    queries: tuple[str, ...]
    params: dict[str, str]
    input_field_id: int
    candidates: int = 0


class MmrRanker(msgspec.Struct, frozen=True, kw_only=True):
    """Maximal marginal relevance: picks `count` of the best `candidates`, avoiding similar vectors of the input field.

    This is not a `Ranker`, because a row's score depends on the rows before it. `weight` is that of relevance, from 0
    to 1. `fusion` first combines the searches of a hybrid search. `count` and `candidates` are 0 until they are known.
    """

    weight: float
    candidates: int
    fusion: ReciprocalRank
    input_field_id: int
    count: int = 0
    pool_size: int = 0
    """Each run of this many candidates is used up before the next; 0 means all."""


type AnyRanker = ReciprocalRank | WeightedRanker | MinMaxRanker | Decay | ModelRanker | MmrRanker
