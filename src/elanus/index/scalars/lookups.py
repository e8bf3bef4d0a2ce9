"""Evaluates filter predicates against sorted distinct keys and their postings.

A comparison selects a range of keys and IN selects individual keys. LIKE selects a range for a prefix; otherwise it
tests the n-gram candidates (`ngram`) or all distinct strings. Results are exact: a JSON value that is not of the keys'
type is FALSE against a constant of that type. Predicates that the keys cannot decide, such as integers that a double
cannot represent or constants of another type, get no lookup.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, TypeGuard

import numpy as np

from elanus.base.chunked_numpy import distinct
from elanus.expr.binding.bound_tree import Between, Compare, Contains, InSet, Like
from elanus.expr.binding.constant_folding import is_number
from elanus.expr.execution.index_lookup import Lookup
from elanus.expr.operators.like import LikePattern, LikeShape
from elanus.expr.operators.sets import EXACT_MAX, BoolSet, NumberSet, StringSet, ValueSet
from elanus.index.scalars.base import MASK_COST
from elanus.index.scalars.contract import KeyOrdinals
from elanus.index.scalars.dictionary import in_relation, members, with_prefix, within
from elanus.index.scalars.postings import SCATTER_COST, KeyPostings, Postings
from elanus.model.columns import Mask, Rows, Values
from elanus.model.types import DataType

_TEXT_COST: Final = 24.0
"""The cost of testing one indexed string against a LIKE pattern. Comparing two numbers costs 1."""
_MEMBER_COST: Final = 400.0
"""The cost of finding one value of an IN list in a scalar index. Comparing two numbers costs 1."""
_MEMBERS_FOUND_MAX: Final = 256
"""The most members of an IN list that are looked up during planning. A longer list's cost is approximated."""


class KeyType(NamedTuple):
    """The data type of the values in a scalar index.

    `of_json` means that they come from a JSON field, whose rows may also hold values of other types.
    """

    value_type: DataType
    of_json: bool

    def accepts(self, leaf: Compare | Between | InSet | Like | Contains) -> bool:
        """Return whether an index of values of this type can answer the filter predicate `leaf` exactly."""
        match leaf:
            case Compare(value=str()):
                return not self.of_json or self.value_type is DataType.VARCHAR
            case Compare():
                return self._fits(leaf.value)
            case Between():
                return self._fits(leaf.lower) and self._fits(leaf.upper)
            case InSet():
                return self._fits_all(leaf.values)
            case Like():
                return self.value_type.is_string
        return not leaf.lists and all(map(self._fits_all, leaf.sets))

    def _fits(self, value: Any) -> bool:
        """Return whether the index can answer a comparison with the filter constant `value` exactly as a scan would."""
        kind = self.value_type
        if isinstance(value, list) or value != value:
            return False
        if not self.of_json:
            return True  # the filter was bound to the field's type
        if kind.is_string or kind is DataType.BOOL:
            return isinstance(value, str if kind.is_string else bool)
        return is_number(value) and (isinstance(value, float) or -EXACT_MAX < value < EXACT_MAX)

    def _fits_all(self, probes: ValueSet) -> bool:
        kind = self.value_type
        if not self.of_json:
            return True
        if not isinstance(probes, NumberSet):
            return isinstance(probes, StringSet if kind.is_string else BoolSet) and kind is not DataType.DOUBLE
        if kind is not DataType.DOUBLE:
            return False
        values = probes.values
        return values.dtype.kind == "f" or bool(((values < EXACT_MAX) & (values > -EXACT_MAX)).all())


