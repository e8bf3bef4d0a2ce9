"""JSON shredding: decodes paths of JSON columns into typed columns.

Arrow joins a block of documents into one JSON array, and msgspec decodes it in C with a type that names only the paths,
so everything else is skipped rather than built. The little per-row Python code (picking the leaf and its type) runs
once per source and path, because the result is cached in the source's `ShredCache`. A growing source extends
the cached result by its new rows.

msgspec rejects some valid JSON (a number beyond the double range, a lone surrogate, very deep nesting), which fails the
whole block. Such a block is decoded one document at a time: the number becomes infinity, the surrogate becomes `?`, and
a document too deep for the stack has no value at any path.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain, compress
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.errors import CorruptedError
from elanus.base.jit import is_compiled
from elanus.base.runtime.core_reservation import LONG_WORK
from elanus.expr.column_source import Scope, Source, find_cache
from elanus.expr.compiled import scan
from elanus.expr.operators.arrays import take_values
from elanus.expr.parsing.parse_tree import PathStep
from elanus.model.columns import Column, FewStrings, Mask, Rows

BLOCK_ROWS: Final = 1 << 16
BLOCK_BYTES: Final = 1 << 20
"""The documents whose values exist as Python objects at once."""
DECODED_BYTES_MAX: Final = 1 << 17
"""Decoding this much in one call holds the GIL for about half a millisecond."""
PATH_TYPES_MAX: Final = 256
TYPED_STEPS_MAX: Final = 32
"""Longer paths use the per-document decoder, because msgspec builds nested decoders recursively."""
NARROW_FACTOR: Final = 8
SCAN_ROWS_MIN: Final = 1 << 16
"""With fewer documents, decoding them is faster than loading numba."""
UNSURE_SHARE: Final = 2
"""A kernel scan is abandoned if more than one in this many documents has to be decoded anyway."""

MISSING, BOOL, INTEGER, FLOAT, STRING, LIST, OBJECT = range(7)
_CODES: Final[dict[type, int]] = {
    type(None): MISSING,
    bool: BOOL,
    int: INTEGER,
    float: FLOAT,
    str: STRING,
    list: LIST,
    dict: OBJECT,
}
_SCALAR_TYPES: Final = frozenset({bool, int, float, str})
DIGITS_MAX: Final = 4300
"""The length of the longest integer, with its sign, that Python parses."""
_INT64_LIMIT: Final = 1 << 63
_BLANKS: Final = " \t\r\n"
_NUMBER: Final = r"^-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?$"
"""The JSON number grammar."""

Path = tuple[PathStep, ...]


@dataclass(frozen=True, slots=True)
class Shred:
    """One JSON value per row, as typed columns.

    `kinds` holds the codes above, with null counted as missing. `integers` is set for BOOL (0, 1) and INTEGER,
    `numbers` for INTEGER and FLOAT, and `strings` for STRING; other entries are placeholders. `solid` is the result of
    EXISTS: not missing and not recursively empty. `lists` holds canonical JSON for LIST.
    """

    kinds: npt.NDArray[np.uint8]
    integers: npt.NDArray[np.int64]
    numbers: npt.NDArray[np.float64]
    strings: pa.Array
    solid: Mask
    lists: pa.Array | None = None

    def __len__(self) -> int:
        return len(self.kinds)

    @property
    def nbytes(self) -> int:
        """Size in memory."""
        lists = 0 if self.lists is None else self.lists.nbytes
        return int(self.kinds.nbytes * 18 + self.strings.nbytes + lists)

    def append(self, later: Shred) -> Shred:
        """Return these values followed by `later`."""
        return _concatenate([self, later])

    def slice(self, start: int, stop: int) -> Shred:
        """Return the rows [start, stop) without copying."""
        span = np.s_[start:stop]
        lists = None if self.lists is None else self.lists[span]
        return Shred(
            self.kinds[span], self.integers[span], self.numbers[span], self.strings[span], self.solid[span], lists
        )

    def take(self, rows: Rows, *, texts: bool = True) -> Shred:
        """Return the values at these rows. `strings` is expensive to gather, so it is left empty unless `texts`."""
        return Shred(
            self.kinds[rows],
            self.integers[rows],
            self.numbers[rows],
            take_values(self.strings, rows) if texts else self.strings.slice(0, 0),
            self.solid[rows],
            None if self.lists is None else take_values(self.lists, rows),
        )


@dataclass(frozen=True, slots=True)
class ListShred:
    """One JSON array per row, as offsets into the flat `elements` like `ListView`. Non-array rows are empty."""

    is_list: Mask
    is_missing: Mask
    offsets: npt.NDArray[np.int64]
    elements: Shred

    @property
    def nbytes(self) -> int:
        """Size in memory."""
        return int(self.is_list.nbytes * 2 + self.offsets.nbytes + self.elements.nbytes)

    def __len__(self) -> int:
        return len(self.is_list)

    def append(self, later: ListShred) -> ListShred:
        """Return these arrays followed by `later`."""
        return _concatenate_lists([self, later])

    def slice(self, start: int, stop: int) -> ListShred:
        """Return the rows [start, stop) without copying their elements."""
        offsets = self.offsets[start : stop + 1]
        elements = self.elements.slice(offsets.item(0), offsets.item(-1))
        return ListShred(self.is_list[start:stop], self.is_missing[start:stop], offsets - offsets[0], elements)

    def take(self, rows: Rows) -> ListShred:
        """Return the arrays at these rows."""
        lengths = np.diff(self.offsets)[rows]
        offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(lengths)))
        positions = np.arange(offsets[-1]) + repeat_in_chunks(self.offsets[:-1][rows] - offsets[:-1], lengths)
        return ListShred(self.is_list[rows], self.is_missing[rows], offsets, self.elements.take(positions))


def scalars(scope: Scope, field_id: int, path: Path, *, texts: bool, numeric_texts: bool = False) -> Shred:
    """Return the values at `path`, using the source's cache if it has one.

    `strings` may be empty unless `texts`. With `numeric_texts`, `with_numbers` is applied.
    """

    def made(column: Column) -> Shred:
        found = shred_column(column, path)
        return with_numbers(found) if numeric_texts else found

    key = (field_id, path, "numbers" if numeric_texts else "scalars")
    shred = _shred_source(scope, key, Shred, made)
    if shred is None:
        return made(scope.column(field_id))
    return shred if scope.rows is None else shred.take(scope.rows, texts=texts)


def with_numbers(found: Shred) -> Shred:
    """Convert numeric strings to doubles, ignoring surrounding whitespace."""
    rows = np.flatnonzero(found.kinds == STRING)
    texts = pc.utf8_trim(take_values(found.strings, rows), _BLANKS)
    spelled = np.asarray(pc.match_substring_regex(texts, _NUMBER).to_numpy(zero_copy_only=False), np.bool_)
    if not spelled.any():
        return found
    kinds, numbers = found.kinds.copy(), found.numbers.copy()
    kinds[rows[spelled]] = FLOAT
    numbers[rows[spelled]] = pc.cast(texts.filter(pa.array(spelled)), pa.float64())
    return replace(found, kinds=kinds, numbers=numbers)


def lists(scope: Scope, field_id: int, path: Path) -> ListShred:
    """Return the arrays at `path`, using the source's cache if it has one."""
    shred = _shred_source(scope, (field_id, path, "lists"), ListShred, lambda column: shred_lists(column, path))
    if shred is None:
        return shred_lists(scope.column(field_id), path)
    return shred if scope.rows is None else shred.take(scope.rows)


