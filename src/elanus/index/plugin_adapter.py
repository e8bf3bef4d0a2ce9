"""Wraps a plug-in's index, in a server and in the conformance suite alike.

The plug-in gets writable, C-contiguous arrays that the caller does not use again. Its results are checked for shape,
row range and mask, and every error names the plug-in.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from elanus.base.errors import ElanusError
from elanus.index.contract import BestRows, ExactIndex, RowMask, SearchParams, VectorIndex
from elanus.index.errors import IndexPluginError
from elanus.index.plans import PlanningIndex


def own_array(values: Any) -> Any:
    """Return a NumPy array as writable, aligned and C-contiguous, copying it if needed. Other values pass unchanged.

    Some native bindings refuse read-only arrays even though they only read them.
    """
    if isinstance(values, np.ndarray):
        return np.require(values, requirements=("C_CONTIGUOUS", "ALIGNED", "WRITEABLE"))
    return values


def load_plugin_index(name: str, load: Callable[[], VectorIndex]) -> VectorIndex:
    """Call a plug-in's `load` or `open_blocks`, and adapt the index. Raises IndexPluginError."""
    with _naming_plugin(name, "load"):
        index = load()
        if isinstance(index, PlanningIndex):  # One of the built-in classes.
            return index
        if isinstance(index, ExactIndex):
            return _ExactPluginIndex(name, index)
        return _PluginIndex(name, index)


class _PluginIndex:
    """Wraps a plug-in's index, checks its results, and names it in errors. Other attributes are passed through."""

    def __init__(self, name: str, index: VectorIndex) -> None:
        self._name = name
        self._index = index
        self.index_type = index.index_type
        self.metric = index.metric
        self.scores_exactly = index.scores_exactly
        self.row_count = index.row_count
        self.dimension = index.dimension

    def __getattr__(self, name: str) -> Any:
        return getattr(self._index, name)

    @property
    def size_bytes(self) -> int:
        return self._index.size_bytes

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        with _naming_plugin(self._name, "search"):
            copied_queries = queries.copy() if isinstance(queries, np.ndarray) else queries
            scores, rows = self._index.search(copied_queries, k, mask, params)
            best = BestRows(own_array(np.asarray(scores, np.float32)), own_array(np.asarray(rows, np.int64)))
            self._check(best, (len(queries), k), mask)
        return best

    def _check(self, best: BestRows, shape: tuple[int, int], mask: RowMask | None) -> None:
        if not best.scores.shape == best.rows.shape == shape:
            raise ValueError(f"scores {best.scores.shape} and rows {best.rows.shape} must have the shape {shape}")
        rows = best.rows[best.rows != -1]
        if ((rows < 0) | (rows >= self.row_count)).any():
            raise ValueError(f"a row is not among the {self.row_count} of the index")
        if mask is not None and not mask.contains(rows).all():
            raise ValueError("a row does not pass the mask")

    def candidates(self, k: int, params: SearchParams) -> int:
        with _naming_plugin(self._name, "candidates"):
            return int(self._index.candidates(k, params))

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        with _naming_plugin(self._name, "params_for"):
            return dict(self._index.params_for(k, rank, params))

    def cost_us(self, k: int, params: SearchParams) -> float:
        with _naming_plugin(self._name, "cost_us"):
            return float(self._index.cost_us(k, params))


class _ExactPluginIndex(_PluginIndex, ExactIndex):
    def queries_cost_us(self, queries: np.ndarray, mask: RowMask | None) -> float:
        assert isinstance(self._index, ExactIndex)
        with _naming_plugin(self._name, "queries_cost_us"):
            return float(self._index.queries_cost_us(queries, mask))


@contextmanager
def _naming_plugin(name: str, method: str) -> Iterator[None]:
    try:
        yield
    except ElanusError, MemoryError:  # A cache miss, damage or a lack of memory is not the plug-in's fault.
        raise
    except Exception as error:
        raise IndexPluginError(f"index type {name}, {method}: {type(error).__name__}: {error}") from error
