"""Evaluates one leaf on every row of a scope, in three-valued logic.

`value` is True only where the leaf is TRUE. `known` (None: everywhere) is False where a NULL makes it UNKNOWN. A
missing JSON path, a JSON value of another type and an array index past the end give FALSE, never UNKNOWN; for `!=`, a
missing path or another type gives TRUE. Comparing a null array element gives UNKNOWN; in predicates on the whole array,
a null element equals nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow.compute as pc

from elanus.expr.binding.bound_tree import (
    Arithmetic,
    Between,
    ColumnCompare,
    Compare,
    Contains,
    Exists,
    InSet,
    IsNull,
    LengthCompare,
    Like,
    MatchText,
    Member,
    Operand,
    OperandKind,
    RowLeaf,
    ShiftedCompare,
    Spatial,
    Tree,
)
from elanus.expr.binding.constant_folding import BITWISE, COMPARISONS, is_number
from elanus.expr.column_source import SHRED_BYTES_MAX, Scope, ShredSource
from elanus.expr.execution import json_shredding
from elanus.expr.operators.arrays import ListView, compare_values, sorted_span, take_values
from elanus.expr.operators.geometry import Shapes
from elanus.expr.operators.sets import BoolSet, NumberSet, StringSet
from elanus.expr.operators.text_match import matching_rows
from elanus.expr.operators.timestamps import add_interval
from elanus.model.columns import Mask, Rows, Values

_WHOLE_SHARE: Final = 64
"""All geometries of a source are decoded and cached once at least one in this many is needed.