def _shred_source[AnyShred: (Shred, ListShred)](
    scope: Scope, key: tuple[int, Path, str], kind: type[AnyShred], parse: Callable[[Column], AnyShred]
) -> AnyShred | None:
    """Return a path's values in all rows of the scope's source, parsing and caching those that the cache lacks.

    Return None if the caller should parse just the scope's rows. Extending an entry copies it, so that is left to a
    scan which reads a good share of it.
    """
    cache, start = find_cache(scope.source)
    if cache is None:
        return None
    stop = start + scope.source.row_count
    shred = cache.get(key, kind)
    if shred is None or len(shred) < stop:
        if scope.count * NARROW_FACTOR < stop:
            return None
        column = getattr(scope.source, "whole_column", scope.source.column)(key[0])
        shred = parse(column) if shred is None else shred.append(parse(column.slice(len(shred), stop)))
        cache.put(key, shred)
    return shred if len(shred) == stop - start else shred.slice(start, stop)


def count_uncached_rows(source: Source, field_id: int, path: Path, *, lists: bool) -> int:
    """Return how many of the source's documents `scalars`, or `lists`, would have to parse."""
    cache, start = find_cache(source)
    if cache is None:
        return source.row_count
    shred = cache.get((field_id, path, "lists"), ListShred) if lists else cache.get((field_id, path, "scalars"), Shred)
    stop = start + source.row_count
    missing_count = max(0, stop - (0 if shred is None else len(shred)))
    return source.row_count if missing_count and source.row_count * NARROW_FACTOR < stop else missing_count


