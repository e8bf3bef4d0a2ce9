"""The validation of index requests that needs no coordinator."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from elanus.index.errors import IndexParameterError, IndexTypeNotServedError
from elanus.index.registry import ignored_build_parameters, validate_definition
from elanus.model.errors import BadParameterError, RequestError, UnsupportedError
from elanus.model.index import JSON_PATH, NESTED, path_in
from elanus.model.requests import CreateIndexRequest
from elanus.model.schema import FieldSchema
from elanus.model.schema_changes import AddFunctionField, AddIndexedField, ChangeSchemaRequest
from elanus.model.types import DataType
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.ddl.isolation import check_isolated_index
from elanus.nodes.proxy.ddl.names import check_index_name, check_known_name, resolve_database
from elanus.rows.schema import validate_added_field


def checked_index(entry: CollectionEntry, request: CreateIndexRequest) -> CreateIndexRequest:
    """Return the validated request, with its index name filled in and its parameters in canonical form."""
    check_index_name(request.index_name)
    field = entry.fields.get(request.field) or entry.dynamic
    if field is None:
        raise RequestError(f"cannot create index on non-exist field: {request.field}")
    params = _checked_params(entry, field, request.params)
    path = path_in(params, request.field)
    # Earlier releases ignored such a path, and repeating the creation of an index that they made still succeeds.
    if not any(index.field_id == field.field_id and index.path == path for index in entry.view.indexes):
        _check_path(field, params)
    name = request.index_name or _default_name(entry, field, path)
    return msgspec.structs.replace(request, index_name=name, params=params)


def checked_change(entry: CollectionEntry, request: ChangeSchemaRequest) -> ChangeSchemaRequest:
    """Return the validated schema change, with any new field and index in their stored form."""
    change = request.change
    if not isinstance(change, AddFunctionField | AddIndexedField):
        return request
    if not change.index_params.get("index_type"):
        raise BadParameterError(f"field {change.field.name} needs an index of its own: name its index_type")
    check_index_name(change.index_name)
    if isinstance(change, AddIndexedField):
        field = indexed = validate_added_field(entry.schema, change.field, entry.timezone, entry.limits)
    else:
        field, indexed = change.field, msgspec.structs.replace(change.field, is_function_output=True)
    params = _checked_params(entry, indexed, change.index_params)
    _check_path(field, params)
    return msgspec.structs.replace(request, change=msgspec.structs.replace(change, field=field, index_params=params))


def _check_path(field: FieldSchema, params: Mapping[str, str]) -> None:
    """Raise BadParameterError for a JSON path on a field that is not JSON, unless it is just the field's name."""
    if field.data_type is not DataType.JSON and params.get(JSON_PATH, field.name) != field.name:
        raise BadParameterError(
            f"cannot parse identifier: {params[JSON_PATH]}, error: json_path needs a JSON field, "
            f"and {field.name} is {field.data_type.label}"
        )


def _checked_params(entry: CollectionEntry, field: FieldSchema, provided: Mapping[str, str]) -> dict[str, str]:
    flat = {key: value for key, value in provided.items() if key != NESTED}
    try:
        params = validate_definition(flat, field)
    except IndexTypeNotServedError as error:
        raise UnsupportedError(error.message) from None
    except IndexParameterError as error:
        if "invalid parameter" in error.message:
            raise
        raise BadParameterError(error.message, expected="valid index params", actual="invalid index params") from None
    entry.warn_of_ignored("create_index", params["index_type"], ignored_build_parameters(params))
    if field.data_type.is_vector:
        check_isolated_index(entry, params.get("index_type", ""))
        if params["index_type"] == "AUTOINDEX":
            return params  # Milvus reports only the metric for such an index.
    return params | {key: provided[key] for key in (NESTED,) if key in provided}


def _default_name(entry: CollectionEntry, field: FieldSchema, path: tuple[str, ...]) -> str:
    """Return the name of the existing index on this path, else a name built from the path."""
    if field.struct_name:
        return field.name
    known = (index.name for index in entry.view.indexes if index.field_id == field.field_id and index.path == path)
    base = (field.name,) if field.is_dynamic else ()
    return next(known, "/".join(step.strip("[]") for step in (*base, *path)))


class IndexDdl:
    """Creates indexes."""

    def __init__(self, coordinator: Coordinator, cache: CollectionCache) -> None:
        self._coordinator = coordinator
        self._cache = cache

    async def create_index(self, request: CreateIndexRequest) -> None:
        check_known_name(request)
        entry = await self._cache.get(request)
        await self._coordinator.create_index(resolve_database(checked_index(entry, request)))
