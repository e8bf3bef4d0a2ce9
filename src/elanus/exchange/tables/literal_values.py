"""Converts the columns of `memory_values` to the types of fields. A value that would change is invalid."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.errors import ElanusError
from elanus.exchange.readers.json_tables import encode_documents
from elanus.exchange.schema.proposal import FieldProposal
from elanus.exchange.tables.memory_values import DATE, DOCUMENTS, TIME, convert_values
from elanus.exchange.values.value_parsing import ParsedColumn, flag_rows
from elanus.exchange.values.vector_inference import holds_numbers
from elanus.model.columns import Mask
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.rows.engine_types import is_list, with_elements
from elanus.rows.from_arrow import table_column
from elanus.rows.schema import INTEGER_RANGES
from elanus.rows.validate_column import validate_column_values

_FLOAT_MAX: Final = float(np.finfo(np.float32).max)


def convert_literal(field: FieldProposal, array: pa.Array) -> ParsedColumn:
    """Return the values that the field holds as they are, with nulls in place of the others."""
    kind = field.data_type
    if array.null_count == len(array):
        return _keep(pa.nulls(len(array), pa.large_string() if kind.is_string or kind is DataType.JSON else pa.null()))
    if array.type == DATE:  # Unlike a time, it is also taken as a string in JSON, as from Parquet.
        array = array.cast(TIME)
    elif array.type == TIME and (field.undeclared or kind is DataType.JSON):
        return _refuse(array)
    if kind is DataType.JSON:
        return _keep(_encode(array))
    if kind is DataType.SPARSE_FLOAT_VECTOR:
        return _validate(kind, _encode(array)) if array.type == DOCUMENTS else _refuse(array)
    if array.type == DOCUMENTS:
        return _convert_mixed(field, array)
    if kind is DataType.ARRAY:
        return _convert_lists(field, array) if is_list(array.type) else _refuse(array)
    if kind.is_vector:
        return _keep(array) if is_list(array.type) and holds_numbers(array.type) else _refuse(array)
    return _convert_scalars(kind, array)


def find_literal_problems(field: FieldProposal, array: pa.Array, parsed: ParsedColumn) -> Sequence[tuple[Mask, str]]:
    """Return a (mask of invalid rows, message) pair for each check that a file's values do not need."""
    kind, is_wrong = field.data_type, ~parsed.is_valid
    problem = f"the field has the type {kind.label}, and cannot hold this value as it is"
    if kind.is_integer and array.type == pa.float64():
        problem = f"the field has the type {kind.label}; for fractions, pass floats from the first call on"
    elif array.type == TIME and field.undeclared:
        problem = "a time needs a field of its own, and this column has none: add the field, or pass strings"
    problems = [(is_wrong, problem)]
    if kind.is_string and not field.nullable:
        problems.append((np.asarray(array.is_null()), "a value is required"))
    return problems


def _keep(array: pa.Array, is_valid: Mask | None = None) -> ParsedColumn:
    if is_valid is None or is_valid.all():
        return ParsedColumn(array, np.ones(len(array), np.bool_))
    return ParsedColumn(array.take(pa.array(np.arange(len(array)), mask=~is_valid)), is_valid)


def _refuse(array: pa.Array) -> ParsedColumn:
    return ParsedColumn(pa.nulls(len(array)), np.asarray(array.is_null()))


def _holds(condition: pa.Array) -> Mask:
    return np.asarray(pc.fill_null(condition, True))


def _encode(array: pa.Array) -> pa.Array:
    if array.type != DOCUMENTS:
        array = encode_documents(array.to_pylist())
    return array.cast(pa.large_string())


def _convert_scalars(kind: DataType, array: pa.Array) -> ParsedColumn:
    is_number = pa.types.is_integer(array.type) or pa.types.is_floating(array.type)
    if array.null_count == len(array):
        return _keep(array if array.type == pa.large_string() and kind.is_string else pa.nulls(len(array)))
    if kind.is_number and is_number:
        return _convert_numbers(kind, array)
    if array.type == pa.large_string() and kind is DataType.TIMESTAMPTZ:
        times = convert_values(list(map(_parse_time, array.to_pylist())))
        return ParsedColumn(times, np.asarray(pc.equal(times.is_null(), array.is_null())))
    if array.type == pa.large_string() and kind is DataType.GEOMETRY:
        return _validate(kind, array)
    own = pa.large_string() if kind.is_string else {DataType.BOOL: pa.bool_(), DataType.TIMESTAMPTZ: TIME}.get(kind)
    return _keep(array) if own is not None and array.type == own else _refuse(array)


def _convert_numbers(kind: DataType, array: pa.Array) -> ParsedColumn:
    floats = array.cast(pa.float64(), safe=False)
    is_small = _holds(pc.and_(pc.greater_equal(floats, -(2.0**63)), pc.less(floats, 2.0**63)))
    integers = array if pa.types.is_integer(array.type) else array.cast(pa.int64(), safe=False)
    if kind.is_integer:
        low, high = INTEGER_RANGES[kind]
        is_valid = _holds(pc.and_(pc.greater_equal(integers, low), pc.less_equal(integers, high)))
        if pa.types.is_floating(array.type):
            is_valid = is_valid & is_small & _holds(pc.equal(pc.floor(floats), floats))
        return _keep(integers, is_valid)
    is_valid = np.ones(len(array), np.bool_)
    if pa.types.is_integer(array.type):
        rounded = floats.cast(pa.float32(), safe=False) if kind is DataType.FLOAT else floats
        is_valid &= is_small & _holds(pc.equal(rounded.cast(pa.int64(), safe=False), integers))
    if kind is DataType.FLOAT:
        is_valid &= _holds(pc.less_equal(pc.abs(floats), _FLOAT_MAX))
    return _keep(floats, is_valid)


def _parse_time(text: str | None) -> datetime | None:
    with suppress(ValueError):
        return None if text is None else datetime.fromisoformat(text)
    return None


def _convert_lists(field: FieldProposal, lists: pa.Array) -> ParsedColumn:
    kind, flat = DataType[field.element], lists.flatten()
    elements, is_valid = _convert_scalars(kind, flat)
    if not field.element_nullable:
        is_valid = is_valid & np.asarray(flat.is_valid())
    if elements.type == pa.large_string():
        is_valid = is_valid & _holds(pc.less_equal(pc.binary_length(elements), field.max_length))
    return _keep(with_elements(lists, elements), ~flag_rows(lists, ~is_valid))


def _convert_mixed(field: FieldProposal, documents: pa.Array) -> ParsedColumn:
    """Convert values of several types one by one. Nearly always, one of them is invalid."""
    values: list[Any] = []
    is_valid = np.ones(len(documents), np.bool_)
    for row, document in enumerate(documents.to_pylist()):
        single = convert_values([document and msgspec.json.decode(document)])
        parsed = _refuse(single) if single.type == DOCUMENTS else convert_literal(field, single)
        values.append(parsed.values[0].as_py())
        is_valid[row] = parsed.is_valid[0]
    return ParsedColumn(convert_values(values), is_valid)


def _validate(kind: DataType, texts: pa.Array) -> ParsedColumn:
    """Check the values of a type that only `write` and the server parse."""
    field = FieldSchema(0, "", kind, nullable=True)

    def is_accepted(part: pa.Array) -> bool:
        with suppress(ElanusError):
            validate_column_values(field, table_column(field, part).column)
            return True
        return False

    if is_accepted(texts):
        return _keep(texts)
    return _keep(texts, np.array([is_accepted(texts.slice(row, 1)) for row in range(len(texts))]))
