"""Sorts scored rows as `np.lexsort` does, but several times as fast.

NumPy sorts integers with SIMD instructions, whereas `lexsort` runs one merge sort for each key. So two keys are packed
into one int64. A *cost* is a score with the sign for which smaller is better. -0.0 equals 0.0, and NaN is last.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from elanus.index.contract import Floats, Rows

PACKED_COUNT_MIN: Final = 256
"""The fewest values for which packing saves more than it costs."""
_RANK_MAX: Final = np.int32(0x7FFFFFFF)


def order_rows(costs: Floats, rows: Rows) -> Rows:
    """Return the indexes that sort one query's distinct `rows` by cost, and then by row number."""
    if len(rows) < PACKED_COUNT_MIN:
        return np.lexsort((rows, costs))
    return np.argsort(_rank_costs(costs).astype(np.int64) << 32 | rows)


def order_hits(queries: Rows, costs: npt.NDArray[np.floating[Any]], ties: Rows) -> Rows:
    """Return the indexes that sort the hits of a batch by query number, then by cost, and then by `ties`.

    The three arrays have a value for each hit. Hits that are equal in all three keep their order.
    """
    if len(costs) < PACKED_COUNT_MIN or costs.dtype != np.float32:
        return np.lexsort((ties, costs, queries))
    packed = (queries.astype(np.int64, copy=False) << 32) + _rank_costs(costs)
    order = packed.argsort()
    packed = packed[order]
    is_tied = np.zeros(len(order), np.bool_)
    np.equal(packed[1:], packed[:-1], out=is_tied[1:])
    is_tied[:-1] |= is_tied[1:]
    places = np.flatnonzero(is_tied)
    tied = order[places]
    order[places] = tied[np.lexsort((tied, ties[tied], packed[places]))]
    return order


def _rank_costs(costs: Floats) -> npt.NDArray[np.int32]:
    """Return integers that have the same order and equality as the costs."""
    bits = (costs + np.float32(0)).view(np.int32)  # turns -0.0 into 0.0
    ranks: npt.NDArray[np.int32] = bits ^ (bits >> 31 & _RANK_MAX)  # A negative float's bits ascend with its magnitude.
    ranks[np.isnan(costs)] = _RANK_MAX  # regardless of sign
    return ranks
