"""Coerces chunks of a file to the field types, as batches for `write`. Reports invalid rows by line and column."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.array_types import Ints64
from elanus.base.limits import JSON_BYTES_MAX, TEXT_BYTES_MAX
from elanus.exchange.readers.table_chunks import RowFault, TableChunk
from elanus.exchange.schema.proposal import PLACEHOLDER, FieldProposal, Proposal
from elanus.exchange.tables.literal_values import convert_literal, find_literal_problems
from elanus.exchange.values.formulas import unmask_formulas
from elanus.exchange.values.value_parsing import ParseConventions, ParsedColumn, convert, documents, flag_rows, trim
from elanus.exchange.values.vector_inference import holds_numbers
from elanus.functions.joined_text import join_texts
from elanus.model.columns import Mask
from elanus.model.schema import DYNAMIC_FIELD_NAME
from elanus.model.types import DataType
from elanus.rows.engine_types import convert_decimals, is_list
from elanus.rows.schema import INTEGER_RANGES
from elanus.rows.spark_vectors import without_zeros

_VALUE_SHOWN: Final = 60
_NO_TEXT: Final = "there is no text to embed"
_KEYS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_ELEMENT_RANGES: Final = {
    DataType.FLOAT16_VECTOR: (-65504, 65504),
    DataType.INT8_VECTOR: (-128, 127),
    DataType.BINARY_VECTOR: (0, 255),
}
_BYTES_MAX: Final = {DataType.JSON: JSON_BYTES_MAX, DataType.TEXT: TEXT_BYTES_MAX}


class CoercedChunk(NamedTuple):
    """The valid rows of a chunk, and the errors of the invalid ones."""

    batch: pa.RecordBatch
    faults: tuple[RowFault, ...]


def fit(file: str, chunk: TableChunk, proposal: Proposal, *, is_text: bool, is_json: bool = False) -> CoercedChunk:
    """Convert a chunk of a `TableSource` to the proposal's fields."""
    return CoercedChunk(*fit_rows(file, chunk, proposal, is_text=is_text, is_json=is_json)[:2])


def fit_rows(
    file: str, chunk: TableChunk, proposal: Proposal, *, is_text: bool, is_json: bool
) -> tuple[pa.RecordBatch, tuple[RowFault, ...], Ints64]:
    """Like `fit`, and also return where in the chunk each valid row is."""
    rows = len(chunk.lines)
    is_valid = np.ones(rows, np.bool_)
    columns: dict[str, pa.Array] = {}
    faults = list(chunk.faults)
    for name, field in proposal.fields.items():
        if field.auto:
            continue
        source = field.source or name
        array = chunk.columns.get(source)
        if name.rstrip("_") == PLACEHOLDER and array is None:
            columns[name] = pa.FixedSizeListArray.from_arrays(
                pa.array(np.zeros(rows * field.dim, np.float32)), field.dim
            )
            continue
        if array is None:
            array = pa.nulls(rows, pa.large_string())
        spelling = ParseConventions(field.decimal or ".", proposal.dates)
        if chunk.is_verbatim and (field.data_type.is_string or field.data_type in (DataType.JSON, DataType.GEOMETRY)):
            array = unmask_formulas(array)
        if chunk.is_literal:
            parsed = convert_literal(field, array)
        elif source in chunk.vectors and _is_dense(field.data_type):
            parsed = _all_valid(chunk.vectors[source])
        elif pa.types.is_decimal(array.type):  # Its digits are exact as a string, an integer or JSON.
            parsed = _convert_decimals(field.data_type, convert_decimals(array, DataType.VARCHAR))
        elif field.data_type is DataType.JSON and chunk.is_verbatim:
            parsed = documents(array, is_any=True, is_verbatim=True)
        elif field.data_type is DataType.JSON:
            parsed = _documents(array, is_text=is_text, is_json=is_json)
        elif is_text:
            parsed = convert(field.data_type, array, spelling)
        elif field.undeclared and field.data_type is DataType.TIMESTAMPTZ:
            parsed = _all_valid(array)  # keep strings, even if they look like timestamps
        else:
            parsed = _convert_typed(field, array, spelling)
        problems = _problems(field, array, parsed, needs_text=name == proposal.embed and not proposal.extra_embed)
        if chunk.is_literal:
            problems = (*find_literal_problems(field, array, parsed), *problems)
        if name == DYNAMIC_FIELD_NAME:
            problems = (*problems, (~_are_objects(parsed.values), "not a JSON object"))
        is_plain_text = field.data_type.is_string and not field.nullable and not chunk.is_literal
        columns[name] = pc.fill_null(parsed.values, "") if is_plain_text else parsed.values
        for is_wrong, problem in problems:
            found = is_wrong & is_valid
            faults += [describe_row(file, chunk, source, at, problem) for at in np.flatnonzero(found).tolist()]
            is_valid &= ~is_wrong
    batch = pa.RecordBatch.from_arrays(list(columns.values()), names=list(columns))
    batch = batch if is_valid.all() else batch.filter(pa.array(is_valid))
    if proposal.extra_embed and (is_empty := _lack_text(batch, proposal)).any():
        positions = np.flatnonzero(is_valid)[is_empty].tolist()
        source = proposal.fields[proposal.embed].source or proposal.embed
        faults += [describe_row(file, chunk, source, position, _NO_TEXT) for position in positions]
        is_valid[positions] = False
        batch = batch.filter(pa.array(~is_empty))
    batch = _with_undeclared(batch, proposal)
    if any(field.undeclared for field in proposal.fields.values()):
        is_long = _is(pc.greater, pc.binary_length(batch[DYNAMIC_FIELD_NAME]), JSON_BYTES_MAX)
        problem = f"the columns of the dynamic field are longer than {JSON_BYTES_MAX} bytes together"
        positions = np.flatnonzero(is_valid)[is_long].tolist()
        faults += [describe_row(file, chunk, DYNAMIC_FIELD_NAME, position, problem) for position in positions]
        batch = batch.filter(pa.array(~is_long)) if positions else batch
        is_valid[positions] = False
    return batch, tuple(faults), np.flatnonzero(is_valid)


