"""The JSON document index: the values at every path below a prefix, by type.

Documents are flattened level by level: the members of all objects at a path form one list of keys and one of values,
which is then split by key. An array is indexed by its elements, as `json_contains` needs; objects inside arrays and
array positions are not indexed. Each value type has one section (see `SECTIONS`) that holds the values of all paths,
path after path and sorted within each, and each path records its range.

At a path that no document has, every comparison is false. So the index can answer for such paths too, unless the
documents had more than `PATHS_MAX` paths, or it was built for chosen paths, and so does not cover them all.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from itertools import chain, compress, count
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.cache_miss import FileBlocks, map_gathering_misses
from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.expr.binding.bound_tree import (
    Between,
    Compare,
    Contains,
    Exists,
    InSet,
    IsNull,
    Like,
    Operand,
    OperandKind,
    RowLeaf,
)
from elanus.expr.execution import json_shredding
from elanus.expr.execution.index_lookup import Lookup
from elanus.expr.operators.arrays import take_values
from elanus.index.scalars.base import MASK_COST, MappedIndex
from elanus.index.scalars.contract import IndexedValues, Path
from elanus.index.scalars.dictionary import distinct
from elanus.index.scalars.extract import of_type, shredded
from elanus.index.scalars.file import DocumentPath, ScalarTrailer, value_arrays, write_scalar_index
from elanus.index.scalars.key_pages import KeyPages, KeyPredicate, build_fences
from elanus.index.scalars.lookups import KeyLookups, KeyType
from elanus.index.scalars.postings import SCATTER_COST, group_rows_by_label
from elanus.model.columns import Column, Mask, Rows, Values
from elanus.model.types import DataType

PATHS_MAX: Final = 1024
"""The most JSON paths that one index covers. Filters on further paths scan the column.

A column with more paths typically uses objects as maps, so each of the further paths occurs in few documents.
"""


type Spans = tuple[tuple[int, int], ...]
"""The (start, stop) range that one JSON path occupies in each section of the index file."""


class _Section(NamedTuple):
    """A section of the index file. It has the JSON values of one type: array elements if `is_list`, else scalars."""

    name: str
    value_type: DataType
    is_list: bool


SECTIONS: Final = tuple(
    _Section(f"{label}{'s' if is_list else ''}", value_type, is_list)
    for is_list in (False, True)
    for label, value_type in (("bool", DataType.BOOL), ("double", DataType.DOUBLE), ("text", DataType.VARCHAR))
)
_TYPED_SECTIONS: Final = tuple(
    (number, section, KeyType(section.value_type, of_json=True)) for number, section in enumerate(SECTIONS)
)[::-1]
"""The sections of a JSON index file, one per value type, as (number, section, key type) in the order lookups try them.

Strings come before numbers and booleans, because most constants in filters are strings.
"""
OTHERS: Final = "others"
"""The name of the array in a JSON index file that lists rows whose value at a path is not indexed, such as an object.

EXISTS filters need these rows.
"""
_NO_ROWS: Final[Rows] = np.zeros(0, np.int64)
_EMPTY: Final[dict[DataType, Values]] = {
    DataType.BOOL: np.zeros(0, np.uint8),
    DataType.DOUBLE: np.zeros(0, np.float64),
    DataType.VARCHAR: pa.nulls(0, pa.large_string()),
}


class _Values(NamedTuple):
    """JSON values of one type, for one section of the index file: value i belongs to row owners[i], in row order."""

    values: Values
    owners: Rows


class _PathValues:
    """Collects one JSON path's values by type, and the rows where the path exists with a value of no indexed type."""

    def __init__(self) -> None:
        self.parts: list[list[_Values]] = [[] for _ in SECTIONS]
        self.others: list[Rows] = []

    def add(self, rows: Rows, found: json_shredding.Shred, values: list[Any]) -> None:
        """Add the values that the documents in `rows` have at this JSON path.

        They are passed in two forms: `found` has them as typed arrays, and `values` as Python objects.
        """
        is_array = found.kinds == json_shredding.LIST
        self.others.append(rows[found.solid & ~self._add(rows, found, is_list=False)])
        if is_array.any():
            arrays = list(compress(values, is_array.tobytes()))
            owners = repeat_in_chunks(rows[is_array], np.fromiter(map(len, arrays), np.int64, len(arrays)))
            self._add(owners, json_shredding.classify_values(list(chain.from_iterable(arrays))), is_list=True)

    def _add(self, owners: Rows, found: json_shredding.Shred, *, is_list: bool) -> Mask:
        """Collect the booleans, numbers and strings among the JSON values `found`, and return a mask of those taken.

        Value i belongs to row `owners[i]`. NaN is skipped, since it fails every comparison.
        """
        added = np.zeros(len(found), np.bool_)
        for parts, section in zip(self.parts, SECTIONS, strict=True):
            if section.is_list is is_list:
                fitting = of_type(found, section.value_type) & ~np.isnan(found.numbers)
                positions = np.flatnonzero(fitting)
                if len(positions):
                    values = take_values(shredded(found, section.value_type), positions)
                    parts.append(_Values(values, owners[positions]))
                    added |= fitting
        return added


