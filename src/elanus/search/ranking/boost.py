"""Boosts: rescore a segment's hits by filters, weights and random factors.

A boost only reorders the candidates that the segment search found; it fetches no others. Rows that match no boost's
filter keep their score. Random factors are a function of the seed and a field's value (or the row's offset in the
segment), computed with the splitmix64 finalizer (Steele, Lea, Flood 2014).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from elanus.base.runtime.interfaces import Random
from elanus.expr import Filter, evaluate
from elanus.index.contract import Floats
from elanus.model.columns import Rows
from elanus.model.reads import Boost, BoostSet
from elanus.segment.reader import SegmentReader

_GOLDEN: Final = np.uint64(0x9E3779B97F4A7C15)
_FIRST: Final = np.uint64(0xBF58476D1CE4E5B9)
_SECOND: Final = np.uint64(0x94D049BB133111EB)


def boost_scores(
    scores: Floats, rows: Rows, reader: SegmentReader, boosting: BoostSet, filters: Sequence[Filter], rng: Random
) -> Floats:
    """Return the `scores` of a segment's `rows` after the boosts. `filters` has each boost's parsed filter."""
    distinct, inverse = np.unique(rows, return_inverse=True)
    total = np.zeros(len(distinct), np.float64) if boosting.adds_boosts else np.ones(len(distinct), np.float64)
    touched = np.zeros(len(distinct), np.bool_)
    for boost, filter_ in zip(boosting.boosts, filters, strict=True):
        passes = evaluate(filter_, reader, distinct, rng) if filter_.root is not None else np.ones_like(touched)
        factors = boost.weight * _fractions(boost, reader, distinct)
        combined = total + factors if boosting.adds_boosts else total * factors
        total = np.where(passes, combined, total)
        touched |= passes
    original = scores.astype(np.float64)
    factor = total[inverse]
    changed = original + factor if boosting.adds_to_score else original * factor
    return np.where(touched[inverse], changed, original).astype(np.float32)


def _fractions(boost: Boost, reader: SegmentReader, rows: Rows) -> npt.NDArray[np.float64]:
    """Return a pseudo-random number in [0, 1) for each row, to boost its score by; all 1 if `boost` has no seed."""
    if boost.random_seed is None:
        return np.ones(len(rows))
    values = rows
    if boost.random_field_id:
        values = np.asarray(reader.column(boost.random_field_id).take(rows).values, np.int64)
    with np.errstate(over="ignore"):
        mixed: npt.NDArray[np.uint64] = values.astype(np.uint64) + np.uint64(boost.random_seed) * _GOLDEN + _GOLDEN
        mixed = (mixed ^ (mixed >> np.uint64(30))) * _FIRST
        mixed = (mixed ^ (mixed >> np.uint64(27))) * _SECOND
        mixed ^= mixed >> np.uint64(31)
    return (mixed >> np.uint64(11)).astype(np.float64) * 2.0**-53