def _lack_text(batch: pa.RecordBatch, proposal: Proposal) -> Mask:
    """Return which rows have no string in any input of the embedding."""
    types = {name: proposal.fields[name].data_type for name in (*proposal.extra_embed, proposal.embed)}
    return _is(pc.equal, pc.binary_length(join_inputs(batch, types)), 0)


def join_inputs(batch: pa.RecordBatch, types: Mapping[str, DataType]) -> pa.Array:
    """Return each row's text for a function whose inputs have these names and types. An absent column is null."""
    kinds, columns = [DataType.VARCHAR], [pa.nulls(batch.num_rows, pa.large_string())]
    for name, data_type in types.items():
        if name in batch.schema.names and not pa.types.is_null(batch[name].type):
            is_written_out = data_type is DataType.ARRAY and not is_list(batch[name].type)
            kinds.append(DataType.JSON if is_written_out else data_type)
            columns.append(batch[name])
    return join_texts(kinds, columns)


def _with_undeclared(batch: pa.RecordBatch, proposal: Proposal) -> pa.RecordBatch:
    """Pack the undeclared columns into the dynamic field's JSON objects, omitting nulls."""
    fields = {name: field for name, field in proposal.fields.items() if field.undeclared}
    if not fields:
        return batch
    values = {name: batch[name].to_pylist() for name in fields}
    rows = [_KEYS.decode(text or "{}") for text in values.pop(DYNAMIC_FIELD_NAME, None) or [None] * batch.num_rows]
    for name, column in values.items():
        is_document = fields[name].data_type is DataType.JSON
        for row, value in zip(rows, column, strict=True):
            if value is not None:
                row[name] = msgspec.Raw(value.encode()) if is_document else value
    columns = {name: batch[name] for name in batch.schema.names if name not in fields}
    texts = [msgspec.json.encode(row).decode() for row in rows]
    return pa.RecordBatch.from_pydict({**columns, DYNAMIC_FIELD_NAME: pa.array(texts, pa.large_string())})


def _are_objects(values: pa.Array) -> Mask:
    return np.asarray(pc.fill_null(pc.match_substring_regex(values, r"^\s*\{"), True))


def describe_row(file: str, chunk: TableChunk, column: str, position: int, problem: str) -> RowFault:
    """Return the fault of the chunk's row at a position."""
    cells = {name: array[position].as_py() for name, array in chunk.columns.items()}
    cells = {name: cell.decode() if isinstance(cell, bytes) else cell for name, cell in cells.items()}  # JSON
    value = cells.get(column)
    shown = "" if value is None else f": {str(value)[:_VALUE_SHOWN]!r}"
    texts = ("" if cell is None else str(cell) for cell in cells.values())
    return RowFault(file, int(chunk.lines[position]), column, problem + shown, tuple(texts))


def _problems(
    field: FieldProposal, array: pa.Array, parsed: ParsedColumn, *, needs_text: bool
) -> Sequence[tuple[Mask, str]]:
    """Return a (mask of invalid rows, message) pair for each check."""
    kind, values = field.data_type, parsed.values
    is_absent = np.asarray(values.is_null()) & parsed.is_valid
    found: list[tuple[Mask, str]] = [(~parsed.is_valid, f"not a valid {kind.label}")]
    if needs_text:
        is_empty = is_absent if pa.types.is_null(values.type) else _is(pc.equal, pc.binary_length(values), 0)
        found.append((is_absent | is_empty, _NO_TEXT))
    elif not field.nullable and (field.key or not kind.is_string):
        found.append((is_absent, "the vector is missing" if kind.is_vector else "a value is required"))
    if pa.types.is_null(values.type):
        return found
    if kind.is_string or kind is DataType.JSON:
        bytes_max = _BYTES_MAX.get(kind, field.max_length)
        found.append((_is(pc.greater, pc.binary_length(values), bytes_max), f"longer than {bytes_max} bytes"))
    elif kind.is_integer and kind is not DataType.INT64:
        low, high = INTEGER_RANGES[kind]
        found.append((_is(pc.less, values, low) | _is(pc.greater, values, high), f"not in {low} to {high}"))
    elif kind is DataType.ARRAY and is_list(values.type):
        lengths = pc.list_value_length(values)
        found.append((_is(pc.greater, lengths, field.max_capacity), f"more than {field.max_capacity} values"))
    elif kind is DataType.SPARSE_FLOAT_VECTOR and pa.types.is_struct(values.type):
        found += _number_problems(kind, pc.struct_field(values, "values"))
    elif kind.is_vector and is_list(values.type):
        width = field.dim // 8 if kind is DataType.BINARY_VECTOR else field.dim
        lengths = np.asarray(pc.fill_null(pc.list_value_length(values), width))
        for length in np.unique(lengths[lengths != width]).tolist():
            found.append((lengths == length, f"expected a vector of {width} numbers, not {length}"))
        found += _number_problems(kind, values)
    return found