class _Members(NamedTuple):
    """The JSON `values` at one `path`, and the ascending `rows` to which they belong."""

    path: Path
    rows: Rows
    values: list[Any]


def _flatten_documents(column: Column, prefix: Path) -> tuple[dict[Path, _PathValues], bool]:
    """Collect the values of a JSON column by path, for the paths below `prefix`.

    Also returns whether every path was collected, since at most `PATHS_MAX` are. The rows are read in blocks, and in
    each block the most frequent paths are taken first.
    """
    by_path: defaultdict[Path, _PathValues] = defaultdict(_PathValues)
    knows_all = True
    for start in range(0, len(column), json_shredding.BLOCK_ROWS):
        block = column.slice(start, min(start + json_shredding.BLOCK_ROWS, len(column)))
        tie_breakers = count()
        first = _Members(prefix, start + np.arange(len(block)), json_shredding.decoded_values(block, prefix))
        pending = [(-len(block), next(tie_breakers), first)]
        while pending:
            members = heappop(pending)[-1]
            if members.path not in by_path and len(by_path) >= PATHS_MAX:
                knows_all = False
                continue
            shred = json_shredding.classify_values(members.values)
            by_path[members.path].add(members.rows, shred, members.values)
            for child in _members(members, shred.kinds == json_shredding.OBJECT):
                heappush(pending, (-len(child.rows), next(tie_breakers), child))
    return by_path, knows_all


def _members(at: _Members, is_object: Mask) -> Iterator[_Members]:
    """Yield the values one level below the JSON path `at.path`: one `_Members` for each object key that occurs there.

    `is_object` marks which of `at.values` are objects.
    """
    objects: list[dict[str, Any]] = list(compress(at.values, is_object.tobytes()))
    if not objects:
        return
    owners = repeat_in_chunks(at.rows[is_object], np.fromiter(map(len, objects), np.int64, len(objects)))
    values = list(chain.from_iterable(map(dict.values, objects)))
    coded = pa.array(list(chain.from_iterable(objects)), pa.large_string()).dictionary_encode()
    codes = np.asarray(coded.indices).astype(np.int64)
    order = np.argsort(codes, kind="stable")
    stops = np.cumsum(np.bincount(codes, minlength=len(coded.dictionary)))
    starts = np.concatenate((np.zeros(1, np.int64), stops[:-1]))
    names = coded.dictionary.to_pylist()
    for code in range(len(names)):
        positions = order[starts[code] : stops[code]]
        yield _Members(
            (*at.path, names[code]), owners[positions], [values[position] for position in positions.tolist()]
        )


def document_file(index_type: str, column: Column, prefix: Path) -> Sequence[memoryview]:
    """Build the index file for everything below a path of a JSON column."""
    laid, knows_all = _flatten_documents(column, prefix)
    return _write_documents(index_type, column, prefix, laid, knows_all=knows_all)


def build_path_index(index_type: str, column: Column, paths: Sequence[Path]) -> Sequence[memoryview]:
    """Build the file of an index on the given `paths` of a JSON column.

    The values are decoded exactly as a filter without an index decodes them.
    """
    by_path = {path: _PathValues() for path in paths}
    start = 0
    for block in json_shredding.split_into_blocks(column):
        rows = start + np.arange(len(block))
        for collected, values in zip(by_path.values(), json_shredding.decode_paths(block, list(by_path)), strict=True):
            collected.add(rows, json_shredding.classify_values(values), values)
        start += len(block)
    return _write_documents(index_type, column, (), by_path, knows_all=False)


def _write_documents(
    index_type: str, column: Column, prefix: Path, laid: dict[Path, _PathValues], *, knows_all: bool
) -> Sequence[memoryview]:
    arrays: dict[str, npt.NDArray[Any]] = {}
    fences: dict[str, npt.NDArray[Any]] = {}  # They come last, so that they tend to arrive with the trailer.
    bounds = []
    for number, section in enumerate(SECTIONS):
        keyed = [_keyed(collected.parts[number], section.value_type) for collected in laid.values()]
        bounds.append(np.cumsum([0, *(len(entry.keys) for entry in keyed)]))
        keys = _concatenate([_EMPTY[section.value_type], *(entry.keys for entry in keyed)])
        arrays |= _section_arrays(section, keys, keyed)
        fences |= build_fences(section.name, keys)
    rows = [np.concatenate(collected.others) for collected in laid.values()]
    bounds.append(np.cumsum([0, *map(len, rows)]))
    arrays[OTHERS] = np.concatenate([_NO_ROWS, *rows]).astype(np.uint32)
    paths = tuple(
        DocumentPath(path, tuple((int(ends[position]), int(ends[position + 1])) for ends in bounds))
        for position, path in enumerate(laid)
    )
    trailer = ScalarTrailer(
        index_type, len(column), int(DataType.JSON), path=prefix, is_documents=True, paths=paths, knows_all=knows_all
    )
    return write_scalar_index(
        arrays | fences, trailer, IndexedValues(len(column), DataType.JSON, np.zeros(0), _NO_ROWS, valid=column.valid)
    )