Decoding more than that share for each filter would cost more than a scan of the cached bounding boxes.
"""


class Truth(NamedTuple):
    """A three-valued (Kleene) result per row; `value` is meaningful where `known`."""

    value: Mask
    known: Mask | None


class _Loaded(NamedTuple):
    """The values of a FIELD or ELEMENT operand, their non-null mask, and for elements whether the index exists."""

    values: Values
    known: Mask | None
    present: Mask | None


def truth(leaf: RowLeaf, scope: Scope) -> Truth:
    """Evaluate one leaf; both masks have shape (scope.count,)."""
    match leaf:
        case Compare():
            return _compare(leaf, scope)
        case InSet():
            return _in_set(leaf, scope)
        case Between():
            return _between(leaf, scope)
        case Like():
            return _like(leaf, scope)
        case Contains():
            return _contains(leaf, scope)
        case Arithmetic():
            return _arithmetic(leaf, scope)
        case LengthCompare():
            return _length(leaf, scope)
        case ColumnCompare():
            return _columns(leaf, scope)
        case ShiftedCompare():
            return _compare_shifted(leaf, scope)
        case Spatial(operand, test):
            return Truth(test.matches(_shapes(operand, scope)), _valid(operand, scope))
        case Member(operand, members):
            return Truth(members.contains(scope.column(operand.field_id).values), _valid(operand, scope))
        case MatchText(operand):
            return Truth(matching_rows(leaf, scope), _valid(operand, scope))
        case IsNull(operand):
            return Truth(_is_null(operand, scope), None)
    return _exists(leaf, scope)


def count_unparsed_rows(leaf: Tree, scope: Scope) -> int:
    """Estimate how many values a scan of the whole source reads from its column: all, unless a JSON path is cached."""
    if not isinstance(leaf, Compare | Between | InSet | Like | Exists | Contains) or leaf.operand.numeric_texts:
        return scope.count
    reads_lists = isinstance(leaf, Contains) or (isinstance(leaf, Compare) and isinstance(leaf.value, list))
    return json_shredding.count_uncached_rows(scope.source, leaf.operand.field_id, leaf.operand.path, lists=reads_lists)


def _load(operand: Operand, scope: Scope) -> _Loaded:
    column = scope.column(operand.field_id)
    if operand.kind is OperandKind.FIELD:
        return _Loaded(column.values, column.valid, None)
    values, present, non_null = ListView.of(column.values).element(operand.index)
    return _Loaded(values, _both(column.valid, non_null), present)


def _both(first: Mask | None, second: Mask | None) -> Mask | None:
    return second if first is None else first if second is None else first & second


def _is_null(operand: Operand, scope: Scope) -> Mask:
    """Return the rows without a value, including those whose array is too short."""
    if operand.kind is OperandKind.ELEMENT:
        loaded = _load(operand, scope)
        there = _both(loaded.known, loaded.present)
    else:
        there = _valid(operand, scope)
    return scope.full(False) if there is None else ~there


def _present(mask: Mask, loaded: _Loaded) -> Truth:
    return Truth(mask if loaded.present is None else mask & loaded.present, loaded.known)


def _json(operand: Operand, scope: Scope, constant: Any) -> tuple[json_shredding.Shred, Mask | None]:
    """Shred the operand as needed to compare it with this constant or set (None: no conversion)."""
    texts = isinstance(constant, str | StringSet)
    numbers = operand.numeric_texts and (is_number(constant) or isinstance(constant, NumberSet))
    values = json_shredding.scalars(scope, operand.field_id, operand.path, texts=texts, numeric_texts=numbers)
    return values, _valid(operand, scope)


def _valid(operand: Operand, scope: Scope) -> Mask | None:
    valid = scope.source.column(operand.field_id).valid
    return valid if valid is None or scope.rows is None else valid[scope.rows]


def _compare(leaf: Compare, scope: Scope) -> Truth:
    operand = leaf.operand
    if operand.kind is OperandKind.JSON:
        if isinstance(leaf.value, list):
            return _compare_json_list(leaf, scope)
        values, known = _json(operand, scope, leaf.value)
        if leaf.operator == "!=":
            return Truth(~_json_compare(values, "==", leaf.value), known)
        return Truth(_json_compare(values, leaf.operator, leaf.value), known)
    if operand.is_array:
        column = scope.column(operand.field_id)
        equal = ListView.of(column.values).equals(leaf.value)
        return Truth(equal if leaf.operator == "==" else ~equal, column.valid)
    if scope.is_sorted_by(operand.field_id) and leaf.operator != "!=":
        column = scope.column(operand.field_id)
        if isinstance(column.values, np.ndarray) and column.valid is None:
            return Truth(_sorted_compare(column.values, leaf.operator, leaf.value), None)
    loaded = _load(operand, scope)
    return _present(compare_values(loaded.values, leaf.operator, leaf.value), loaded)


def _sorted_compare(values: npt.NDArray[Any], symbol: str, value: Any) -> Mask:
    """Compare sorted values with a constant, using two binary searches and a fill."""
    mask = np.zeros(len(values), np.bool_)
    start, stop = sorted_span(values, symbol, value)
    mask[start:stop] = True
    return mask


def _json_compare(values: json_shredding.Shred, symbol: str, value: Any) -> Mask:
    compare = COMPARISONS[symbol]
    if isinstance(value, bool):
        return np.asarray((values.kinds == json_shredding.BOOL) & compare(values.integers, int(value)))
    if isinstance(value, str):
        strings = values.kinds == json_shredding.STRING
        return np.asarray(strings & compare_values(values.strings, symbol, value) if strings.any() else strings)
    if isinstance(value, float):
        return np.asarray(_is_numeric(values) & compare(values.numbers, value))
    # An integer is compared exactly with stored integers, as a double with stored doubles.
    exact = (values.kinds == json_shredding.INTEGER) & compare(values.integers, value)
    return np.asarray(exact | ((values.kinds == json_shredding.FLOAT) & compare(values.numbers, float(value))))


def _is_numeric(values: json_shredding.Shred) -> Mask:
    return np.asarray((values.kinds == json_shredding.INTEGER) | (values.kinds == json_shredding.FLOAT))


def _compare_json_list(leaf: Compare, scope: Scope) -> Truth:
    """Evaluate `path == [list]` with strict types and order. A missing path is neither equal nor unequal."""
    operand = leaf.operand
    view = json_shredding.lists(scope, operand.field_id, operand.path)
    equal = view.is_list & (np.diff(view.offsets) == len(leaf.value))
    rows = np.flatnonzero(equal)
    for position, value in enumerate(leaf.value):
        rows = rows[_is_same(view.elements.take(view.offsets[rows] + position), value)]
    equal = np.zeros(scope.count, np.bool_)
    equal[rows] = True
    return Truth(equal if leaf.operator == "==" else ~equal & ~view.is_missing, _valid(operand, scope))


def _is_same(elements: json_shredding.Shred, value: Any) -> Mask:
    """Return the elements that have exactly the type and value of a literal."""
    if isinstance(value, list):
        if elements.lists is None:
            return np.zeros(len(elements), np.bool_)
        return np.asarray(
            (elements.kinds == json_shredding.LIST)
            & compare_values(elements.lists, "==", json_shredding.canonical(value))
        )
    same = _json_compare(elements, "==", value)
    if not is_number(value):
        return same
    return np.asarray(
        same & (elements.kinds == (json_shredding.FLOAT if isinstance(value, float) else json_shredding.INTEGER))
    )


def _between(leaf: Between, scope: Scope) -> Truth:
    first = ">=" if leaf.lower_inclusive else ">"
    second = "<=" if leaf.upper_inclusive else "<"
    if leaf.operand.kind is OperandKind.JSON:
        values, known = _json(leaf.operand, scope, leaf.lower)
        return Truth(_json_compare(values, first, leaf.lower) & _json_compare(values, second, leaf.upper), known)
    if scope.is_sorted_by(leaf.operand.field_id):
        lower = _compare(Compare(leaf.operand, first, leaf.lower), scope)
        upper = _compare(Compare(leaf.operand, second, leaf.upper), scope)
        return Truth(lower.value & upper.value, lower.known)
    loaded = _load(leaf.operand, scope)
    mask = compare_values(loaded.values, first, leaf.lower)
    mask &= compare_values(loaded.values, second, leaf.upper)
    return _present(mask, loaded)


def _in_set(leaf: InSet, scope: Scope) -> Truth:
    operand, members = leaf.operand, leaf.values
    if operand.kind is OperandKind.JSON:
        values, known = _json(operand, scope, members)
        return Truth(_json_in_set(values, members), known)
    if operand.is_array:
        return Truth(scope.full(False), scope.column(operand.field_id).valid)
    loaded = _load(operand, scope)
    return _present(_probe(members, loaded.values), loaded)


def _probe(members: NumberSet | StringSet | BoolSet, values: Values) -> Mask:
    return members.contains(values)


def _json_in_set(values: json_shredding.Shred, members: NumberSet | StringSet | BoolSet) -> Mask:
    if isinstance(members, StringSet):
        return np.asarray((values.kinds == json_shredding.STRING) & members.contains(values.strings))
    if isinstance(members, BoolSet):
        return np.asarray((values.kinds == json_shredding.BOOL) & members.contains(values.integers == 1))
    if members.values.dtype.kind == "f":
        return _is_numeric(values) & members.contains(values.numbers)
    exact: Mask = (values.kinds == json_shredding.INTEGER) & members.contains(values.integers)
    real = values.kinds == json_shredding.FLOAT
    if not real.any():
        return exact
    return np.asarray(exact | (real & np.isin(values.numbers, members.values.astype(np.float64))))


def _like(leaf: Like, scope: Scope) -> Truth:
    if leaf.operand.kind is OperandKind.JSON:
        values, known = _json(leaf.operand, scope, leaf.pattern.text)
        return Truth((values.kinds == json_shredding.STRING) & leaf.pattern.matches(values.strings), known)
    loaded = _load(leaf.operand, scope)
    return _present(leaf.pattern.matches(loaded.values), loaded)


def _shapes(operand: Operand, scope: Scope) -> Shapes:
    """Return the field's geometries in this scope. An immutable source may cache them."""
    source = scope.source
    key = ("shapes", operand.field_id)
    shapes = source.shreds.get(key, Shapes) if isinstance(source, ShredSource) else None
    if shapes is None:
        if not isinstance(source, ShredSource) or not _should_cache_shapes(operand, scope):
            return Shapes.of(scope.column(operand.field_id).values)
        shapes = Shapes.of(source.column(operand.field_id).values)
        source.shreds.put(key, shapes)
    return shapes if scope.rows is None else shapes.take(scope.rows)


