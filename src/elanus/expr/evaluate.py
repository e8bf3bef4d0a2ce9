"""Evaluates a bound filter over a source, computing only the TRUE rows, with one vectorized pass per leaf.

Trees are in negation normal form, so the TRUE rows of `And` and `Or` follow from those of their children. Indexed
children run first, then the others from cheapest to most expensive. Once few rows are undecided, the next child is
evaluated on those rows only.

If lookups narrow a source down to a few rows, a `Listing` returns them without any mask over all rows.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from elanus.base.chunked_numpy import distinct, repeat_in_chunks
from elanus.base.errors import check
from elanus.base.runtime.cancellation import check_cancelled
from elanus.base.runtime.interfaces import Random
from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.base.telemetry.profile import Span, stage
from elanus.base.thresholds import DEFAULT_THRESHOLDS
from elanus.expr.binding.bound_tree import (
    Always,
    And,
    Compare,
    Filter,
    Leaf,
    MatchElements,
    MatchText,
    Not,
    Or,
    Tree,
    cost,
    operands,
)
from elanus.expr.column_source import PlannedLookups, Scope, Source
from elanus.expr.execution.index_lookup import INDEXED, Lookup, lookup_of, run_lookup, scan_leaf
from elanus.expr.execution.predicates import Truth, count_unparsed_rows
from elanus.expr.execution.struct_elements import ElementSource, satisfies_quantifier
from elanus.expr.operators.text_match import count_unanalyzed_rows, is_quick
from elanus.model.columns import Mask, Rows

_CHEAP: Final = 2
_CHEAP_SHARE: Final = 16
_EXPENSIVE_SHARE: Final = 2
LISTED_SHARE: Final = 16
"""Rows are listed if they are at most one in this many, or few in any case."""
LISTED_COST: Final = 16
"""Cost of sorting or fetching one listed row, in numeric comparisons."""
_SHREDDED_SHARE: Final = 0.2
"""The share of a JSON predicate's cost that remains once its path is cached: that of a string column."""
ANALYSIS_COST_MIN: Final = 1001 * INLINE_US_MAX
"""The least cost of a text match that is not quick, in numeric comparisons of a nanosecond.

It is too much for the event loop, because even one new text may have to wait for another thread's analysis.
"""
_TERM_LOOKUP_COST: Final = 30_000
_TERM_ROW_COST: Final = 4
"""The cost of finding one term among analyzed texts, and of marking its rows, in numeric comparisons."""

DecodeCost = Callable[[int, int], float]
"""Returns the cost of decoding a field (by id) for a number of rows, in numeric comparisons."""


def evaluate(
    filter: Filter,
    source: Source,
    rows: Rows | None = None,
    rng: Random | None = None,
    among: Mask | None = None,
    trace: list[str] | None = None,
    lookups: PlannedLookups | None = None,
) -> Mask:
    """Return the mask of the rows where `filter` is TRUE, over all of `source` or over `rows` in their order.

    `among` further restricts the result. `rng` is required by `random_sample`, which keeps a fraction of the rows
    that pass the rest. `trace` receives how each leaf was evaluated.
    """
    scope = Scope(source, rows, trace, lookups)
    mask = scope.full(True) if filter.root is None else _true_rows(filter.root, scope)
    mask = mask if among is None else mask & among
    if filter.sample is None:
        return mask
    check(rng is not None, "random_sample needs a random number generator")
    return sample_rows(mask, filter, rng) if rng is not None else mask


def effort(
    filter: Filter,
    source: Source,
    decode_cost: DecodeCost = lambda field_id, row_count: 0.0,
    lookups: PlannedLookups | None = None,
    few_rows: int = DEFAULT_THRESHOLDS.listed_rows_max,
) -> float:
    """Estimate the cost of `select_rows`, or else of `evaluate` over all rows, in numeric comparisons."""
    if filter.root is None:
        return 0.0
    scope = Scope(source, None, lookups=lookups)
    listing = plan_listing(filter.root, scope, few_rows)
    return (
        estimate_mask_cost(filter.root, scope, decode_cost) if listing is None else listing.estimate_cost(decode_cost)
    )


def estimate_mask_cost(tree: Tree, scope: Scope, decode_cost: DecodeCost) -> float:
    """Estimate the cost of evaluating the tree on the whole scope, in numeric comparisons."""
    match tree:
        case And(children) | Or(children):
            return sum(estimate_mask_cost(child, scope, decode_cost) for child in children)
    lookup = lookup_of(tree, scope)
    if lookup is not None:
        return lookup.cost
    leaf = tree.leaf if isinstance(tree, Not) else tree
    if isinstance(leaf, MatchText):
        return _estimate_match_cost(leaf, scope, decode_cost)
    read_count = count_unparsed_rows(leaf, scope)
    scan_cost = cost(tree) * (read_count + _SHREDDED_SHARE * max(0, scope.count - read_count))
    return scan_cost + (_decoding(tree, read_count, decode_cost) if read_count else 0.0)


