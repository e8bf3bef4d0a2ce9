"""Recall as a function of search effort, measured on real queries, and the least effort that meets a target.

An effort is a multiple of each segment's calibrated parameters (`index.effort`), so one curve holds for segments of any
size and survives compactions. Each sampled query's recall is found for all efforts. One curve thus serves every target,
and needs no feedback loop that could oscillate. Only measured efforts are chosen: `nprobe` is a small integer, so
recall rises in steps that no interpolation follows.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import numpy as np

from elanus.base.lru import LruCache
from elanus.index.calibrate import RECALL
from elanus.model.recall import Z_95

STEPS: Final = 8
"""The efforts in one doubling."""
EFFORTS: Final = tuple(2 ** (step / STEPS) for step in range(-4 * STEPS, 6 * STEPS + 1))
"""From 1/16 to 64 times the calibrated parameters."""
SAMPLES_MAX: Final = 2000
"""The newest samples that a curve keeps."""
SAMPLES_MIN: Final = 30
"""With fewer samples, the calibration alone decides."""
MARGIN_MAX: Final = 2.0
"""The most by which the uncertainty of a small sample multiplies the effort."""
TARGETS_MAX: Final = 64
PRIOR_EXPONENT: Final = 0.75
"""Before any measurement: the effort grows with this power of the factor by which misses must become rarer."""
PRIOR_SAVING_EXPONENT: Final = 0.4
"""The power for targets below the calibration's. Recall falls fastest on Gaussian vectors, where it is about 0.45."""


def calibrated_effort(target: float) -> float:
    """Return the effort that the index's calibration suggests for a target below 1."""
    exponent = PRIOR_EXPONENT if target > RECALL else PRIOR_SAVING_EXPONENT
    return min(EFFORTS[-1], math.pow((1 - RECALL) / (1 - target), exponent))


async def trace(recall_at: Callable[[float], Awaitable[float]]) -> list[float]:
    """Return one query's recall at each of `EFFORTS`, searching at few of them.

    The effort doubles until nothing is missed, and is bisected wherever the recall changed.
    """
    recalls = [await recall_at(EFFORTS[0])]

    async def extend(position: int, recall: float) -> None:
        """Fill `recalls` up to `position`, which has this recall."""
        if position > len(recalls) and recall != recalls[-1]:
            middle = (len(recalls) - 1 + position) // 2
            await extend(middle, await recall_at(EFFORTS[middle]))
            await extend(position, recall)
        else:
            recalls.extend([recall] * (position + 1 - len(recalls)))

    for position in range(STEPS, len(EFFORTS), STEPS):
        await extend(position, 1.0 if recalls[-1] == 1 else await recall_at(EFFORTS[position]))
    return recalls


class RecallCurve:
    """The recalls of the newest sampled queries at each of `EFFORTS`."""

    def __init__(self) -> None:
        self.count = 0
        self._recalls = np.empty((SAMPLES_MAX, len(EFFORTS)), np.float32)
        self._means = self._lower_bounds = np.zeros(len(EFFORTS))
        self._chosen: LruCache[float, float] = LruCache(TARGETS_MAX)

    def effort(self, target: float) -> float:
        """Return the effort to search with. It is infinite if only an exact search meets the target."""
        return self._chosen.peek(target) or self._chosen.put(target, self._least_effort(target))

    def add(self, recalls: Sequence[float]) -> bool:
        """Add the result of `trace`, and return whether the effort for some target has changed."""
        self._recalls[self.count % SAMPLES_MAX] = recalls
        self.count += 1
        retained = self._recalls[: self.count]
        self._means = retained.mean(axis=0, dtype=np.float64)
        self._lower_bounds = self._means - Z_95 * retained.std(axis=0) / math.sqrt(len(retained))
        before = self._chosen.items()
        for target, _ in before:
            self._chosen.put(target, self._least_effort(target))
        return before != self._chosen.items()

    def _least_effort(self, target: float) -> float:
        """Return the effort at which the lower end of the recall's 95% confidence interval reaches the target."""
        if self.count < SAMPLES_MIN:
            return calibrated_effort(target)
        return min(_reaching(self._lower_bounds, target), MARGIN_MAX * _reaching(self._means, target))


def _reaching(recalls: np.ndarray, target: float) -> float:
    """Return the least effort from which the recalls stay at the target."""
    short = np.flatnonzero(recalls < target)
    return (*EFFORTS, math.inf)[int(short[-1]) + 1 if len(short) else 0]
