"""Guesses a table's key, and tells such a guess from a key that was stated.

Only a stated key replaces stored rows. A column that happens to be unique in January's orders, such as a customer's id,
says nothing about February's. So a collection remembers a guess, in a property that every Milvus stores.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from elanus.exchange.notes import Advice, Note, Option
from elanus.exchange.readers.json_tables import list_names
from elanus.exchange.schema.survey import KEY_BYTES_MAX, SurveyResult
from elanus.exchange.values.type_inference import KEY_NAME, ColumnSurvey
from elanus.exchange.values.value_parsing import ParseConventions, convert
from elanus.model.types import DataType

GUESSED_KEY_PROPERTY: Final = "import.guessed_key"
"""It is stored, so it must never change. A collection without it has a stated key."""


def names_key(column: str) -> bool:
    """Return whether a column's name states that it is the key."""
    return column.lower() in ("id", "_id")


def guess_key(found: SurveyResult, spelling: ParseConventions) -> str:
    """Return the likeliest column that has a key's name and complete, unique values, or ""."""
    named = sorted(filter(KEY_NAME.fullmatch, found.table_columns), key=lambda name: (not names_key(name), len(name)))
    return next((name for name in named if _can_be_key(found.columns[name], spelling)), "")


def describe_generated_keys(found: SurveyResult, spelling: ParseConventions) -> Note:
    """Return the note on a new collection with automatic keys."""
    candidates = [name for name in found.table_columns if _can_be_key(found.columns[name], spelling)]
    note = "the keys are generated, so later files will add rows and replace none"
    if not candidates:
        return Note(f"{note}; no column is complete and unique")
    return Note(
        f"{note}; {list_names(candidates)} could be the key", Advice(", as with ", Option("key", candidates[0]))
    )


def describe_guessed_key(column: str) -> Note:
    """Return the note on a new collection whose key is a guess."""
    return Note(f"the key {column} is a guess, so a later import replaces rows only with ", Option("key", column))


def _can_be_key(column: ColumnSurvey, spelling: ParseConventions) -> bool:
    """Judge by the retained values, which are all of a column with a key's name."""
    kind = column.found(spelling).data_type
    if column.has_nulls or kind not in (DataType.INT64, DataType.VARCHAR) or column.longest > KEY_BYTES_MAX:
        return False
    values = _join_keys(column.retained, kind, column.choose_decimal(spelling.decimal) or ".")
    return len(values) > 0 and pc.count_distinct(values).as_py() == len(values)


def _join_keys(arrays: Sequence[pa.Array], kind: DataType, decimal: str) -> pa.ChunkedArray:
    """Return the values as the key's field stores them, where 1 and 1.0 are the same."""
    arrow_type = pa.large_string() if kind is DataType.VARCHAR else pa.int64()
    keys = []
    for array in arrays:
        if kind is DataType.INT64 and array.type == pa.large_string():
            array = convert(kind, array, ParseConventions(decimal)).values
        keys.append((array.cast(pa.int64()) if pa.types.is_floating(array.type) else array).cast(arrow_type))
    return pa.chunked_array(keys, arrow_type)