def _estimate_match_cost(leaf: MatchText, scope: Scope, decode_cost: DecodeCost) -> float:
    if is_quick(leaf, scope.source):
        return len(leaf.test.terms) * (_TERM_LOOKUP_COST + _TERM_ROW_COST * scope.count)
    row_count = max(scope.count, count_unanalyzed_rows(leaf, scope.source))
    return ANALYSIS_COST_MIN + cost(leaf) * row_count + _decoding(leaf, row_count, decode_cost)


def _decoding(tree: Tree, row_count: int, decode_cost: DecodeCost) -> float:
    total = 0.0
    for operand in operands(tree):
        total += decode_cost(operand.field_id, row_count)
    return total


def select_rows(filter: Filter, source: Source, lookups: PlannedLookups | None = None) -> Rows | None:
    """Return the ascending rows where `filter` is TRUE if indexes show that they are few, and otherwise None."""
    if filter.root is None or filter.sample is not None:
        return None
    listing = plan_listing(filter.root, Scope(source, None, lookups=lookups), DEFAULT_THRESHOLDS.listed_rows_max)
    return None if listing is None else listing.run()


class Listing(msgspec.Struct, frozen=True):
    """A plan to list the TRUE rows of a tree. Lookups name about `row_estimate`, on which `tested` are evaluated."""

    row_estimate: int
    run: Callable[[], Rows]
    tested: tuple[Tree, ...] = ()

    def estimate_cost(self, decode_cost: DecodeCost) -> float:
        """Estimate the cost of `run`, in numeric comparisons."""
        count = self.row_estimate
        total: float = LISTED_COST * count
        for tree in self.tested:
            total += LISTED_COST * cost(tree) * count + _decoding(tree, count, decode_cost)
        return total