def shred_column(column: Column, path: Path) -> Shred:
    """Shred `path` of a JSON column. Large columns use the scan kernel, if compiled, and decode only the rest."""
    if len(column) < SCAN_ROWS_MIN or not is_compiled():
        return decoded_column(column, path)
    return scanned_column(column, path) or decoded_column(column, path)


def scanned_column(column: Column, path: Path) -> Shred | None:
    """Shred with `compiled.scan.locate`; return None if it can handle too few of the documents."""
    documents: pa.Array = column.values
    _, offset_buffer, data_buffer = documents.buffers()
    count = len(column)
    offsets = np.frombuffer(offset_buffer, np.int64, count + 1, documents.offset * 8)
    data = np.frombuffer(data_buffer, np.uint8)
    offsets.flags.writeable = data.flags.writeable = False  # so that numba compiles only one signature
    positions = scan.ScanOutput(np.empty(count, np.uint8), *(np.empty(count, np.int64) for _ in range(3)))
    scan.locate.soon(scan.Documents(data, offsets), _steps(path), positions)
    kinds, starts, ends, integers = positions
    if column.valid is not None:
        kinds[~column.valid], integers[~column.valid] = MISSING, 0
    unsure = np.flatnonzero(kinds == scan.UNSURE)
    if len(unsure) * UNSURE_SHARE > count:
        return None
    doubles = np.flatnonzero(kinds == FLOAT)
    numbers = np.where(kinds == INTEGER, integers, 0).astype(np.float64)
    quoted = kinds == STRING
    try:
        numbers[doubles] = pc.cast(_slices(data_buffer, starts[doubles], ends[doubles]), pa.float64())
        strings = _slices(data_buffer, starts, np.where(quoted, ends, starts)) if quoted.any() else _no_texts(count)
    except pa.ArrowInvalid:
        return None
    found = Shred(kinds, integers, numbers, strings, np.asarray(kinds != MISSING))
    return _overwrite_rows(found, unsure, decoded_column(column.take(unsure), path)) if len(unsure) else found


def _steps(path: Path) -> scan.Steps:
    """Encode a path for `locate`."""
    keys, steps = b"", np.zeros((len(path), 3), np.int64)
    for number, step in enumerate(path):
        if isinstance(step, int):
            steps[number, 2] = step
        else:
            name = step.encode()
            steps[number] = len(keys), len(keys) + len(name), -1
            keys += name
    return scan.Steps(np.frombuffer(keys, np.uint8), steps)


def _slices(data: pa.Buffer, starts: npt.NDArray[np.int64], ends: npt.NDArray[np.int64]) -> pa.Array:
    """Return the ascending slices data[starts[i]:ends[i]] as strings. Raises ArrowInvalid on invalid UTF-8."""
    if not len(starts):
        return pa.array([], pa.large_string())
    # The bounds cut the data into slices, of which every other one is wanted.
    bounds = np.column_stack((starts, ends)).reshape(-1)
    chunks = pa.LargeBinaryArray.from_buffers(pa.large_binary(), len(bounds) - 1, [None, pa.py_buffer(bounds), data])
    return chunks.take(pa.array(np.arange(0, len(bounds), 2))).cast(pa.large_string())


def _overwrite_rows(found: Shred, rows: Rows, rest: Shred) -> Shred:
    """Overwrite `rows` of `found` with the values in `rest`."""
    found.kinds[rows], found.integers[rows], found.numbers[rows] = rest.kinds, rest.integers, rest.numbers
    found.solid[rows] = rest.solid
    positions = np.arange(len(found))
    positions[rows] = len(found) + np.arange(len(rows))
    strings = pa.concat_arrays([found.strings, rest.strings]).take(pa.array(positions))
    return Shred(found.kinds, found.integers, found.numbers, strings, found.solid)


