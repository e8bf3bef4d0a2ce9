"""A bounded top-k heap for kernels. A larger score is better, and the lower row wins a tie."""

from __future__ import annotations

from elanus.base.array_types import Floats32, Ints32
from elanus.base.jit import part


@part
def _is_worse(score: float, row: int, other_score: float, other_row: int) -> bool:
    return score < other_score or (score == other_score and row > other_row)


@part
def _sink(scores: Floats32, rows: Ints32, count: int, score: float, row: int) -> None:
    """Replace the root of a heap of `count` entries, and sift down."""
    at = 0
    while True:
        child = 2 * at + 1
        if child >= count:
            break
        if child + 1 < count and _is_worse(scores[child + 1], rows[child + 1], scores[child], rows[child]):
            child += 1
        if not _is_worse(scores[child], rows[child], score, row):
            break
        scores[at], rows[at] = scores[child], rows[child]
        at = child
    scores[at], rows[at] = score, row


@part
def push(scores: Floats32, rows: Ints32, count: int, score: float, row: int) -> int:
    """Push a row onto a heap of `count` entries whose root is the worst, and return the new count.

    A full heap drops the worse of its root and the new row.
    """
    capacity = len(scores)
    if count < capacity:
        at = count
        while at > 0:
            parent = (at - 1) >> 1
            if not _is_worse(score, row, scores[parent], rows[parent]):
                break
            scores[at], rows[at] = scores[parent], rows[parent]
            at = parent
        scores[at], rows[at] = score, row
        return count + 1
    if not _is_worse(scores[0], rows[0], score, row):
        return count
    _sink(scores, rows, capacity, score, row)
    return count


@part
def order(scores: Floats32, rows: Ints32, count: int) -> None:
    """Sort a heap of `count` entries in place, best first."""
    for last in range(count - 1, 0, -1):
        score, row = scores[last], rows[last]
        scores[last], rows[last] = scores[0], rows[0]
        _sink(scores, rows, last, score, row)
