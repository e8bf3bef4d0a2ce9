"""Collects the exact top k of some queries from the blocks of a pass, which several threads offer in any order.

A matrix product rules out most pairs, as in `brute_force`. The others are scored while their block is at hand, so that
no row is read again. A *cost* is a squared distance, or a negated inner product.
"""

from __future__ import annotations

import numpy as np

from elanus.base.runtime.thread_pools import thread_lock
from elanus.index.contract import BestRows, Floats, Rows
from elanus.index.scan.brute_force import UNIT_ROUNDOFF, empty_best_rows
from elanus.index.scan.faiss_kernels import score_pairs
from elanus.index.scan.ordering import order_hits
from elanus.model.types import Metric


class NearestRows:
    """The top `k` of `queries` (q, dim) by L2 or IP. Which of several tied rows stay depends on the order of blocks."""

    def __init__(self, queries: Floats, k: int, metric: Metric) -> None:
        self._queries = np.ascontiguousarray(queries, np.float32)
        self._k = k
        self._metric = metric
        self._is_distance = metric is Metric.L2
        self._transposed = np.ascontiguousarray(self._queries.T * np.float32(2 if self._is_distance else 1))
        self._squares = np.einsum("ij,ij->i", queries, queries, dtype=np.float64)
        self._bounds = np.full(len(queries), np.inf, np.float32)
        """Each query's k-th least cost so far."""
        self._found: list[tuple[Rows, Rows, Floats]] = []
        """Arrays of (the query's position, the row, the cost)."""
        self._new_count = 0
        self._lock = thread_lock()

    def offer(self, rows: Rows, block: Floats, squares: Floats) -> None:
        """Consider the vectors `block` (m, dim) of these `rows`. `squares` (m,) are their squared norms."""
        if not len(rows):
            return
        places, positions = self._find_near_pairs(block, squares)
        if not len(places):
            return
        costs = score_pairs(self._queries, positions, block, places, self._is_distance)
        if not self._is_distance:
            np.negative(costs, out=costs)
        with self._lock:
            is_better = costs < self._bounds[positions]
            self._found.append((positions[is_better], rows[places[is_better]], costs[is_better]))
            self._new_count += int(np.count_nonzero(is_better))
            if self._new_count >= self._k * len(self._queries):
                self._keep_best()

    def finish(self) -> BestRows:
        """Return each query's top k, once all blocks have been offered."""
        best = empty_best_rows(len(self._queries), self._k, self._metric)
        if self._found:
            ranks = self._keep_best()
            positions, rows, costs = self._found[0]
            best.rows[positions, ranks] = rows
            best.scores[positions, ranks] = costs if self._is_distance else -costs
        return best

    def _find_near_pairs(self, block: Floats, squares: Floats) -> tuple[Rows, Rows]:
        """Return the (place in the block, query's position) of the pairs that may be among the best."""
        keys = block @ self._transposed  # Larger is better.
        least = -self._bounds.astype(np.float64)
        largest_square = float(squares.max())
        scale = np.sqrt(self._squares * largest_square)
        if self._is_distance:
            keys -= squares[:, None]
            least += self._squares
            scale = 2 * scale + largest_square + self._squares
        tolerance = 2 * (block.shape[1] + 4) * UNIT_ROUNDOFF * scale
        is_near = keys >= (least - tolerance).astype(np.float32)
        if np.count_nonzero(is_near) > 2 * self._k * len(least):  # The block's own k-th best is a better bound.
            least = np.fmax(least, np.partition(np.ascontiguousarray(keys.T), -self._k)[:, -self._k])
            is_near = keys >= (least - tolerance).astype(np.float32)
        return np.divmod(np.flatnonzero(is_near), len(least))

    def _keep_best(self) -> Rows:
        """Drop all but each query's k best rows, and return their ranks."""
        positions, rows, costs = map(np.concatenate, zip(*self._found, strict=True))
        order = order_hits(positions, costs, rows)
        counts = np.bincount(positions, minlength=len(self._queries))
        ranks = np.arange(len(order)) - np.repeat(np.cumsum(counts) - counts, counts)
        order, ranks = order[ranks < self._k], ranks[ranks < self._k]
        self._found = [(positions[order], rows[order], costs[order])]
        self._new_count = 0
        last = order[ranks == self._k - 1]
        self._bounds[positions[last]] = costs[last]
        return ranks
