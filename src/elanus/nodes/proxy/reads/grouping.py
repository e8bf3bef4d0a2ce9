"""Parses a search's grouping parameters: the field, fields or JSON path, and the group size."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from elanus.expr.binding.bound_tree import Exists
from elanus.expr.errors import FilterError
from elanus.expr.filters import parse_filter
from elanus.model.errors import BadParameterError, FieldNotFoundError, RequestError
from elanus.model.reads import Grouping, Hits
from elanus.model.requests import OutgoingField
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.rows.time_and_geometry import TimeForm, to_output_field

GROUP_SIZE_MAX: Final = 10
_TYPES: Final = {"Bool", "Int8", "Int16", "Int32", "Int64", "VarChar"}
_CAST_TYPES: Final = {data_type.label: data_type for data_type in DataType if data_type.label in _TYPES}
GROUPED_TYPES: Final = frozenset({*_CAST_TYPES.values(), DataType.TIMESTAMPTZ})


def grouping_of(entry: CollectionEntry, params: Mapping[str, str]) -> Grouping | None:
    """Return the requested grouping, or None."""
    name = params.get("group_by_field", "")
    names = [one.strip() for one in params.get("group_by_fields", "").split(",") if one.strip()]
    if name and names:
        raise BadParameterError("group_by_field and group_by_fields cannot be used together")
    size = _group_size(params)
    is_strict = params.get("strict_group_size", "").lower() in ("true", "1", "t")
    if len(names) > 1:
        return grouping_by([_grouped(entry, one) for one in names], size, is_strict=is_strict)
    name = name or "".join(names)
    if not name:
        return None
    field, path = _field_and_path(entry, name)
    data_type = field.data_type
    if params.get("json_path"):
        path = _path(entry, field, params["json_path"])
    if data_type is DataType.JSON and path:
        data_type = _CAST_TYPES.get(params.get("json_type", ""), DataType.NONE)
    elif data_type not in GROUPED_TYPES:
        raise RequestError(f"unsupported data type {_engine_name(data_type)} for group by operator")
    return Grouping(
        field_id=field.field_id,
        data_type=data_type,
        path=path,
        is_strict_cast=params.get("strict_cast", "").lower() in ("true", "1", "t"),
        size=size,
        is_strict=is_strict,
        is_by_key=field.is_primary,
    )


def _field_and_path(entry: CollectionEntry, name: str) -> tuple[FieldSchema, tuple[str | int, ...]]:
    """Resolve a `group_by_field`: a field, a dynamic key, or a JSON path such as `meta["doc"]`."""
    field = entry.fields.get(name)
    if field is not None:
        return field, ()
    base, bracket, _ = name.partition("[")
    field = entry.fields.get(base.strip(), entry.dynamic)
    if field is None:
        raise FieldNotFoundError(name, prefix="groupBy field not found in schema")
    return field, _path(entry, field, name) if bracket else (name,)


def _grouped(entry: CollectionEntry, name: str) -> FieldSchema:
    """Resolve and validate one field of a multi-field grouping."""
    field = entry.fields.get(name)
    if field is None or field.is_dynamic:
        raise FieldNotFoundError(name, prefix="groupBy field not found in schema")
    if field.data_type not in GROUPED_TYPES:
        raise RequestError(f"unsupported data type {_engine_name(field.data_type)} for group by operator")
    return field


def grouping_by(fields: Sequence[FieldSchema], size: int, *, is_strict: bool) -> Grouping:
    """Return a grouping by one or more fields, ignoring duplicates."""
    first, *further = dict.fromkeys(field.field_id for field in fields)
    return Grouping(
        field_id=first,
        data_type=fields[0].data_type,
        further_field_ids=tuple(further),
        size=size,
        is_strict=is_strict,
    )


def outgoing_groups(
    entry: CollectionEntry, grouping: Grouping | None, hits: Hits, time_form: TimeForm
) -> tuple[OutgoingField, ...]:
    """Return the reply's columns of group values."""
    if grouping is None or hits.groups is None:
        return ()
    by_id = {field.field_id: field for field in entry.schema.fields}
    field = by_id[grouping.field_id]
    if grouping.further_field_ids:
        field_ids = (grouping.field_id, *grouping.further_field_ids)
        return tuple(to_output_field(by_id[one], hits.fields[one], time_form) for one in field_ids)
    if grouping.path:
        data_type = DataType.VARCHAR if grouping.data_type is DataType.NONE else grouping.data_type
        field = FieldSchema(field_id=field.field_id, name=field.name, data_type=data_type, nullable=True)
    return (to_output_field(field, hits.groups, time_form),)


def _group_size(params: Mapping[str, str]) -> int:
    text = params.get("group_size", "1")
    try:
        size = int(text)
    except ValueError:
        raise BadParameterError(f"failed to parse input group size:{text}") from None
    if size <= 0:
        raise BadParameterError(f"input group size:{size} is negative, failed to do search_groupby")
    if size > GROUP_SIZE_MAX:
        raise BadParameterError(f"input group size:{size} exceeds configured max group size:{GROUP_SIZE_MAX}")
    return size


def _path(entry: CollectionEntry, field: FieldSchema, text: str) -> tuple[str | int, ...]:
    """Parse `text`, written in filter syntax, as a JSON path within the field."""
    try:
        root = parse_filter(f"exists {text}", entry.schema).root
    except FilterError as error:
        raise BadParameterError(f"json_path {text}: {error.message}") from None
    if not isinstance(root, Exists) or root.operand.field_id != field.field_id:
        raise BadParameterError(f"json_path {text} is not a path in field {field.name}")
    return root.operand.path


def _engine_name(data_type: DataType) -> str:
    """Return the type's name in Milvus's engine, such as VECTOR_FLOAT, INT64 or JSON."""
    if data_type.is_vector:
        return "VECTOR_" + data_type.name.removesuffix("_VECTOR")
    return data_type.name
