"""Refuses an import that would replace stored rows by a guessed key, lose their values, or leave them beside its own.

It calls no server. The command and the console each run its queries, and show it the rows.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.errors import ElanusError
from elanus.exchange.columns import record_batch
from elanus.exchange.notes import Advice, Note, Option
from elanus.exchange.readers.json_tables import list_names
from elanus.exchange.schema.key_choice import GUESSED_KEY_PROPERTY
from elanus.exchange.schema.proposal import PLACEHOLDER
from elanus.exchange.schema.survey import find_surveys
from elanus.exchange.tables.stored_rows import list_key_conditions
from elanus.exchange.tables.table_plan import TablePlan
from elanus.model.properties import DEFAULT_TIMEZONE, UNIQUE_KEYS_PROPERTY, is_enabled
from elanus.model.requests import IncomingField
from elanus.model.schema import DEFAULT_PARTITION, DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.rows.time_and_geometry import stored_default

ROWS_PER_QUERY_MAX: Final = 1024
"""Keeps a reply small, although it may have each row's whole dynamic field."""
_MEMBERS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_NULL: Final = msgspec.Raw(b"null")


class KeyQuery(NamedTuple):
    """A strong query for some of the table's keys, in these `partitions` or else in all."""

    condition: str
    names: tuple[str, ...]
    partitions: tuple[str, ...] = ()


class ReplacedRows:
    """The stored rows that have the keys of a checked `plan`. `partitions` are all that its collection has."""

    def __init__(
        self, plan: TablePlan, schema: CollectionSchema, properties: Mapping[str, str], partitions: Sequence[str]
    ) -> None:
        self._plan, self._schema = plan, schema
        self._is_guess = plan.has_row_numbers or (GUESSED_KEY_PROPERTY in properties and not plan.states_key)
        found = plan.table.found
        blank_columns = found.columns.keys() - found.table_columns
        self._filled = find_surveys(plan.proposal, found).keys() | blank_columns
        self._unfilled = [field for field in schema.fields if _may_lose_values(field, self._filled)]
        # An upsert replaces in the default partition, unless one of these makes it replace in all.
        is_everywhere = schema.partition_key or schema.primary.auto_id or is_enabled(properties, UNIQUE_KEYS_PROPERTY)
        self._elsewhere = () if is_everywhere else tuple(name for name in partitions if name != DEFAULT_PARTITION)

    def list_queries(self) -> Iterator[KeyQuery]:
        """Yield the queries whose rows `check` must see. There is none if no stored row could stop the import."""
        key = self._schema.primary.name
        unfilled = dict.fromkeys(field.struct_name or field.name for field in self._unfilled)
        if self._is_guess or unfilled or self._elsewhere:
            for condition in list_key_conditions(self._schema, self._plan.keys.distinct, ROWS_PER_QUERY_MAX):
                if self._elsewhere:
                    yield KeyQuery(condition, (key,), self._elsewhere)
                if self._is_guess or unfilled:
                    yield KeyQuery(condition, (key, *unfilled))

    def check(self, query: KeyQuery, columns: Sequence[IncomingField]) -> None:
        """Raise ElanusError if the result of a query stops the import."""
        if not columns or not len(columns[0].column):
            return
        name, primary = self._schema.name, self._schema.primary
        example = record_batch([primary], columns)[0][0].as_py()
        if query.partitions:
            raise ElanusError(
                f"{name} has the key {example!r} in a named partition, and an import replaces only rows of the default "
                "one. Nothing was written. Delete those rows first, or use elanus.write with that partition"
            )
        if self._is_guess:
            raise self._refuse_guess(f"{name} has rows with the table's keys, such as {example!r}")
        if lost := self._list_lost(record_batch(self._unfilled, columns)):
            raise ElanusError(
                f"rows of {name} that would be replaced have values in {list_names(lost)}, for which the table has no "
                "column. Nothing was written. Add such a column: an empty one clears its field"
            )

    def refuse_unread(self, reason: str) -> ElanusError:
        """Return the error for a collection that has rows, but has refused a query."""
        unread = f"the rows of {self._schema.name} that would be replaced cannot be read ({reason})"
        if self._is_guess:
            return self._refuse_guess(unread)
        names = list_names(list(dict.fromkeys(field.struct_name or field.name for field in self._unfilled)))
        if self._elsewhere:
            advice = "they may be in a named partition. Nothing was written. Load the collection"
        else:
            advice = (
                f"they may have values in {names}, for which the table has no column. Nothing was written. Load the "
                "collection, or add such a column: an empty one clears its field"
            )
        return ElanusError(f"{unread}, and {advice}")

    def _refuse_guess(self, problem: str) -> ElanusError:
        column = self._plan.key_column
        doubt = "only numbers the table's rows" if self._plan.has_row_numbers else "was only guessed to be the key"
        return ElanusError(
            Note(
                f"{problem}, but {column} {doubt}. Nothing was written. To replace those rows, pass ",
                Option("key", column),
                "; to keep them, import all files together into a new collection",
                Advice(", with ", Option("into")),
            )
        )

    def _list_lost(self, rows: pa.RecordBatch) -> list[str]:
        lost = []
        for name, values in zip(rows.schema.names, rows.columns, strict=True):
            if name == DYNAMIC_FIELD_NAME:
                lost += sorted(_list_dynamic_keys(values) - self._filled)
            elif _has_values(self._schema.field(name), values):
                lost.append(name)
        return lost


def _may_lose_values(field: FieldSchema, filled: Collection[str]) -> bool:
    is_generated = field.is_function_output or field.is_primary or field.name.rstrip("_") == PLACEHOLDER
    return not is_generated and (field.struct_name or field.name) not in filled


def _list_dynamic_keys(documents: pa.Array) -> set[str]:
    """Return the keys that have a value."""
    objects = map(_MEMBERS.decode, pc.unique(documents).drop_null().to_pylist())
    return {key for members in objects for key, value in members.items() if value != _NULL}


def _has_values(field: FieldSchema | None, values: pa.Array) -> bool:
    """Return whether a row has something else than it would get without a column. None is an array of structs."""
    if field is None:
        return len(values.flatten()) > 0
    if field.data_type is DataType.TIMESTAMPTZ:
        field = stored_default(field, DEFAULT_TIMEZONE)
    if field.default is None or (field.data_type is DataType.GEOMETRY and not isinstance(field.default, str)):
        return bool(values.null_count < len(values))
    return bool(pc.any(pc.not_equal(values, pa.scalar(field.default, values.type))).as_py())