def _should_cache_shapes(operand: Operand, scope: Scope) -> bool:
    row_count = scope.source.row_count
    if _WHOLE_SHARE * scope.count < row_count:
        return False
    return Shapes.estimate_bytes(scope.source.column(operand.field_id).nbytes, row_count) <= SHRED_BYTES_MAX


def _exists(leaf: Exists, scope: Scope) -> Truth:
    values, known = _json(leaf.operand, scope, None)
    return Truth(values.solid if known is None else values.solid & known, None)


def _contains(leaf: Contains, scope: Scope) -> Truth:
    operand = leaf.operand
    if not leaf.values:
        # Decided without looking at the row, NULL or not.
        return Truth(scope.full(leaf.every), None)
    if operand.kind is OperandKind.JSON:
        return Truth(_json_contains(leaf, scope), _valid(operand, scope))
    column = scope.column(operand.field_id)
    arrays = ListView.of(column.values)
    hits = reduce(np.logical_or, [members.contains(arrays.flat) for members in leaf.sets])
    if arrays.non_null is not None:
        hits = hits & arrays.non_null
    if not leaf.every:
        return Truth(arrays.any(hits), column.valid)

    def equals(positions: Rows, value: Any) -> Mask:
        return compare_values(take_values(arrays.flat, positions), "==", value)

    return Truth(_contains_all(leaf, arrays.offsets, hits, equals), column.valid)


