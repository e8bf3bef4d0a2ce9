"""The arithmetic of boosts, which change the scores of the rows that match their filters.

Random factors are a function of the seed and a row's field or key, computed with the splitmix64 finalizer (Steele, Lea,
Flood 2014).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from elanus.functions.scores import Scores
from elanus.model.channel import hash_keys
from elanus.model.columns import Column, Mask
from elanus.model.reads import BoostSet

_GOLDEN: Final = np.uint64(0x9E3779B97F4A7C15)
_FIRST: Final = np.uint64(0xBF58476D1CE4E5B9)
_SECOND: Final = np.uint64(0x94D049BB133111EB)

type Factors = npt.NDArray[np.float64]
"""The combined weight of each row's boosts; NaN for a row that matches none, and so keeps its score."""


def combine_boosts(boosting: BoostSet, matches: Sequence[Mask], read_field: Callable[[int], Column]) -> Factors:
    """Return the factors of some rows. `matches` has a mask for each boost, and `read_field(0)` returns their keys."""
    total = np.full(len(matches[0]), 0.0 if boosting.adds_boosts else 1.0)
    for boost, passes in zip(boosting.boosts, matches, strict=True):
        weights: Factors | float = boost.weight
        if boost.random_seed is not None:
            weights = boost.weight * _draw_fractions(boost.random_seed, read_field(boost.random_field_id))
        total = np.where(passes, total + weights if boosting.adds_boosts else total * weights, total)
    return np.where(np.logical_or.reduce(matches), total, np.nan)


def boost_scores(scores: Scores, factors: Factors, boosting: BoostSet) -> Scores:
    """Return the scores after their rows' boosts."""
    boosted = scores + factors if boosting.adds_to_score else scores * factors
    return np.where(np.isnan(factors), scores, boosted).astype(np.float32)


def _draw_fractions(seed: int, column: Column) -> Factors:
    """Return a pseudo-random number in [0, 1) for each integer or string."""
    values = column.values if isinstance(column.values, np.ndarray) else hash_keys(column.values)
    with np.errstate(over="ignore"):
        mixed: npt.NDArray[np.uint64] = values.astype(np.uint64) + np.uint64(seed) * _GOLDEN + _GOLDEN
        mixed = (mixed ^ (mixed >> np.uint64(30))) * _FIRST
        mixed = (mixed ^ (mixed >> np.uint64(27))) * _SECOND
        mixed ^= mixed >> np.uint64(31)
    return (mixed >> np.uint64(11)).astype(np.float64) * 2.0**-53
