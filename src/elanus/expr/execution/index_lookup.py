"""Evaluates filter leaves through scalar indexes, without reading the column.

`lookup_of` decides per leaf: it uses an index if the lookup costs less than scanning the values in the scope. Creating
a lookup reads only as much of the index as the cost estimate needs. The mask is computed later, if at all.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol, runtime_checkable

import numpy as np

from elanus.base.runtime.cancellation import check_cancelled
from elanus.base.telemetry.metrics import METRICS
from elanus.expr.binding.bound_tree import (
    Always,
    And,
    Compare,
    IsNull,
    Leaf,
    MatchElements,
    Not,
    OperandKind,
    Or,
    RowLeaf,
    Tree,
    cost,
    operands,
)
from elanus.expr.column_source import Scope, Source, chunks_of
from elanus.expr.execution.predicates import Truth, truth
from elanus.model.columns import Mask, Rows

_LEAVES: Final = METRICS.counter(
    "elanus_filter_leaves_total", "Filter predicates evaluated on a segment, by method (index or scan).", ("by",)
)
SCANNED: Final = _LEAVES.of("scan")
INDEXED: Final = _LEAVES.of("index")
_PARSE_COST: Final = 1000
"""Cost of parsing one JSON document. A path that has an index is rarely in the cache of shredded paths."""


@dataclass(slots=True)
class Lookup:
    """A lazily evaluated index lookup for one leaf.

    `cost` is in numeric comparisons, like `bound_tree.cost`, and `row_estimate` is the approximate number of matches.
    `mask` returns the mask, over all rows, where the leaf is TRUE. Unless `is_exact`, it is a superset whose rows must
    be rechecked. `known` returns the mask of rows where the leaf is not UNKNOWN, or None for all rows. `rows`, if the
    index has posting lists, returns the rows of `mask` in ascending order, at a cost that depends only on their number.
    """

    index_type: str
    cost: float
    row_estimate: int
    mask: Callable[[], Mask]
    known: Callable[[], Mask | None]
    is_exact: bool = True
    rows: Callable[[], Rows] | None = None


@runtime_checkable
class IndexedSource(Protocol):
    """An immutable source with indexes on some of its fields."""

    def lookup(self, leaf: RowLeaf) -> Lookup | None:
        """Return the cheapest lookup for a leaf (never `!=`), or None if no index supports it. Thread-safe."""
        ...


class LookupLeaf(NamedTuple):
    """A leaf in the form that indexes accept, and whether the result must be negated."""

    leaf: Leaf
    negated: bool


def normalize_for_lookup(tree: Leaf | Not) -> LookupLeaf:
    """Normalize a leaf for lookup. `!=` becomes a negated `==`, which is equivalent wherever an index applies."""
    leaf, negated = (tree.leaf, True) if isinstance(tree, Not) else (tree, False)
    if isinstance(leaf, Compare) and leaf.operator == "!=" and leaf.operand.kind is not OperandKind.ELEMENT:
        return LookupLeaf(Compare(leaf.operand, "==", leaf.value), not negated)
    return LookupLeaf(leaf, negated)


def lookup_of(tree: Tree, scope: Scope) -> Lookup | None:
    """Return an index lookup for this leaf if there is one that is cheaper than a scan."""
    if isinstance(tree, (And, Or, Always)):
        return None
    is_negated = isinstance(tree, Not) or (isinstance(tree, Compare) and tree.operator == "!=")
    leaf: Any = normalize_for_lookup(tree).leaf if is_negated else tree
    if tree not in scope.lookups:
        check_cancelled()
        scope.lookups[tree] = find_lookup(leaf, scope.source)
    lookup: Lookup | None = scope.lookups[tree]
    if lookup is None or lookup.cost < scope.count:  # No scan costs less.
        return lookup
    scan_cost = cost(leaf) * scope.count
    if operands(leaf)[0].kind is OperandKind.JSON:
        scan_cost += _PARSE_COST * scope.count
    return lookup if lookup.cost < scan_cost else None


def find_lookup(leaf: Leaf, source: Source) -> Lookup | None:
    """Return the source's lookup for a leaf other than `!=`, whatever it costs."""
    # `isinstance` with the protocol would cost more than a lookup.
    lookup: Callable[[RowLeaf], Lookup | None] | None = getattr(source, "lookup", None)
    if lookup is None or isinstance(leaf, MatchElements):
        return None
    if isinstance(leaf, IsNull) and leaf.operand.kind is OperandKind.ELEMENT:
        return None
    return lookup(leaf)


def run_lookup(tree: Leaf | Not, lookup: Lookup, scope: Scope) -> Mask:
    """Run a lookup and return the rows of the scope where the leaf, or its negation, is TRUE."""
    leaf, negated = normalize_for_lookup(tree)
    scope.note(lookup.index_type)
    INDEXED.inc()
    found = lookup.mask() if scope.rows is None else lookup.mask()[scope.rows]
    if not lookup.is_exact:
        found = _recheck(leaf, found, scope)
    if not negated:
        return found
    known = lookup.known()
    if known is not None and scope.rows is not None:
        known = known[scope.rows]
    return ~found if known is None else known & ~found


def scan_leaf(leaf: RowLeaf, scope: Scope) -> Truth:
    """Evaluate a leaf by scanning the column."""
    scope.note("scan")
    SCANNED.inc()
    first, *others = operands(leaf)
    is_json = first.kind is OperandKind.JSON and not others and scope.count
    chunks = chunks_of(scope.source, first.field_id) if is_json else ()
    return _scan_chunks(leaf, scope, chunks) if chunks else truth(leaf, scope)


def _scan_chunks(leaf: RowLeaf, scope: Scope, chunks: Sequence[Source]) -> Truth:
    """Evaluate a leaf on each chunk that has rows of the scope."""
    value, known, rows = scope.full(False), None, scope.rows
    bounds = np.cumsum([0, *(chunk.row_count for chunk in chunks)])
    order = np.empty(0, np.int64) if rows is None else np.argsort(rows, kind="stable")
    cuts = bounds if rows is None else rows[order].searchsorted(bounds)
    for number in np.flatnonzero(np.diff(cuts)).tolist():
        span = slice(cuts[number], cuts[number + 1])
        positions = span if rows is None else order[span]
        found = truth(leaf, Scope(chunks[number], None if rows is None else rows[positions] - bounds[number]))
        value[positions] = found.value
        if found.known is not None:
            known = scope.full(True) if known is None else known
            known[positions] = found.known
    return Truth(value, known)


def _recheck(leaf: Leaf, candidates: Mask, scope: Scope) -> Mask:
    """Recheck the candidates and return those where the leaf is TRUE."""
    assert not isinstance(leaf, MatchElements)
    positions = np.flatnonzero(candidates)
    found = truth(leaf, scope.narrow(positions))
    passed = found.value if found.known is None else found.value & found.known
    mask = scope.full(False)
    mask[positions[passed]] = True
    return mask