def _json_contains(leaf: Contains, scope: Scope) -> Mask:
    arrays = json_shredding.lists(scope, leaf.operand.field_id, leaf.operand.path)
    elements = arrays.elements
    hits = np.zeros(len(elements), np.bool_)
    for members in leaf.sets:
        hits |= _json_in_set(elements, members)
    if leaf.lists and elements.lists is not None:
        nested = StringSet.of(map(json_shredding.canonical, leaf.lists))
        hits |= (elements.kinds == json_shredding.LIST) & nested.contains(elements.lists)
    if not leaf.every:
        return ListView(arrays.offsets, elements.kinds).any(hits)
    return _contains_all(leaf, arrays.offsets, hits, lambda positions, value: _holds(elements.take(positions), value))


def _contains_all(leaf: Contains, offsets: Rows, hits: Mask, equals: Callable[[Rows, Any], Mask]) -> Mask:
    """Return the rows that contain every value, given the `hits`: the elements that equal any of them.

    Each value is compared only with the hits of rows that contain all earlier values.
    """
    positions = np.flatnonzero(hits)
    owners = offsets.searchsorted(positions, "right") - 1
    mask = np.zeros(len(offsets) - 1, np.bool_)
    for value in leaf.values:
        if not len(positions):
            break
        mask[owners] = False
        mask[owners[equals(positions, value)]] = True
        remains = mask[owners]
        positions, owners = positions[remains], owners[remains]
    return mask


def _holds(elements: json_shredding.Shred, value: Any) -> Mask:
    return _is_same(elements, value) if isinstance(value, list) else _json_compare(elements, "==", value)


