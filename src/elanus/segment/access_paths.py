"""Access paths in memory: the values of one operand in sorted order, with their rows.

They answer equality, lists, ranges, containment and null tests where no stored index does: in growing segments, in
bundles, and for the numbers and rare JSON paths of sealed segments. A path is built once scans of its operand have
cost about as much as the build, and is cached with the segment's other derived data.

A path is immutable, and covers the first rows of its segment. Later rows become a new sorted run, which absorbs the
runs before it while they are of similar size (the logarithmic method, as in `pk_index`). Strings are Python objects,
so one binary search serves every type, and compares exactly as a scan does.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import partial, reduce
from itertools import chain, compress
from typing import Any, Final, NamedTuple, Protocol

import numpy as np

from elanus.base.chunked_numpy import distinct
from elanus.base.thresholds import Thresholds
from elanus.expr import Lookup, ShredCache
from elanus.expr.binding.bound_tree import Between, Compare, Contains, InSet, IsNull, Operand, OperandKind, Tree
from elanus.expr.execution import json_shredding
from elanus.expr.operators.arrays import ListView
from elanus.expr.operators.sets import BoolSet
from elanus.index.scalars.base import MASK_COST
from elanus.index.scalars.default_indexes import ARRAY_BYTES_MAX, STRING_BYTES_MAX
from elanus.index.scalars.lookups import KeyType
from elanus.index.scalars.postings import SCATTER_COST
from elanus.model.columns import Column, FewStrings, Mask, Rows
from elanus.model.types import DataType
from elanus.segment.field_readers import FieldReader

INDEX_TYPE: Final = "SORTED_IN_MEMORY"
"""The method that EXPLAIN names."""
CONSTANTS_MAX: Final = 256
"""A scan probes a longer list faster than one search for each member."""
BISECTED_MAX: Final = 4
"""Up to this many constants, one search for each costs less than making an array of them."""
STRING_RUN_ROWS_MAX: Final = 1 << 14
"""Sorting this many Python objects holds the GIL for a few milliseconds."""
SCAN_CREDIT_US: Final = 500.0
"""What each scan of an operand allows its path to cost."""
CREDITED_PATHS_MAX: Final = 64

_NUMBER_US: Final = 0.08
_STRING_US: Final = 0.4
_DOCUMENT_US: Final = 1.5
"""The cost of adding one row to a path."""
_STRING_OBJECT_BYTES: Final = 56
_NULLS, _VALUES, _ELEMENTS = "sorted nulls", "sorted values", "sorted elements"
_CREDITS: Final = "scan credits"
_FIELD_TYPE: Final = KeyType(DataType.NONE, of_json=False)
_JSON_TYPES: Final = {
    KeyType(DataType.VARCHAR, of_json=True): frozenset((str,)),
    KeyType(DataType.DOUBLE, of_json=True): frozenset((int, float)),
    KeyType(DataType.BOOL, of_json=True): frozenset((bool,)),
}
_NO_ROWS: Final = np.empty(0, np.int64)

type PathKey = tuple[int, json_shredding.Path, str]
"""A field id, a JSON path, and which of the values there are sorted."""
PathLeaf = Compare | Between | InSet | Contains | IsNull


class PathSource(Protocol):
    """What a path needs of a `SegmentReader`."""

    row_count: int
    prepared: dict[object, Any]

    @property
    def derived(self) -> ShredCache: ...

    def column(self, field_id: int) -> Column: ...

    def field_reader(self, field_id: int) -> FieldReader: ...

    def is_loaded(self, field_id: int) -> bool: ...

    def value_bytes(self, field_id: int) -> float: ...


class _Run(NamedTuple):
    """Ascending values, and the row of each. The rows of equal values ascend too."""

    values: np.ndarray
    rows: Rows


class AccessPath:
    """The values in the first `row_count` rows, as runs for each of their types."""

    __slots__ = ("nbytes", "row_count", "runs")

    def __init__(self, row_count: int, runs: dict[KeyType, tuple[_Run, ...]], nbytes: int) -> None:
        self.row_count = row_count
        self.runs = runs
        self.nbytes = nbytes


_EMPTY: Final = AccessPath(0, {}, 0)


def path_key(leaf: Tree) -> PathKey | None:
    """Return the key of the path that could answer the predicate, or None if none could."""
    if not isinstance(leaf, PathLeaf):
        return None
    operand = leaf.operand
    if operand.kind is OperandKind.ELEMENT or operand.numeric_texts:
        return None
    if isinstance(leaf, IsNull):
        return operand.field_id, (), _NULLS
    if isinstance(leaf, Contains):
        return (operand.field_id, operand.path, _ELEMENTS) if 0 < len(leaf.values) <= CONSTANTS_MAX else None
    if isinstance(leaf, InSet) and not isinstance(leaf.values, BoolSet) and len(leaf.values.values) > CONSTANTS_MAX:
        return None
    return None if operand.data_type is DataType.ARRAY else (operand.field_id, operand.path, _VALUES)


# --- lookups --------------------------------------------------------------------------------------------------------
def look_up(source: PathSource, cache: ShredCache, leaf: Any) -> Lookup | None:
    """Return the lookup for a predicate other than `!=`, if the source has a path that answers it for all its rows."""
    key, row_count = path_key(leaf), source.row_count
    path = None if key is None else cache.get(key, AccessPath)
    if path is None or path.row_count < row_count:
        return None
    if isinstance(leaf, IsNull):
        spans = [run.rows for run in path.runs.get(_FIELD_TYPE, ())]
        known: Any = _never_unknown
    else:
        for key_type in _JSON_TYPES if leaf.operand.kind is OperandKind.JSON else (_FIELD_TYPE,):
            if key_type.accepts(leaf):
                break
        else:
            return None
        runs = path.runs.get(key_type, ())
        known = partial(_find_known, source, leaf.operand.field_id)
        if isinstance(leaf, Contains) and leaf.every and len(leaf.values) > 1:
            return _look_up_all([_find_equal(runs, (value,)) for value in leaf.values], row_count, known)
        spans = _find_spans(runs, leaf)
    count = sum(map(len, spans))
    cost = MASK_COST * row_count + SCATTER_COST * count
    rows = partial(_list_rows, spans, row_count, isinstance(leaf, Contains))
    return Lookup(INDEX_TYPE, cost, count, partial(_build_mask, spans, row_count), known, rows=rows)


def _find_spans(runs: Sequence[_Run], leaf: Compare | Between | InSet | Contains) -> list[Rows]:
    """Return the rows that match, as slices of the runs."""
    if isinstance(leaf, Contains):
        return _find_equal(runs, leaf.values)
    if isinstance(leaf, InSet):
        members = leaf.values
        if isinstance(members, BoolSet):
            return _find_equal(runs, [False] * members.has_false + [True] * members.has_true)
        return _find_equal(runs, members.values.tolist())
    spans = []
    for values, rows in runs:
        start, stop = 0, len(values)
        if isinstance(leaf, Between):
            start = (bisect_left if leaf.lower_inclusive else bisect_right)(values, leaf.lower)
            stop = (bisect_right if leaf.upper_inclusive else bisect_left)(values, leaf.upper)
        else:
            if leaf.operator not in ("<", "<="):
                start = (bisect_right if leaf.operator == ">" else bisect_left)(values, leaf.value)
            if leaf.operator not in (">", ">="):
                stop = (bisect_left if leaf.operator == "<" else bisect_right)(values, leaf.value, start)
        if start < stop:
            spans.append(rows[start:stop])
    return spans


def _find_equal(runs: Sequence[_Run], constants: Sequence[Any]) -> list[Rows]:
    spans = []
    needles = _as_needles(constants, runs[0].values.dtype) if runs and len(constants) > BISECTED_MAX else None
    for values, rows in runs:
        if needles is None:
            for constant in constants:
                start = bisect_left(values, constant)
                if start < len(values) and values[start] == constant:
                    spans.append(rows[start : bisect_right(values, constant, start)])
        else:
            starts, stops = values.searchsorted(needles), values.searchsorted(needles, "right")
            has_rows = starts < stops
            spans += map(rows.__getitem__, map(slice, starts[has_rows].tolist(), stops[has_rows].tolist()))
    return spans


def _as_needles(constants: Sequence[Any], dtype: np.dtype[Any]) -> np.ndarray | None:
    """Return the constants that a column of this dtype can hold, in that dtype, or None if they are of another kind.

    With any other dtype, `searchsorted` would convert the whole column.
    """
    if dtype.kind == "O":
        return np.array(constants, dtype)
    needles = np.array(constants)
    if dtype.kind == "f" and needles.dtype.kind in "if":
        with np.errstate(over="ignore"):
            return needles.astype(np.float64).astype(dtype)  # As a single constant is rounded.
    if dtype.kind == needles.dtype.kind == "i":
        narrowed = needles.astype(dtype)
        return np.asarray(narrowed[narrowed == needles])
    return None


def _look_up_all(spans_by_value: list[list[Rows]], row_count: int, known: Any) -> Lookup:
    """Look up the rows that contain each of several values."""
    counts = [sum(map(len, spans)) for spans in spans_by_value]

    def list_rows() -> Rows:
        lists = [_list_rows(spans, row_count, True) for spans in spans_by_value]
        return reduce(partial(np.intersect1d, assume_unique=True), lists)

    cost = MASK_COST * row_count + SCATTER_COST * sum(counts)
    # The longest list has to be sorted, so it decides whether listing pays.
    return Lookup(INDEX_TYPE, cost, max(counts), lambda: _build_mask([list_rows()], row_count), known, rows=list_rows)


def _list_rows(spans: Sequence[Rows], row_count: int, may_repeat: bool) -> Rows:
    if not spans:
        return _NO_ROWS
    rows = spans[0].copy() if len(spans) == 1 else np.concatenate(spans)
    if may_repeat:
        rows = distinct(rows)
    else:
        rows.sort()
    return rows[: rows.searchsorted(row_count)] if len(rows) and rows.item(-1) >= row_count else rows


def _build_mask(spans: Sequence[Rows], row_count: int) -> Mask:
    mask = np.zeros(row_count, np.bool_)
    for rows in spans if len(spans) <= BISECTED_MAX else [np.concatenate(spans)]:
        mask[rows[rows < row_count]] = True  # A later read may have extended the path.
    return mask


def _find_known(source: PathSource, field_id: int) -> Mask | None:
    return source.column(field_id).valid


def _never_unknown() -> None:
    return None


# --- building -------------------------------------------------------------------------------------------------------
def plan_extension(source: PathSource, leaf: Tree, thresholds: Thresholds) -> tuple[float, Any] | None:
    """Count a scan that a path would have saved. If that makes it due, return the step that builds or extends it.

    Call it on the event loop. The step may run on any thread, and caches the path.
    """
    key = path_key(leaf)
    if key is None or source.row_count > thresholds.sorted_rows_max or not source.is_loaded(key[0]):
        return None
    assert isinstance(leaf, PathLeaf)
    cache = source.derived
    path = cache.get(key, AccessPath)
    cost_us = _estimate_row_us(leaf.operand, key) * (source.row_count - (path or _EMPTY).row_count)
    if cost_us <= 0:
        return None
    credits = source.prepared.setdefault(_CREDITS, {})
    credit_us = credits.pop(key, 0.0) + SCAN_CREDIT_US
    if cost_us > credit_us or (path is None and (credit_us == SCAN_CREDIT_US or _is_wide(source, leaf.operand, key))):
        if len(credits) >= CREDITED_PATHS_MAX:
            credits.clear()
        credits[key] = credit_us
        return None
    return cost_us, partial(_extend, source, cache, leaf.operand, key, path or _EMPTY, thresholds.run_rows_min)


def _estimate_row_us(operand: Operand, key: PathKey) -> float:
    if key[2] == _NULLS:
        return _NUMBER_US
    if operand.kind is OperandKind.JSON or operand.data_type is DataType.ARRAY:
        return _DOCUMENT_US
    return _STRING_US if operand.data_type.is_string else _NUMBER_US


def _is_wide(source: PathSource, operand: Operand, key: PathKey) -> bool:
    """Return whether the values are content, which a path would only repeat."""
    if key[2] == _NULLS or operand.kind is OperandKind.JSON:
        return False
    return source.value_bytes(key[0]) > (ARRAY_BYTES_MAX if key[2] == _ELEMENTS else STRING_BYTES_MAX)


def _extend(
    source: PathSource, cache: ShredCache, operand: Operand, key: PathKey, path: AccessPath, run_rows_min: int
) -> None:
    """Cache the path with the rows that it lacks."""
    runs, size_bytes = dict(path.runs), path.nbytes
    for start in range(path.row_count, source.row_count, STRING_RUN_ROWS_MAX):
        rows = np.arange(start, min(start + STRING_RUN_ROWS_MAX, source.row_count))
        for key_type, values, owners in _read_values(source, operand, key, rows):
            if values.dtype.kind == "f":  # NaN fails every comparison.
                is_number = values == values
                values, owners = values[is_number], owners[is_number]
            size_bytes += values.nbytes + owners.nbytes
            if values.dtype.kind == "O":
                size_bytes += sum(map(len, values)) + _STRING_OBJECT_BYTES * len(values)
            runs[key_type] = _add_run(runs.get(key_type, ()), values, owners, run_rows_min)
    cache.put(key, AccessPath(source.row_count, runs, size_bytes))


def _add_run(runs: tuple[_Run, ...], values: np.ndarray, rows: Rows, run_rows_min: int) -> tuple[_Run, ...]:
    while runs and len(runs[-1].rows) < max(2 * len(rows), run_rows_min):
        if values.dtype.kind == "O" and len(runs[-1].rows) + len(rows) > STRING_RUN_ROWS_MAX:
            break
        values, rows = np.concatenate((runs[-1].values, values)), np.concatenate((runs[-1].rows, rows))
        runs = runs[:-1]
    order = values.argsort(kind="stable")  # Timsort, which only merges what is sorted already.
    return (*runs, _Run(values[order], rows[order]))


def _read_values(
    source: PathSource, operand: Operand, key: PathKey, rows: Rows
) -> Iterator[tuple[KeyType, np.ndarray, Rows]]:
    """Yield the non-null values of these rows by type, each with its row."""
    if key[2] == _NULLS:
        valid = source.column(operand.field_id).valid
        nulls = _NO_ROWS if valid is None else rows[~valid[rows]]
        yield _FIELD_TYPE, np.zeros(len(nulls), np.bool_), nulls
        return
    column = source.field_reader(operand.field_id).take(rows)
    if column.valid is not None:
        column, rows = column.take(column.valid.nonzero()[0]), rows[column.valid]
    if operand.kind is OperandKind.JSON:
        yield from _read_json(column, operand.path, rows, is_list=key[2] == _ELEMENTS)
    elif isinstance(column, FewStrings):
        yield _FIELD_TYPE, np.array(list(map(bytes.decode, column.items)), np.object_), rows
    elif key[2] == _VALUES:
        yield _FIELD_TYPE, _as_array(column.values), rows
    elif len(rows):
        lists = ListView.of(column.values)
        is_present = slice(None) if lists.non_null is None else lists.non_null
        yield _FIELD_TYPE, _as_array(lists.flat)[is_present], rows.repeat(lists.lengths)[is_present]


def _as_array(values: Any) -> np.ndarray:
    return values if isinstance(values, np.ndarray) else np.asarray(values.to_numpy(zero_copy_only=False))


def _read_json(
    column: Column, path: json_shredding.Path, rows: Rows, *, is_list: bool
) -> Iterator[tuple[KeyType, np.ndarray, Rows]]:
    values: list[Any] = []
    for block in [column] if isinstance(column, FewStrings) else json_shredding.split_into_blocks(column):
        values += json_shredding.decoded_values(block, path)
    if is_list:
        lists = [value if type(value) is list else () for value in values]
        values, rows = list(chain.from_iterable(lists)), rows.repeat(list(map(len, lists)))
    for key_type, types in _JSON_TYPES.items():
        has_type = list(map(types.__contains__, map(type, values)))
        if any(has_type):
            typed = list(compress(values, has_type))
            if key_type.value_type is DataType.DOUBLE:
                array = json_shredding.as_doubles(typed)
            else:
                array = np.array(typed, np.object_ if str in types else np.bool_)
            yield key_type, array, rows[has_type]