def _number_problems(kind: DataType, lists: pa.Array) -> list[tuple[Mask, str]]:
    """Check the numbers of vectors as they will be stored."""
    numbers = lists.flatten().cast(pa.float32(), safe=False).to_numpy(zero_copy_only=False)
    found = [(flag_rows(lists, ~np.isfinite(numbers)), "the vector has a null, NaN or infinite number")]
    if kind in _ELEMENT_RANGES:
        low, high = _ELEMENT_RANGES[kind]
        is_wrong = (numbers < low) | (numbers > high)
        if kind is not DataType.FLOAT16_VECTOR:
            is_wrong |= np.floor(numbers) != numbers
        found.append((flag_rows(lists, is_wrong), f"the vector has a number that a {kind.label} cannot hold"))
    return found


def _is(compare: Callable[[Any, int], Any], numbers: Any, limit: int) -> Mask:
    return np.asarray(pc.fill_null(compare(numbers, limit), False))


def _convert_decimals(kind: DataType, digits: pa.Array) -> ParsedColumn:
    return _all_valid(digits) if kind is DataType.JSON else convert(kind, digits, ParseConventions())


def _convert_typed(field: FieldProposal, array: pa.Array, spelling: ParseConventions) -> ParsedColumn:
    """Convert a typed column to the field's type."""
    kind = field.data_type
    if pa.types.is_large_binary(array.type):  # JSON documents
        array = array.cast(pa.large_string())
    is_text = pa.types.is_large_string(array.type)
    if pa.types.is_null(array.type):
        return _all_valid(array)
    if _is_dense(kind) and not is_text and not (is_list(array.type) and holds_numbers(array.type)):
        array, is_text = pa.array([_document(value) for value in array.to_pylist()], pa.large_string()), True
    if kind is DataType.SPARSE_FLOAT_VECTOR and is_list(array.type) and holds_numbers(array.type):
        return _all_valid(without_zeros(array))
    if kind is DataType.TIMESTAMPTZ and pa.types.is_integer(array.type):  # `require_columns` has checked their unit.
        return _all_valid(array.cast(pa.int64()).cast(pa.timestamp("us", "UTC")))
    if kind.is_string and not is_text:
        texts = array.cast(pa.large_string()) if not pa.types.is_nested(array.type) else None
        return _all_valid(texts or pa.array([_document(value) for value in array.to_pylist()], pa.large_string()))
    if kind.is_number and pa.types.is_floating(array.type):
        array = pc.if_else(pc.is_finite(array), array, pa.scalar(None, array.type))
        is_whole = np.asarray(pc.fill_null(pc.equal(pc.floor(array), array), True)) | (not kind.is_integer)
        return ParsedColumn(pc.if_else(pa.array(is_whole), array, pa.scalar(None, array.type)), is_whole)
    if is_text and not kind.is_string and kind is not DataType.GEOMETRY:
        return convert(kind, trim(array), spelling)
    return _all_valid(array)


def _is_dense(kind: DataType) -> bool:
    return kind.is_vector and kind not in (DataType.SPARSE_FLOAT_VECTOR, DataType.ARRAY_OF_VECTOR)


def _all_valid(array: pa.Array) -> ParsedColumn:
    return ParsedColumn(array, np.ones(len(array), np.bool_))


def _documents(array: pa.Array, *, is_text: bool, is_json: bool) -> ParsedColumn:
    """Convert values to JSON texts.

    Most formats have no JSON type, so a string that is valid JSON is used as it is. Any other string becomes a JSON
    string, except in a text file, where it is an error.
    """
    if is_text:
        return documents(array, is_any=True)
    if pa.types.is_large_binary(array.type):
        return _all_valid(array.cast(pa.large_string()))
    document = _document if is_json or not pa.types.is_large_string(array.type) else _written
    return _all_valid(pa.array([document(value) for value in array.to_pylist()], pa.large_string()))


def _document(value: Any) -> str | None:
    return None if value is None else msgspec.json.encode(value).decode()


def _written(text: str | None) -> str | None:
    try:
        msgspec.json.decode(text or "")
    except msgspec.DecodeError, RecursionError:
        return _document(text)
    return text