def _length(leaf: LengthCompare, scope: Scope) -> Truth:
    operand = leaf.operand
    if leaf.width:
        column = scope.column(operand.field_id)
        counts = np.asarray(pc.binary_length(column.values)) // leaf.width
        return Truth(compare_values(counts, leaf.operator, leaf.value), column.valid)
    if operand.kind is OperandKind.JSON:
        lengths = np.diff(json_shredding.lists(scope, operand.field_id, operand.path).offsets)
        known = _valid(operand, scope)
    else:
        column = scope.column(operand.field_id)
        lengths, known = ListView.of(column.values).lengths, column.valid
    return Truth(compare_values(lengths, leaf.operator, leaf.value), known)


def _columns(leaf: ColumnCompare, scope: Scope) -> Truth:
    left, right = _load(leaf.left, scope), _load(leaf.right, scope)
    masks = [mask for mask in (left.known, right.known) if mask is not None]
    value = compare_values(left.values, leaf.operator, right.values)
    for present in (left.present, right.present):
        if present is not None:
            value = value & present
    return Truth(value, np.logical_and.reduce(masks) if masks else None)


def _compare_shifted(leaf: ShiftedCompare, scope: Scope) -> Truth:
    """Evaluate a shifted timestamp comparison. As in Milvus, NULL counts as the epoch and is never UNKNOWN."""
    column = scope.column(leaf.operand.field_id)
    values = column.values if column.valid is None else np.where(column.valid, column.values, 0)
    return Truth(compare_values(add_interval(values, leaf.interval), leaf.operator, leaf.value), None)


def _arithmetic(leaf: Arithmetic, scope: Scope) -> Truth:
    if leaf.operand.kind is OperandKind.JSON:
        return _arithmetic_json(leaf, scope)
    loaded = _load(leaf.operand, scope)
    values = loaded.values
    if leaf.operand.value_type.is_integer:
        values = values.astype(np.int64, copy=False)
    result = _apply(values, leaf.arithmetic, leaf.constant)
    return _present(compare_values(result, leaf.operator, leaf.value), loaded)


def _arithmetic_json(leaf: Arithmetic, scope: Scope) -> Truth:
    """Evaluate JSON arithmetic: in integers if the value and both constants are integers, otherwise in doubles."""
    values, known = _json(leaf.operand, scope, leaf.constant)
    symbol = "==" if leaf.operator == "!=" else leaf.operator
    whole = isinstance(leaf.constant, int) and isinstance(leaf.value, int)
    numbers = values.numbers
    if leaf.arithmetic == "%":
        numbers = _truncate(numbers).astype(np.float64)
    result = _apply(numbers, leaf.arithmetic, float(leaf.constant))
    mask = _is_numeric(values) & compare_values(result, symbol, float(leaf.value))
    if whole:
        exact = compare_values(_apply(values.integers, leaf.arithmetic, leaf.constant), symbol, leaf.value)
        mask = np.where(values.kinds == json_shredding.INTEGER, exact, mask)
    return Truth(~mask if leaf.operator == "!=" else mask, known)


def _truncate(numbers: npt.NDArray[np.float64]) -> npt.NDArray[np.int64]:
    return np.trunc(np.clip(numbers, -(2.0**63), 2.0**63 - 1024)).astype(np.int64)


def _apply(values: npt.NDArray[Any], symbol: str, constant: Any) -> npt.NDArray[Any]:
    """Compute `values symbol constant` with C's integer division and remainder, and silent wraparound."""
    with np.errstate(all="ignore"):
        match symbol:
            case "+":
                return np.asarray(np.add(values, constant))
            case "-":
                return np.asarray(np.subtract(values, constant))
            case "*":
                return np.asarray(np.multiply(values, constant))
            case "&" | "|" | "^" | "<<" | ">>":
                return np.asarray(BITWISE[symbol](values, constant))
            case "%":
                return np.asarray(np.fmod(values, constant))
        if values.dtype.kind != "i":
            return np.asarray(np.divide(values, constant))
        if constant == -1:
            return np.asarray(np.negative(values))
        quotient = values // constant
        inexact = (values % constant != 0) & ((values < 0) != (constant < 0))
        return np.asarray(quotient + inexact)