def plan_listing(tree: Tree, scope: Scope, few_rows: int) -> Listing | None:
    """Return a plan that starts from few rows of the whole source, or None if there is none."""
    listing = None
    if isinstance(tree, And):
        listing = _list_all(tree.children, scope, few_rows)
    elif isinstance(tree, Or):
        listing = _list_any(tree.children, scope, few_rows)
    elif not isinstance(tree, Always | Not) and not (isinstance(tree, Compare) and tree.operator == "!="):
        lookup = lookup_of(tree, scope)
        if lookup is not None and lookup.rows is not None and lookup.is_exact:
            listing = Listing(lookup.row_estimate, partial(_list_leaf, tree, lookup, scope.count))
    if listing is None or listing.row_estimate > max(few_rows, scope.count // LISTED_SHARE):
        return None
    return listing


def _list_leaf(leaf: Leaf, lookup: Lookup, row_count: int) -> Rows:
    assert lookup.rows is not None
    check_cancelled()
    with stage("predicate") as span:
        INDEXED.value += 1
        rows = lookup.rows()
        if span is not None:
            note_predicate(span, leaf, lookup.index_type, row_count, len(rows))
    return rows


def _list_all(children: tuple[Tree, ...], scope: Scope, few_rows: int) -> Listing | None:
    """List the most selective child, and evaluate the others on its rows."""
    best, others = None, children
    for position, child in enumerate(children):
        listing = plan_listing(child, scope, few_rows)
        if listing is not None and (best is None or listing.row_estimate < best.row_estimate):
            best, others = listing, children[:position] + children[position + 1 :]
    if best is None:
        return None
    return Listing(best.row_estimate, partial(_test_listed, best, others, scope), best.tested + others)


def _test_listed(listing: Listing, others: tuple[Tree, ...], scope: Scope) -> Rows:
    rows = listing.run()
    if not len(rows):
        return rows
    narrowed = scope.narrow(rows)
    return rows[_true_rows(others[0], narrowed) if len(others) == 1 else _all(others, narrowed)]


def _list_any(children: tuple[Tree, ...], scope: Scope, few_rows: int) -> Listing | None:
    listings = []
    for child in children:
        if (listing := plan_listing(child, scope, few_rows)) is None:
            return None
        listings.append(listing)
    return Listing(
        sum(one.row_estimate for one in listings),
        lambda: distinct(np.concatenate([one.run() for one in listings])),
        tuple(tree for one in listings for tree in one.tested),
    )


def _true_rows(tree: Tree, scope: Scope) -> Mask:
    match tree:
        case And(children):
            return _all(children, scope)
        case Or(children):
            return _any(children, scope)
        case Always(value):
            return scope.full(value)
    return _predicate(tree, lookup_of(tree, scope), scope)


def _predicate(tree: Leaf | Not, lookup: Lookup | None, scope: Scope) -> Mask:
    """Evaluate one predicate through the index lookup, or else by a scan."""
    check_cancelled()
    with stage("predicate") as span:
        mask = _scan(tree, scope) if lookup is None else run_lookup(tree, lookup, scope)
        if span is not None:
            note_predicate(span, tree, "scan" if lookup is None else lookup.index_type, len(mask), int(mask.sum()))
    return mask


def note_predicate(span: Span, tree: Leaf | Not, method: str, row_count: int, passed: int) -> None:
    """Describe a predicate in the profile, without its constants."""
    leaf = tree.leaf if isinstance(tree, Not) else tree
    operand = operands(leaf)[0]
    span.note(field=operand.name, **({"path": list(operand.path)} if operand.path else {}), test=type(leaf).__name__)
    span.note(method=method, rows=row_count, passed=passed)


def _scan(tree: Leaf | Not, scope: Scope) -> Mask:
    if isinstance(tree, Not):
        found = _truth(tree.leaf, scope)
        return ~found.value if found.known is None else found.known & ~found.value
    found = _truth(tree, scope)
    return found.value if found.known is None else found.value & found.known


def _truth(leaf: Leaf, scope: Scope) -> Truth:
    if not isinstance(leaf, MatchElements):
        return scan_leaf(leaf, scope)
    source = ElementSource(scope, leaf.operand.field_id)
    passing = _true_rows(leaf.predicate, Scope(source, None))
    return Truth(satisfies_quantifier(leaf, source, passing), scope.column(leaf.operand.field_id).valid)


def element_mask(leaf: MatchElements, source: Source) -> Mask:
    """Return the mask of matching elements over all rows, in row order."""
    elements = ElementSource(Scope(source, None), leaf.operand.field_id)
    return _true_rows(leaf.predicate, Scope(elements, None))


def element_positions(leaf: MatchElements, source: Source, rows: Rows) -> pa.Array:
    """Return the ascending indexes of each row's matching elements, as large_list<int64>."""
    elements = ElementSource(Scope(source, rows), leaf.operand.field_id)
    passing = _true_rows(leaf.predicate, Scope(elements, None))
    counts = elements.counts(passing)
    positions = np.flatnonzero(passing) - repeat_in_chunks(elements.offsets[:-1], counts)
    offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
    return pa.LargeListArray.from_arrays(pa.array(offsets), pa.array(positions))


def _all(children: tuple[Tree, ...], scope: Scope) -> Mask:
    first, *others = _order_children(children, scope)
    mask = _step(first, scope)
    for step in others:
        survivors = int(np.count_nonzero(mask))
        if survivors == 0:
            return mask
        if survivors * _share(step.child) > scope.count:
            mask = mask & _step(step, scope)
            continue
        positions = np.flatnonzero(mask)
        passed = positions[_true_rows(step.child, scope.narrow(positions))]
        mask = scope.full(False)
        mask[passed] = True
    return mask


def _any(children: tuple[Tree, ...], scope: Scope) -> Mask:
    first, *others = _order_children(children, scope)
    mask = _step(first, scope)
    for step in others:
        undecided = scope.count - int(np.count_nonzero(mask))
        if undecided == 0:
            return mask
        if undecided * _share(step.child) > scope.count:
            mask = mask | _step(step, scope)
            continue
        positions = np.flatnonzero(~mask)
        passed = positions[_true_rows(step.child, scope.narrow(positions))]
        mask = mask.copy()
        mask[passed] = True
    return mask


class _Step(NamedTuple):
    """A child, and its index lookup if it has one."""

    child: Tree
    lookup: Lookup | None


def _order_children(children: tuple[Tree, ...], scope: Scope) -> list[_Step]:
    """Order the children for evaluation: indexed ones by estimated row count, then the rest, cheapest first."""
    steps = [_Step(child, lookup_of(child, scope)) for child in children]
    return sorted(steps, key=lambda step: scope.count + 1 if step.lookup is None else step.lookup.row_estimate)


def _step(step: _Step, scope: Scope) -> Mask:
    if isinstance(step.child, And | Or | Always):
        return _true_rows(step.child, scope)
    return _predicate(step.child, step.lookup, scope)


def _share(child: Tree) -> int:
    """Return n such that the child runs on just the undecided rows once they are at most 1/n of the scope."""
    return _CHEAP_SHARE if cost(child) <= _CHEAP else _EXPENSIVE_SHARE


def sample_rows(mask: Mask, filter: Filter, rng: Random) -> Mask:
    """Keep max(1, floor(n * p)) of the n TRUE rows.

    If there is no other predicate and p > 0.5, drop max(1, floor(n * (1 - p))) rows instead.
    """
    candidates = np.flatnonzero(mask)
    share = 0.0 if filter.sample is None else filter.sample
    count = len(candidates)
    if count == 0:
        return mask
    if filter.root is None and share > 0.5:
        sample_count = count - max(1, int(count * (1 - share)))
    else:
        sample_count = max(1, int(count * share))
    generator = np.random.default_rng(rng.below(1 << 62))
    result = np.zeros(len(mask), np.bool_)
    result[generator.choice(candidates, sample_count, replace=False, shuffle=False)] = True
    return result