def decoded_column(column: Column, path: Path) -> Shred:
    """Shred `path` by decoding every document."""
    blocks = [classify_values(decoded_values(block, path)) for block in split_into_blocks(column)]
    return blocks[0] if len(blocks) == 1 else _concatenate(blocks)


def shred_lists(column: Column, path: Path) -> ListShred:
    """Decode the arrays at `path` of a JSON column."""
    return _concatenate_lists([classify_lists(decoded_values(block, path)) for block in split_into_blocks(column)])


def _concatenate_lists(parts: Sequence[ListShred]) -> ListShred:
    lengths = np.concatenate([np.diff(part.offsets) for part in parts])
    return ListShred(
        np.concatenate([part.is_list for part in parts]),
        np.concatenate([part.is_missing for part in parts]),
        np.concatenate((np.zeros(1, np.int64), np.cumsum(lengths))),
        _concatenate([part.elements for part in parts]),
    )


def split_into_blocks(column: Column) -> list[Column]:
    """Return at least one consecutive part of a JSON column, each of about `BLOCK_BYTES` at most."""
    size_bytes = max(1, column.values.nbytes)
    step = max(1, min(BLOCK_ROWS, len(column) * BLOCK_BYTES // size_bytes))
    return [column.slice(start, min(start + step, len(column))) for start in range(0, max(len(column), 1), step)]


def _concatenate(blocks: Sequence[Shred]) -> Shred:
    parts = [block.lists for block in blocks]
    return Shred(
        np.concatenate([block.kinds for block in blocks]),
        np.concatenate([block.integers for block in blocks]),
        np.concatenate([block.numbers for block in blocks]),
        pa.concat_arrays([block.strings for block in blocks]),
        np.concatenate([block.solid for block in blocks]),
        None if any(part is None for part in parts) else pa.concat_arrays(parts),
    )


def decoded_values(column: Column, path: Path) -> list[Any]:
    """Return each row's value at `path` as a Python object, or None if it is missing or null."""
    (values,) = decode_paths(column, (path,))
    return values


def decode_paths(column: Column, paths: Sequence[Path]) -> Iterator[list[Any]]:
    """Yield what `decoded_values` returns for each path, from one pass over the text if msgspec can decode it."""
    documents = _fill_nulls(column) if len(column) else []
    typed_paths = tuple(filter(_is_typed, paths))
    decoder, shape = _decoder(typed_paths)
    decoded = _decode_all(decoder, documents) if typed_paths and len(column) else None
    for path in paths:
        if decoded is not None and path in typed_paths:
            yield _take_path(decoded, shape, path)
        elif len(typed_paths) > 1 and path in typed_paths:  # The value that it rejects may be another path's.
            yield decoded_values(column, path)
        else:
            yield _walk_all(documents, path)


def _take_path(values: list[Any], shape: _Shape, path: Path) -> list[Any]:
    """Return each value's part at `path`, or None where it has none. The values were decoded by `shape`."""
    for step in path:
        struct = shape.struct
        if isinstance(step, int):
            values = [value[step] if type(value) is list and len(value) > step else None for value in values]
            shape = shape.element or _WHOLE
        elif struct is None:
            values = [value.get(step) if type(value) is dict else None for value in values]
        else:
            read_member, shape = shape.members[step]
            values = [read_member(value) if type(value) is struct else None for value in values]
    return values


def _decode_all(decoder: msgspec.json.Decoder[Any], documents: list[bytes] | pa.Array) -> list[Any] | None:
    """Decode one or more documents, in calls of about `DECODED_BYTES_MAX`. Return None if msgspec rejects one."""
    size_bytes = sum(map(len, documents)) if isinstance(documents, list) else documents.nbytes
    step = max(1, len(documents) * DECODED_BYTES_MAX // size_bytes)
    values: list[Any] = []
    for start in range(0, len(documents), step):
        LONG_WORK.pause()
        try:
            values += decoder.decode(b"[" + _join_documents(documents[start : start + step]) + b"]")
        except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
            return None
    return values


def _fill_nulls(column: Column) -> list[bytes] | pa.Array:
    """Return the documents, with `null` for those that are null or empty."""
    if isinstance(column, FewStrings) and column.valid is None and all(column.items):
        return column.items
    documents: pa.Array = column.values
    filled = np.asarray(pc.greater(pc.binary_length(documents), 0).to_numpy(zero_copy_only=False))
    if column.valid is not None:
        filled &= column.valid
    return documents if filled.all() else pc.if_else(pa.array(filled), documents, pa.scalar(b"null", documents.type))


def _join_documents(documents: list[bytes] | pa.Array) -> bytes | memoryview:
    if isinstance(documents, list):
        return b",".join(documents)
    whole = pa.LargeListArray.from_arrays(pa.array([0, len(documents)], pa.int64()), documents)
    return memoryview(pc.binary_join(whole, pa.scalar(b",", documents.type))[0].as_buffer())


def _walk_all(documents: list[bytes] | pa.Array, path: Path) -> list[Any]:
    return [_walk(document, path) for document in (documents if isinstance(documents, list) else documents.to_pylist())]


def _is_plain(step: PathStep) -> bool:
    """Return whether a key needs no JSON escapes, which msgspec's field names cannot contain."""
    return isinstance(step, int) or (step.isprintable() and '"' not in step and "\\" not in step)


def _is_typed(path: Path) -> bool:
    """Return whether a typed decoder can follow the path."""
    return len(path) <= TYPED_STEPS_MAX and all(map(_is_plain, path))


class _Shape(NamedTuple):
    """The type `kind` by which msgspec builds only some paths of a value, and skips all else.

    An object becomes a `struct`. `members` has, by key, the function that reads the struct's field, and its shape.
    `element` is the shape of an array's elements, if a path leads through them.
    """

    kind: Any
    struct: Any
    members: Mapping[str, tuple[Callable[[Any], Any], _Shape]]
    element: _Shape | None


_WHOLE: Final = _Shape(Any, None, {}, None)
"""The shape of a value at which a path ends."""


@lru_cache(maxsize=PATH_TYPES_MAX)
def _decoder(paths: tuple[Path, ...]) -> tuple[msgspec.json.Decoder[Any], _Shape]:
    """Return a decoder for an array of documents that builds only `paths`, and the shape of a document."""
    shape = _build_shape(paths)
    kind: Any = shape.kind
    return msgspec.json.Decoder(list[kind]), shape


def _build_shape(paths: Sequence[Path]) -> _Shape:
    if () in paths:
        return _WHOLE
    fields: list[tuple[str, Any, Any]] = []
    members = {}
    for key in dict.fromkeys(path[0] for path in paths):
        if isinstance(key, str):
            name = f"member_{len(fields)}"
            member = _build_shape([path[1:] for path in paths if path[0] == key])
            fields.append((name, member.kind, msgspec.field(name=key, default=None)))
            members[key] = attrgetter(name), member
    struct: Any = msgspec.defstruct("Members", fields, gc=False)
    element_paths = [path[1:] for path in paths if isinstance(path[0], int)]
    element = _build_shape(element_paths) if element_paths else None
    element_kind: Any = msgspec.Raw if element is None else element.kind
    return _Shape(struct | list[element_kind] | None | bool | int | float | str, struct, members, element)


def _walk(document: bytes, path: Path) -> Any:
    """Return the value at `path` of one document without the typed decoder; None if it overflows the stack."""
    try:
        value = json.loads(document.decode("utf-8", "replace"), strict=False, parse_int=_whole)
    except ValueError as error:
        raise CorruptedError(f"a stored JSON document cannot be decoded: {error}") from error
    except RecursionError:
        return None
    for step in path:
        if isinstance(step, str):
            value = value.get(step) if isinstance(value, dict) else None
        else:
            value = value[step] if isinstance(value, list) and len(value) > step else None
    return _printable(value)


def _whole(digits: str) -> int | float:
    """Parse an integer, or return infinity if it is too long for Python to parse."""
    return int(digits) if len(digits) <= DIGITS_MAX else float(digits)


def _printable(value: Any) -> Any:
    """Replace lone surrogates, which JSON can represent but UTF-8 cannot. Containers are modified in place."""
    root = [value]
    pending: list[Any] = [root]
    while pending:
        container = pending.pop()
        if isinstance(container, dict):
            members = {key.encode("utf-8", "replace").decode(): item for key, item in container.items()}
            container.clear()
            container.update(members)
        for key, item in container.items() if isinstance(container, dict) else enumerate(container):
            if isinstance(item, str):
                container[key] = item.encode("utf-8", "replace").decode()
            elif isinstance(item, list | dict):
                pending.append(item)
    return root[0]


def classify_values(values: list[Any]) -> Shred:
    """Convert decoded values to a `Shred`."""
    LONG_WORK.pause()
    count = len(values)
    kinds = _kinds(values)
    integers, numbers = np.zeros(count, np.int64), np.zeros(count, np.float64)
    solid = np.asarray(kinds != MISSING)
    doubles = kinds == FLOAT
    whole = np.flatnonzero(kinds == INTEGER)
    if len(whole):
        picked = _chosen(values, kinds == INTEGER)
        try:
            integers[whole] = np.fromiter(picked, np.int64, len(picked))
        except OverflowError:
            fits = np.array([-_INT64_LIMIT <= value < _INT64_LIMIT for value in picked])
            numbers[whole[~fits]] = [_as_float(value) for value in _chosen(picked, ~fits)]
            kinds[whole[~fits]] = FLOAT
            whole = whole[fits]
            integers[whole] = _chosen(picked, fits)
        numbers[whole] = integers[whole]
    numbers[doubles] = _chosen(values, doubles)
    truth = kinds == BOOL
    integers[truth] = _chosen(values, truth)
    strings = _texts(values, kinds == STRING)
    for row in np.flatnonzero(kinds >= LIST).tolist():
        solid[row] = _is_solid(values[row])
    return Shred(kinds, integers, numbers, strings, solid)


def _kinds(values: list[Any]) -> npt.NDArray[np.uint8]:
    """Return the kind code of each value, with a fast path for the common case of a single type."""
    types = set(map(type, values))
    if len(types) == 1:
        return np.full(len(values), _CODES[types.pop()], np.uint8)
    return np.fromiter(map(_CODES.__getitem__, map(type, values)), np.uint8, len(values))


def _chosen(values: list[Any], mask: Mask) -> list[Any]:
    # Iterating over bytes is several times faster than over NumPy booleans.
    return values if mask.all() else list(compress(values, mask.tobytes()))


def as_doubles(numbers: list[Any]) -> npt.NDArray[np.float64]:
    """Convert decoded numbers. An integer beyond the range becomes infinite."""
    try:
        return np.array(numbers, np.float64)
    except OverflowError:
        return np.array(list(map(_as_float, numbers)), np.float64)


def _as_float(value: int) -> float:
    try:
        return float(value)
    except OverflowError:
        return float("inf") if value > 0 else float("-inf")


def _texts(values: list[Any], chosen: Mask) -> pa.Array:
    if not chosen.any():
        return _no_texts(len(values))
    if chosen.all():
        return pa.array(values, pa.large_string())
    return pa.array([value if type(value) is str else "" for value in values], pa.large_string())


def _no_texts(count: int) -> pa.Array:
    return pa.LargeStringArray.from_buffers(count, pa.py_buffer(np.zeros(count + 1, np.int64)), pa.py_buffer(b""))


def _is_solid(value: Any) -> bool:
    """Return whether a value contains anything other than nulls and empty containers."""
    if type(value) is list and value and type(value[-1]) in _SCALAR_TYPES:
        return True
    pending = [value]
    while pending:
        value = pending.pop()
        if isinstance(value, list):
            pending.extend(value)
        elif isinstance(value, dict):
            pending.extend(value.values())
        elif value is not None:
            return True
    return False


def classify_lists(values: list[Any]) -> ListShred:
    """Convert decoded values to a `ListShred`."""
    count = len(values)
    is_list = np.fromiter((type(value) is list for value in values), np.bool_, count)
    is_missing = np.fromiter((value is None for value in values), np.bool_, count)
    arrays = _chosen(values, is_list)
    lengths = np.zeros(count, np.int64)
    lengths[is_list] = [len(array) for array in arrays]
    flat = list(chain.from_iterable(arrays))
    shred = classify_values(flat)
    nested = shred.kinds == LIST
    texts = [canonical(value) if type(value) is list else "" for value in flat] if nested.any() else flat
    elements = Shred(
        shred.kinds, shred.integers, shred.numbers, shred.strings, shred.solid,
        pa.array(texts, pa.large_string()) if nested.any() else _texts(flat, nested),
    )  # fmt: skip
    return ListShred(is_list, is_missing, np.concatenate((np.zeros(1, np.int64), np.cumsum(lengths))), elements)


def canonical(value: Any) -> str:
    """Return JSON text that is equal only for lists with equal types, values and order; empty if too deep."""
    try:
        return json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    except RecursionError:
        return ""