@dataclass(frozen=True, slots=True)
class KeyLookups:
    """Finds the rows that match a filter predicate, using the contents of an inverted scalar index.

    `keys` are the sorted distinct values, of type `value_type`, and `postings` has the rows of each. `of_json` means
    that the values come from JSON, so rows may also hold values of other types. `known()` returns the mask of the rows
    on which a predicate is TRUE or FALSE. On the other rows, such as NULLs, it is UNKNOWN.
    """

    index_type: str
    row_count: int
    value_type: DataType
    of_json: bool
    keys: Values
    postings: KeyPostings
    known: Callable[[], Mask | None]

    # --- one value per row ------------------------------------------------------------------------------------------
    def of_values(self, leaf: Compare | Between | InSet | Like) -> Lookup | None:
        """Look up a predicate on a single-valued field. Return None if the keys' type cannot decide it."""
        return self.look_up_values(leaf) if KeyType(self.value_type, self.of_json).accepts(leaf) else None

    def look_up_values(self, leaf: Compare | Between | InSet | Like) -> Lookup:
        """Look up a predicate on a single-valued field. The caller must have checked it with `KeyType.accepts`."""
        if isinstance(leaf, Compare):
            value = leaf.value
            return self.match(in_relation(self.keys, leaf.operator, int(value) if isinstance(value, bool) else value))
        if isinstance(leaf, Like):
            return self._like(leaf.pattern)
        if isinstance(leaf, InSet) and _is_large(leaf.values):
            return self._of_many(leaf.values)
        return self.match(self._ordinals(leaf))

    def match(self, ordinals: KeyOrdinals) -> Lookup:
        """Look up the rows that hold any of the index's distinct values at the positions `ordinals`."""
        postings = self.postings
        count = postings.count(ordinals)
        mask = partial(postings.mask, ordinals)
        if not isinstance(postings, Postings):
            return Lookup(self.index_type, postings.cost(ordinals), count, mask, self.known)
        if 2 * count > self.row_count:
            cost = postings.cost(ordinals)
        else:
            cost = MASK_COST * self.row_count + SCATTER_COST * count
        return Lookup(self.index_type, cost, count, mask, self.known, rows=partial(postings.sorted_rows, ordinals))

    def _of_many(self, probes: NumberSet | StringSet) -> Lookup:
        """Look up the rows whose value is in `probes`, a long IN list.

        The cost and the row count are only estimated here. The index is searched when the result is first needed.
        """
        members_max = min(len(probes.values), len(self.keys))
        posting_count = self.postings.count(range(len(self.keys)))
        rows = min(self.row_count, members_max * -(-posting_count // max(1, len(self.keys))))
        cost = _MEMBER_COST * len(probes.values) + MASK_COST * self.row_count + SCATTER_COST * rows
        find = partial(members, self.keys, probes)
        return Lookup(
            self.index_type, cost, rows, lambda: self.postings.mask(find()), self.known, rows=self._listed(find)
        )

    def _listed(self, find: Callable[[], KeyOrdinals]) -> Callable[[], Rows] | None:
        """Return a function that calls `find` for positions of indexed values, and returns the rows with those values.

        Returns None if the index stores bitmaps instead of posting lists.
        """
        postings = self.postings
        return (lambda: postings.sorted_rows(find())) if isinstance(postings, Postings) else None

    def _ordinals(self, leaf: Between | InSet) -> KeyOrdinals:
        """Return the positions of the sorted keys for which the predicate is TRUE."""
        if isinstance(leaf, InSet):
            return members(self.keys, leaf.values)
        lower = in_relation(self.keys, ">=" if leaf.lower_inclusive else ">", leaf.lower)
        return within(lower, in_relation(self.keys, "<=" if leaf.upper_inclusive else "<", leaf.upper))

    # --- strings ----------------------------------------------------------------------------------------------------
    def _like(self, pattern: LikePattern) -> Lookup:
        match pattern.shape:
            case LikeShape.ALL:
                return self.match(range(len(self.keys)))
            case LikeShape.EQUAL:
                return self.match(in_relation(self.keys, "==", pattern.text))
            case LikeShape.PREFIX:
                return self.match(with_prefix(self.keys, pattern.text))
        return self.matching(pattern)

    def matching(self, pattern: LikePattern) -> Lookup:
        """Look up the rows that match a pattern by testing every distinct string."""
        count = self.row_count
        return Lookup(
            self.index_type,
            _TEXT_COST * pattern.cost_factor * len(self.keys) + count,
            count,
            lambda: self.postings.mask(np.flatnonzero(pattern.matches(self.keys))),
            self.known,
        )

    # --- arrays -----------------------------------------------------------------------------------------------------
    def of_lists(self, leaf: Contains) -> Lookup | None:
        """Look up the rows whose array contains any, or all, of the values in the predicate `leaf`.

        Returns None if the index cannot answer, as for values of another type than the indexed one.
        """
        if not KeyType(self.value_type, self.of_json).accepts(leaf):
            return None
        if not leaf.every and len(leaf.sets) == 1:
            (probes,) = leaf.sets
            return self._of_many(probes) if _is_large(probes) else self.match(members(self.keys, probes))
        ordinals = np.concatenate([members(self.keys, probes) for probes in leaf.sets])
        if not leaf.every:
            return self.match(distinct(ordinals))
        if len(ordinals) < sum(map(_size, leaf.sets)):
            return self.match(range(0))  # No row has one of the values.
        spans = [range(ordinal, ordinal + 1) for ordinal in ordinals.tolist()]
        lookups = sorted((self.match(span) for span in spans), key=lambda lookup: lookup.row_estimate)
        return Lookup(
            self.index_type,
            sum(lookup.cost for lookup in lookups),
            lookups[0].row_estimate,
            lambda: _intersect(lookups),
            self.known,
        )


def _intersect(lookups: list[Lookup]) -> Mask:
    mask = lookups[0].mask()
    for lookup in lookups[1:]:
        if not mask.any():
            break
        mask &= lookup.mask()
    return mask


def _size(probes: ValueSet) -> int:
    return probes.has_false + probes.has_true if isinstance(probes, BoolSet) else len(probes.values)


def _is_large(probes: ValueSet) -> TypeGuard[NumberSet | StringSet]:
    return not isinstance(probes, BoolSet) and len(probes.values) > _MEMBERS_FOUND_MAX
