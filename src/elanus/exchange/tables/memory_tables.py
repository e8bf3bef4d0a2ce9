"""Presents rows or a dataframe as a table whose names are never changed, and whose strings are never parsed."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.limits import ARRAY_CAPACITY_MAX
from elanus.exchange.notes import Advice, Note, Option, warning
from elanus.exchange.readers.file_readers import TableSource
from elanus.exchange.readers.table_chunks import TableChunk
from elanus.exchange.schema.adaptation import describe_field
from elanus.exchange.schema.proposal import PLACEHOLDER, FieldProposal, Proposal, ProposalError
from elanus.exchange.schema.survey import KEY_SAMPLE_ROWS, SurveyResult
from elanus.exchange.tables.memory_values import DATE, DOCUMENTS, TIME, Role, UnstorableError, convert_column
from elanus.exchange.tables.row_checks import BadRowsError
from elanus.exchange.tables.table_plan import Table, TableChoices
from elanus.exchange.values.type_inference import SAMPLE_TEXTS_MAX, ColumnSurvey, ColumnType
from elanus.exchange.values.value_parsing import ParseConventions
from elanus.exchange.values.vector_inference import VECTOR_NAME, holds_numbers
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType
from elanus.rows.engine_types import is_list

CHUNK_ROWS: Final = 16_384
_SAMPLE_CHARACTERS: Final = 400
_TYPES: Final = {
    pa.bool_(): DataType.BOOL,
    pa.int64(): DataType.INT64,
    pa.float64(): DataType.DOUBLE,
    pa.large_string(): DataType.VARCHAR,
    TIME: DataType.TIMESTAMPTZ,
    DATE: DataType.TIMESTAMPTZ,
}


class MemoryTable(Table):
    """A table that either is stored as it is, or is refused."""

    def adapt(
        self, proposal: Proposal, choices: TableChoices, schema: CollectionSchema, supplied: Collection[str] = ()
    ) -> Proposal:
        """Match columns and fields by their exact names. Raises ProposalError for a column that cannot be stored."""
        generated = schema.primary.name if schema.primary.auto_id and schema.primary.name not in supplied else ""
        fields = {name: _adapt_column(name, schema) for name in self.found.columns if name != generated}
        for field in schema.vector_fields:
            if field.name.rstrip("_") == PLACEHOLDER and field.dimension:
                fields.setdefault(field.name, describe_field(field, field.name))
        return Proposal(schema.name, fields)


def _adapt_column(name: str, schema: CollectionSchema) -> FieldProposal:
    field = schema.field(name)
    if field is not None and field.is_function_output:
        raise ProposalError(f"{schema.name} computes its field {name} itself: leave out that column, or rename it")
    if schema.fields_of(name) or (field is not None and field.struct_name):
        raise ProposalError(f"the column {name} is for an array of structs: write it with elanus.write")
    if field is not None:
        return describe_field(field, name)
    if schema.dynamic is None:
        raise ProposalError(f"{schema.name} has neither a field {name} nor a dynamic field: leave out that column")
    return FieldProposal("JSON", nullable=True, undeclared=True)


def read_memory(table: Any, schema: CollectionSchema | None, vectors: Collection[str] | None) -> MemoryTable:
    """Convert a table for the existing collection, or for a new one with these further `vectors`; [] is none at all.

    Raises TypeError for anything but rows and tables, and BadRowsError for a value that no field can hold.
    """
    row_count, columns = _split_columns(table)
    arrays, surveys = {}, {}
    notes: list[str] = []
    for name, column in columns.items():
        role = _find_role(name, schema, vectors)
        try:
            array = convert_column(column, role)
            if role is Role.VECTORS and name not in (vectors or ()) and _would_round_integers(array):
                if schema is None:
                    role = Role.VALUES
                    array = convert_column(array, role)
                    advice = Advice("; ", Option("vectors", name), " makes it one")
                    notes.append(Note(f"{name} is no vector, since float32 would change its integers", advice))
                else:
                    notes.append(warning(f"{name} is a vector field, which rounds some of its integers to float32"))
        except UnstorableError as error:
            raise BadRowsError(f"row {error.row}, column {name}: {error}. Nothing was written") from None
        arrays[name], surveys[name] = array, _LiteralSurvey(name, array, role)
    source = TableSource("", False, False, partial(_split_rows, pa.table(arrays)), notes, is_json=True, is_literal=True)
    return MemoryTable([source], SurveyResult(surveys, row_count, (), 0))


def _would_round_integers(lists: pa.Array | pa.ChunkedArray) -> bool:
    if not is_list(lists.type) or not pa.types.is_integer(lists.type.value_type):
        return False
    integers = pc.list_flatten(lists)
    rounded = integers.cast(pa.float32(), safe=False).cast(integers.type, safe=False)
    return bool(pc.any(pc.not_equal(rounded, integers)).as_py())


def _find_role(name: str, schema: CollectionSchema | None, vectors: Collection[str] | None) -> Role:
    if schema is None:
        is_vector = name in (vectors or ()) or (vectors != [] and VECTOR_NAME.search(name))
        return Role.VECTORS if is_vector else Role.VALUES
    field = schema.field(name)
    if field is None:
        return Role.VALUES
    if field.data_type.is_string:
        return Role.STRINGS
    if not field.data_type.is_vector:
        return Role.INTEGERS if field.data_type.is_integer else Role.VALUES
    return Role.SPARSE_VECTORS if field.data_type is DataType.SPARSE_FLOAT_VECTOR else Role.VECTORS


def _split_rows(table: pa.Table) -> Iterator[TableChunk]:
    start = 0
    for batch in table.to_batches(CHUNK_ROWS):
        columns = dict(zip(batch.schema.names, batch.columns, strict=True))
        yield TableChunk(columns, np.arange(start, start + batch.num_rows), is_literal=True)
        start += batch.num_rows


def _split_columns(table: Any) -> tuple[int, dict[str, Any]]:
    """Return the number of rows, and each column as a list, a NumPy array or an Arrow array."""
    pandas = sys.modules.get("pandas")
    if isinstance(table, Iterator) or hasattr(table, "read_next_batch"):
        raise TypeError(
            "all rows are checked before any is written: pass a list or a table, or one call for each batch"
        )
    if isinstance(table, list | tuple):
        if not all(isinstance(row, Mapping) for row in table):
            raise TypeError('each row must be a dictionary, such as {"text": "…"}')
        pairs = [(name, [row.get(name) for row in table]) for name in dict.fromkeys(chain.from_iterable(table))]
        row_count = len(table)
    elif pandas is not None and isinstance(table, pandas.DataFrame):
        levels = [
            (name, table.index.get_level_values(at)) for at, name in enumerate(table.index.names) if name is not None
        ]
        # `set_index(drop=False)` leaves the same values in a column.
        levels = [(name, values) for name, values in levels if name not in table or list(table[name]) != list(values)]
        pairs, row_count = [(name, _from_pandas(values)) for name, values in (*levels, *table.items())], len(table)
    elif isinstance(table, Mapping):
        if not all(isinstance(values, list | np.ndarray | pa.Array | pa.ChunkedArray) for values in table.values()):
            raise TypeError("a dictionary must hold a list or an array for each column; for one row, pass [row]")
        pairs, row_count = list(table.items()), max(map(len, table.values()), default=0)
    elif hasattr(table, "__arrow_c_stream__") or isinstance(table, pa.RecordBatch):
        arrow = table if isinstance(table, pa.Table) else pa.table(table)
        pairs, row_count = list(zip(arrow.column_names, arrow.columns, strict=True)), arrow.num_rows
    else:
        raise TypeError(f"expected a list of dictionaries, a dataframe or a path, not {type(table).__name__}")
    return row_count, _check_columns(pairs, row_count)


def _from_pandas(values: Any) -> Any:
    if values.dtype != object:
        with suppress(pa.ArrowException, TypeError):  # The values themselves show what is wrong.
            return pa.array(values)
    return list(values)


def _check_columns(pairs: list[tuple[Any, Any]], row_count: int) -> dict[str, Any]:
    columns: dict[str, Any] = {}
    if row_count and not pairs:
        raise BadRowsError("the rows have no columns")
    for name, values in pairs:
        # A sheet's header often has line breaks and no-break spaces.
        if not isinstance(name, str) or not name or name.startswith("$") or not "".join(name.split()).isprintable():
            raise BadRowsError(f"the column {name!r} needs another name: a printable string that does not start with $")
        if name in columns:
            raise BadRowsError(f"two columns are named {name}")
        if len(values) != row_count:
            raise BadRowsError(f"the column {name} has {len(values):,} values, and another has {row_count:,}")
        columns[str(name)] = values
    return columns


class _LiteralSurvey(ColumnSurvey):
    """The statistics of a whole column of `memory_values`, whose type needs no inference."""

    def __init__(self, name: str, array: pa.Array | pa.ChunkedArray, role: Role) -> None:
        super().__init__(name)
        self.count, self.has_nulls = len(array) - array.null_count, array.null_count > 0
        self.types, self.needs_field = {array.type}, array.type == TIME
        self._width = 0
        self._type = ColumnType(_TYPES.get(array.type, DataType.JSON) if self.count else DataType.VARCHAR)
        if not self.count:
            return
        if array.type in (pa.int64(), pa.large_string()):
            self.retained = pa.table({name: array[:KEY_SAMPLE_ROWS]})[name].chunks
        if is_list(array.type):
            self._see_lists(array, role)
        elif array.type == pa.float64():
            self.are_whole = pc.all(pc.equal(pc.floor(array), array)).as_py()
        elif array.type in (pa.large_string(), DOCUMENTS):
            lengths = pc.binary_length(array)
            self.longest, self.text_bytes = pc.max(lengths).as_py(), pc.sum(lengths).as_py()
            self.text_count = pc.sum(pc.greater(lengths, 0)).as_py()
            self.sample = pc.utf8_slice_codeunits(
                _take_sample(array).cast(pa.large_string()), 0, _SAMPLE_CHARACTERS
            ).to_pylist()

    def _see_lists(self, lists: pa.Array | pa.ChunkedArray, role: Role) -> None:
        widths, counts = pc.value_counts(pc.list_value_length(lists).drop_null()).flatten()
        if role is Role.VECTORS and holds_numbers(lists.type):
            usual = max(
                zip(counts.to_pylist(), widths.to_pylist(), strict=True), key=lambda pair: pair[0] * (pair[1] > 1)
            )
            self._width = max(2, usual[1])
            self._type = ColumnType(DataType.FLOAT_VECTOR, self._width)
            return
        elements = pc.list_flatten(lists)
        if len(elements) and not elements.null_count and pc.max(widths).as_py() <= ARRAY_CAPACITY_MAX:
            self._type = ColumnType(DataType.ARRAY, element=_TYPES[elements.type])
        if elements.type == pa.large_string():
            self.sample = [
                msgspec.json.encode(value).decode()[:_SAMPLE_CHARACTERS] for value in _take_sample(lists).to_pylist()
            ]

    @property
    def usual_width(self) -> int:
        return self._width

    def found(self, spelling: ParseConventions) -> ColumnType:
        return self._type


def _take_sample(array: pa.Array) -> pa.Array:
    present = array.drop_null()
    return present[:: -(-len(present) // SAMPLE_TEXTS_MAX)]
