"""Output fields: resolves a request's names to field ids for the shards, and builds the reply's columns."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from elanus.base.limits import OUTPUT_FIELD_COUNT_MAX
from elanus.expr.field_paths import FieldPath
from elanus.model.columns import NUMPY_DTYPES, Column, arrow_type
from elanus.model.errors import RequestError
from elanus.model.read_limits import check_count
from elanus.model.requests import OutgoingField
from elanus.model.schema import DYNAMIC_FIELD_NAME, FieldSchema
from elanus.model.types import DataType
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.dynamic_keys import with_keys
from elanus.nodes.proxy.reads.request_scores import SCORE_PREFIX
from elanus.rows.time_and_geometry import TimeForm, to_output_field
from elanus.search.merging.path_values import decode_sort_keys

_DYNAMIC_NAME: Final = re.compile(r"""(?:\w++|\$meta)(?>\[(?:"[^"]*+"|'[^']*+'|\d++)\])*+""")


class Outputs(NamedTuple):
    """Resolved output fields: `names` and `fields` in reply order, and `ids` for the shards.

    `keys` are the requested keys of the dynamic field; empty means all.
    """

    names: tuple[str, ...]
    fields: tuple[FieldSchema, ...]
    ids: tuple[int, ...]
    keys: tuple[str, ...] = ()


def resolve_outputs(entry: CollectionEntry, requested: Sequence[str], *, with_primary: bool) -> Outputs:
    """Resolve output field names. `*` means every retrievable field, and an undeclared name is a dynamic field key.

    Names are returned as requested, so pymilvus finds no key for `$meta["k"]`, as with Milvus. `with_primary` adds the
    primary key.
    """
    check_output_count(requested)
    names: dict[str, None] = {}
    fields: dict[str, FieldSchema] = {}
    keys: dict[str, None] = {}
    for name in dict.fromkeys(requested):
        if name == "*":
            # Oldest first: clients let a field added later override a dynamic key of the same name.
            for field in sorted(entry.schema.fields, key=lambda one: one.field_id):
                if not field.holds_terms:
                    names[field.struct_name or field.name] = None
                    fields[field.name] = field
            continue
        parts = entry.schema.fields_of(name)
        if parts:
            names[name] = None
            fields |= {part.name: part for part in parts}
            continue
        field = _resolved(entry, name)
        names[field.struct_name or name] = None
        fields[field.name] = field
        if field.is_dynamic and name != field.name:
            keys[_key_in(name)] = None
    if not {"*", DYNAMIC_FIELD_NAME}.isdisjoint(requested):
        keys.clear()
    primary = entry.primary
    if with_primary and primary.name not in fields:
        names[primary.name] = None
        fields[primary.name] = primary
    return Outputs(
        tuple(names), tuple(fields.values()), tuple(field.field_id for field in fields.values()), tuple(keys)
    )


def check_output_count(requested: Sequence[str]) -> None:
    """Raise BadParameterError if a read names too many output fields."""
    check_count(len(requested), OUTPUT_FIELD_COUNT_MAX, "output fields")


def _key_in(name: str) -> str:
    """Return the key that `key`, `$meta["key"]` or `$meta[0]` names."""
    inner = name.partition("[")[2][:-1]
    return inner[1:-1] if inner.startswith(("'", '"')) else inner or name


def _resolved(entry: CollectionEntry, name: str) -> FieldSchema:
    field = entry.fields.get(name)
    if field is not None:
        if field.holds_terms:
            raise RequestError(f"not allowed to retrieve raw data of field {name}")
        return field
    if name.startswith(SCORE_PREFIX):
        raise RequestError(f"output field {name} is the score of a request, which only a hybrid search has")
    base, bracket, _ = name.partition("[")
    if bracket and base in entry.fields and base != DYNAMIC_FIELD_NAME:
        raise RequestError(f"not support getting subkeys of json field yet, field name: {name}")
    if entry.dynamic is None:
        raise RequestError(f"field {name} not exist")
    if not _DYNAMIC_NAME.fullmatch(name):
        raise RequestError(f"parse output field name failed: {name}")
    if name.count("[") > 1 or (bracket and base != DYNAMIC_FIELD_NAME):
        raise RequestError("not support getting multiple level of dynamic field for now")
    return entry.dynamic


def outgoing(
    outputs: Outputs, columns: dict[int, Column], row_count: int, time_form: TimeForm
) -> tuple[OutgoingField, ...]:
    """Build the reply's columns. `columns` may be empty if there are no rows."""
    fields = []
    for field in outputs.fields:
        if row_count == 0:
            column = columns.get(field.field_id) or empty_column(field)
        elif outputs.keys and field.is_dynamic:
            column = with_keys(columns[field.field_id], outputs.keys)
        else:
            column = columns[field.field_id]
        fields.append(to_output_field(field, column, time_form))
    return tuple(fields)


def describe_key(name: str, target: FieldPath) -> FieldSchema:
    """Return the reply's field for the values of a group key."""
    return FieldSchema(target.field.field_id, name, DataType.JSON, nullable=True) if target.path else target.field


def describe_aggregate(name: str, function: str, input_type: DataType) -> FieldSchema:
    """Return the reply's field for an aggregate. The `input_type` of a path is JSON."""
    result_types = {"count": DataType.INT64, "avg": DataType.DOUBLE}
    if input_type.is_number:
        result_types["sum"] = DataType.DOUBLE if input_type.is_floating else DataType.INT64
    return FieldSchema(0, name, result_types.get(function, input_type), nullable=function != "count")


def to_computed_field(field: FieldSchema, column: Column, time_form: TimeForm) -> OutgoingField:
    """Build the reply's column of group keys or aggregates. If `field` is JSON, `column` has a path's sort keys."""
    if field.data_type is DataType.JSON:
        column = decode_sort_keys(column)
    return msgspec.structs.replace(to_output_field(field, column, time_form), is_computed=True)


def empty_column(field: FieldSchema) -> Column:
    dtype = NUMPY_DTYPES.get(field.data_type)
    if dtype is None:
        return Column(pa.array([], arrow_type(field.data_type, field.element_type)))
    if not field.data_type.is_vector:
        return Column(np.empty(0, dtype))
    return Column(np.empty((0, field.width), dtype))