class _Keyed(NamedTuple):
    """The postings of one JSON path: its sorted distinct values (`keys`), their row `counts`, and their `rows`."""

    keys: Values
    counts: Rows
    rows: Rows


def _keyed(parts: Sequence[_Values], value_type: DataType) -> _Keyed:
    if not parts:
        return _Keyed(_EMPTY[value_type], _NO_ROWS, _NO_ROWS)
    dictionary = distinct(_concatenate([part.values for part in parts]))
    groups = group_rows_by_label(dictionary.ordinals, np.concatenate([part.owners for part in parts]))
    return _Keyed(dictionary.keys, np.diff(groups.starts), groups.rows)


def _section_arrays(section: _Section, keys: Values, keyed: Sequence[_Keyed]) -> dict[str, npt.NDArray[Any]]:
    """Return the named arrays in which a JSON index file stores the values of one type (`section`) and their rows.

    `keys` has the distinct values of all paths, path after path. `keyed` has the posting lists of each path.
    """
    starts = np.cumsum(np.concatenate([np.zeros(1, np.int64), *(entry.counts for entry in keyed)]))
    rows = np.concatenate([_NO_ROWS, *(entry.rows for entry in keyed)]).astype(np.uint32)
    return {**value_arrays(section.name, keys), f"{section.name}_starts": starts, f"{section.name}_rows": rows}


def _concatenate(parts: Sequence[Values]) -> Values:
    return np.concatenate(parts) if isinstance(parts[0], np.ndarray) else pa.concat_arrays(parts)


class DocumentIndex(MappedIndex):
    """A memory-mapped index of the values at many paths of a JSON field. Implements `contract.ScalarIndex`."""

    def __init__(self, data: memoryview, verifier: FileBlocks | None = None) -> None:
        super().__init__(data, verifier)
        self._prefix = self.trailer.path or ()
        self._spans = {entry.path: entry.spans for entry in self.trailer.paths}
        self._nowhere = tuple((0, 0) for _ in (*SECTIONS, OTHERS))
        self._pages: dict[tuple[str, int, int], KeyPages] = {}
        """The key readers of the paths that filters have used, by section name and (start, stop) range of keys."""

    def lookup(self, leaf: RowLeaf) -> Lookup | None:
        match leaf:
            case IsNull():
                return self.flags(self.null_rows)
            case Exists(operand):
                spans = self._spans_at(operand)
                return None if spans is None else self._existing(spans)
            case Compare(operand) | Between(operand) | InSet(operand) | Like(operand):
                lookups = self._lookups(operand, leaf)
                return None if lookups is None else lookups.look_up_values(leaf)
            case Contains(operand, values) if values:
                lookups = self._lookups(operand, leaf)
                return None if lookups is None else lookups.of_lists(leaf)
        return None

    def _spans_at(self, operand: Operand) -> Spans | None:
        """Return the (start, stop) range of the operand's JSON path in each file section; None if it is not indexed."""
        if operand.kind is not OperandKind.JSON or operand.path[: len(self._prefix)] != self._prefix:
            return None
        beneath = operand.path[len(self._prefix) :]
        if int in map(type, beneath):
            return None
        return self._spans.get(operand.path, self._nowhere if self.trailer.knows_all else None)

    def _pages_of(self, section: _Section, span: tuple[int, int]) -> KeyPages:
        key = section.name, *span
        if key not in self._pages:
            self._pages[key] = KeyPages(self.file, section.name, f"{section.name}_", range(*span))
        return self._pages[key]

    def _lookups(self, operand: Operand, leaf: KeyPredicate) -> KeyLookups | None:
        """Return an object that evaluates the predicate `leaf` on the indexed values at the JSON path of `operand`.

        It covers only the values that have the same type as the predicate's constants. Returns None if the index cannot
        answer, for example if the filter treats strings such as "1.5" as numbers.
        """
        spans = self._spans_at(operand)
        is_list = isinstance(leaf, Contains)
        if spans is None:
            return None
        for number, section, key_type in _TYPED_SECTIONS:
            casts = operand.numeric_texts and section.value_type is DataType.DOUBLE and not is_list
            if section.is_list is is_list and not casts and key_type.accepts(leaf):
                keys, postings = self._pages_of(section, spans[number]).read(leaf)
                return KeyLookups(self.index_type, self.row_count, section.value_type, True, keys, postings, self.known)
        return None

    def _existing(self, spans: Spans) -> Lookup:
        """Look up the rows that have a non-empty value at one JSON path. `spans` locates the path in the index file."""
        pages = [
            self._pages_of(section, spans[number]) for number, section in enumerate(SECTIONS) if not section.is_list
        ]
        parts = [*map_gathering_misses(KeyPages.read_rows, pages), self.file.read(OTHERS, *spans[-1])]

        def mask() -> Mask:
            exists = np.zeros(self.row_count, np.bool_)
            for rows in parts:
                exists[rows] = True
            return exists

        count = sum(map(len, parts))
        cost = MASK_COST * self.row_count + SCATTER_COST * count
        return Lookup(self.index_type, cost, min(count, self.row_count), mask, lambda: None)
