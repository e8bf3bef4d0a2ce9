"""A bounded top-k heap of float32 scores and int64 rows. A larger score is better, and the lower row wins a tie."""

from __future__ import annotations

from elanus.base.native.language import float32s, inline, int64s


@inline
def _is_worse(score: float, row: int, other_score: float, other_row: int) -> bool:
    return score < other_score or (score == other_score and row > other_row)


def _sink(scores_at: int, rows_at: int, count: int, score: float, row: int) -> None:
    """Replace the root of a heap of `count` entries, and sift down."""
    scores, rows = float32s(scores_at), int64s(rows_at)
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


def push(scores_at: int, rows_at: int, count: int, capacity: int, score: float, row: int) -> int:
    """Push a row onto a heap of `count` entries whose root is the worst, and return the new count.

    A full heap drops the worse of its root and the new row.
    """
    scores, rows = float32s(scores_at), int64s(rows_at)
    if count == capacity:
        if count and _is_worse(scores[0], rows[0], score, row):
            _sink(scores_at, rows_at, count, score, row)
        return count
    at = count
    while at > 0:
        parent = (at - 1) >> 1
        if not _is_worse(score, row, scores[parent], rows[parent]):
            break
        scores[at], rows[at] = scores[parent], rows[parent]
        at = parent
    scores[at], rows[at] = score, row
    return count + 1


def order(scores_at: int, rows_at: int, count: int) -> None:
    """Sort a heap of `count` entries in place, best first."""
    scores, rows = float32s(scores_at), int64s(rows_at)
    for last in range(count - 1, 0, -1):
        score, row = scores[last], rows[last]
        scores[last], rows[last] = scores[0], rows[0]
        _sink(scores_at, rows_at, last, score, row)
