"""Recall: the parameters that ask for it, and the sums of measurements from which it is estimated."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from elanus.model.errors import BadParameterError

TARGET_RECALL: Final = "target_recall"
"""The name of the search parameter and of the collection property."""
ENABLE_RECALL_CALCULATION: Final = "enable_recall_calculation"
Z_95: Final = 1.96
ESTIMATE_SAMPLES: Final = 500
"""An estimate uses the newest periods that together have this many samples."""


def parse_target(value: object) -> float:
    """Return a target recall given as a number or as text. Raises BadParameterError unless it is in (0, 1]."""
    try:
        target = math.nan if isinstance(value, bool) else float(str(value))
    except ValueError:
        target = math.nan
    if not 0 < target <= 1:
        raise BadParameterError(f"invalid {TARGET_RECALL} value: {value}, expected: a number above 0 and at most 1")
    return target


class RecallSums(msgspec.Struct, frozen=True):
    """The number, sum and sum of squares of single queries' recalls, in the period that starts at `at_ms`."""

    at_ms: int
    count: int = 0
    total: float = 0.0
    squares: float = 0.0

    def __add__(self, other: RecallSums) -> RecallSums:
        at_ms = max(self.at_ms, other.at_ms)
        return RecallSums(at_ms, self.count + other.count, self.total + other.total, self.squares + other.squares)

    def interval(self) -> tuple[float, float]:
        """Return a 95% confidence interval for the mean recall.

        Most queries miss nothing and a few miss much, so a sample that lacks those few understates the variance. The
        normal interval is therefore widened to include that of the sample plus two queries that found everything and
        two that found nothing, as Agresti and Coull do for proportions.
        """
        (low, high), (padded_low, padded_high) = self._normal(), (self + RecallSums(0, 4, 2.0, 2.0))._normal()
        return max(0.0, min(low, padded_low)), min(1.0, max(high, padded_high))

    def _normal(self) -> tuple[float, float]:
        mean = self.total / self.count
        error = Z_95 * math.sqrt(max(0.0, self.squares / self.count - mean * mean) / max(self.count - 1, 1))
        return mean - error, mean + error


class IndexRecall(msgspec.Struct, frozen=True, kw_only=True):
    """One process's measurements of one index, oldest first."""

    collection_id: int
    index_id: int
    periods: tuple[RecallSums, ...]


class RecallPoint(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The mean recall of `samples` searches, and its 95% confidence interval from `low` to `high`."""

    at_ms: int
    samples: int
    recall: float
    low: float
    high: float

    @classmethod
    def of(cls, sums: RecallSums) -> RecallPoint:
        """Summarize at least one measurement."""
        low, high = sums.interval()
        return cls(at_ms=sums.at_ms, samples=sums.count, recall=sums.total / sums.count, low=low, high=high)


class RecallEstimate(RecallPoint, frozen=True, kw_only=True):
    """The current recall of an index, and its `history` by period. `target` is the collection's `target_recall`."""

    database: str
    collection: str
    collection_id: str
    field: str
    field_id: int
    index: str
    target: float | None = None
    history: tuple[RecallPoint, ...] = ()


class RecallReport(msgspec.Struct, frozen=True, kw_only=True):
    """An estimate for each index of which a search was sampled in the last day."""

    estimates: tuple[RecallEstimate, ...] = ()


def merged_periods(periods: Iterable[RecallSums]) -> list[RecallSums]:
    """Add up the measurements of several processes by period, oldest first."""
    merged: dict[int, RecallSums] = {}
    for one in periods:
        merged[one.at_ms] = merged.get(one.at_ms, RecallSums(0)) + one
    return [merged[at_ms] for at_ms in sorted(merged)]


def current(periods: Sequence[RecallSums]) -> RecallPoint:
    """Return the estimate from the newest of these periods, of which there is at least one."""
    sums = RecallSums(0)
    for one in reversed(periods):
        sums += one
        if sums.count >= ESTIMATE_SAMPLES:
            break
    return RecallPoint.of(sums)
