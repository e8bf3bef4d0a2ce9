"""Parses a search's grouping parameters: the field, fields or JSON path, and the group size."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from elanus.expr.field_paths import FieldPath, check_path_count, resolve_name, split_names
from elanus.model.errors import BadParameterError, FieldNotFoundError, RequestError
from elanus.model.reads import Grouping, Hits, JsonPath
from elanus.model.requests import OutgoingField
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.outputs import describe_key, to_computed_field
from elanus.rows.time_and_geometry import TimeForm, to_output_field
from elanus.search.merging.path_values import read_keys

GROUP_SIZE_MAX: Final = 10
_TYPES: Final = {"Bool", "Int8", "Int16", "Int32", "Int64", "VarChar"}
_CAST_TYPES: Final = {data_type.label: data_type for data_type in DataType if data_type.label in _TYPES}
GROUPED_TYPES: Final = frozenset({*_CAST_TYPES.values(), DataType.TIMESTAMPTZ})


def grouping_of(entry: CollectionEntry, params: Mapping[str, str]) -> Grouping | None:
    """Return the requested grouping, or None."""
    name = params.get("group_by_field", "")
    names = split_names(params.get("group_by_fields", ""))
    if name and names:
        raise BadParameterError("group_by_field and group_by_fields cannot be used together")
    size = _group_size(params)
    is_strict = params.get("strict_group_size", "").lower() in ("true", "1", "t")
    if len(names) > 1:
        check_path_count(entry.schema, names)
        return grouping_by([_grouped(entry, one) for one in names], size, is_strict=is_strict)
    name = name or "".join(names)
    if not name:
        return None
    field, path = _resolve_key(entry, name)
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


def _resolve_key(entry: CollectionEntry, name: str) -> FieldPath:
    target = resolve_name(entry.schema, name, any_key=True)
    if target is not None:
        return target
    if entry.dynamic is None and name.partition("[")[0].strip() not in entry.fields:
        raise FieldNotFoundError(name, prefix="groupBy field not found in schema")
    raise BadParameterError(f'json_path {name} is not a path in a JSON field; write it as field["key"]')


def _grouped(entry: CollectionEntry, name: str) -> FieldPath:
    """Resolve and validate one key of a multi-field grouping."""
    target = _resolve_key(entry, name)
    if not target.path and target.field.data_type not in GROUPED_TYPES:
        raise RequestError(f"unsupported data type {_engine_name(target.field.data_type)} for group by operator")
    return target


def grouping_by(fields: Sequence[FieldSchema | FieldPath], size: int, *, is_strict: bool) -> Grouping:
    """Return a grouping by one or more fields or paths, ignoring duplicates."""
    targets = [field if isinstance(field, FieldPath) else FieldPath(field) for field in fields]
    field_ids, paths = zip(*dict.fromkeys(target.identity for target in targets), strict=True)
    return Grouping(
        field_id=field_ids[0],
        data_type=targets[0].field.data_type,
        further_field_ids=field_ids[1:],
        key_paths=paths if any(paths) else (),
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
    if grouping.joined_keys:
        targets = [FieldPath(by_id[field_id], path) for field_id, path in grouping.joined_keys]
        return tuple(_outgoing_key(target, hits, time_form) for target in targets)
    if grouping.path:
        data_type = DataType.VARCHAR if grouping.data_type is DataType.NONE else grouping.data_type
        field = FieldSchema(field_id=field.field_id, name=field.name, data_type=data_type, nullable=True)
    return (to_output_field(field, hits.groups, time_form),)


def _outgoing_key(target: FieldPath, hits: Hits, time_form: TimeForm) -> OutgoingField:
    keys = read_keys(hits.fields[target.field.field_id], target.path)
    return to_computed_field(describe_key(target.name, target), keys, time_form)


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


def _path(entry: CollectionEntry, field: FieldSchema, text: str) -> JsonPath:
    """Parse `text`, written in filter syntax, as a JSON path within the field."""
    target = resolve_name(entry.schema, text)
    if target is None or target.field.field_id != field.field_id or field.data_type is not DataType.JSON:
        raise BadParameterError(f"json_path {text} is not a path in field {field.name}")
    return target.path


def _engine_name(data_type: DataType) -> str:
    """Return the type's name in Milvus's engine, such as VECTOR_FLOAT, INT64 or JSON."""
    if data_type.is_vector:
        return "VECTOR_" + data_type.name.removesuffix("_VECTOR")
    return data_type.name
