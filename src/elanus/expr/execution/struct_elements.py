"""Element-level evaluation of struct arrays: sub-fields as columns with one row per element, reduced back to rows."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from elanus.expr.binding.bound_tree import MatchElements, Quantity
from elanus.expr.column_source import Scope
from elanus.expr.operators.arrays import ListView
from elanus.model.columns import Column, Mask


class ElementSource:
    """A `Source` whose rows are the struct array elements of a scope, and whose fields are the sub-fields.

    Row i of the scope owns elements offsets[i] to offsets[i + 1]; all sub-fields have the same offsets.
    """

    __slots__ = ("_scope", "_views", "offsets")

    def __init__(self, scope: Scope, part_id: int) -> None:
        self._scope = scope
        self._views: dict[int, ListView] = {}
        self.offsets = self._view(part_id).offsets

    @property
    def row_count(self) -> int:
        """Number of elements."""
        return int(self.offsets[-1])

    def column(self, field_id: int) -> Column:
        """Return one sub-field of all elements."""
        view = self._view(field_id)
        return Column(view.flat, view.non_null)

    def _view(self, field_id: int) -> ListView:
        if field_id not in self._views:
            self._views[field_id] = ListView.of(self._scope.column(field_id).values)
        return self._views[field_id]

    def counts(self, passing: Mask) -> npt.NDArray[np.int64]:
        """Count each row's elements in `passing`."""
        totals = np.concatenate((np.zeros(1, np.int64), np.cumsum(passing, dtype=np.int64)))
        return np.diff(totals[self.offsets])


def satisfies_quantifier(leaf: MatchElements, source: ElementSource, passing: Mask) -> Mask:
    """Return the rows whose number of `passing` elements satisfies the leaf's quantifier."""
    counts = source.counts(passing)
    match leaf.quantity:
        case Quantity.ALL:
            return np.asarray(counts == np.diff(source.offsets))
        case Quantity.AT_LEAST:
            return np.asarray(counts >= leaf.threshold)
        case Quantity.AT_MOST:
            return np.asarray(counts <= leaf.threshold)
    return np.asarray(counts == leaf.threshold)
