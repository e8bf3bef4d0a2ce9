"""Version 1 of the REST API, which Milvus still serves. It has fewer routes and uses code 200 for success."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from elanus.model.errors import BadParameterError, CollectionNotFoundError
from elanus.model.filter_joining import TemplatedFilter, join_filters
from elanus.model.schema import DEFAULT_DATABASE
from elanus.wire.rest import bodies as b
from elanus.wire.rest import ddl as d
from elanus.wire.rest import entities as e
from elanus.wire.rest.administration import RestHandler
from elanus.wire.rest.caller import RestCaller, RestResponse

SUCCESS: Final = 200
VECTOR_INDEX: Final = "vector_idx"
"""Name of a new collection's vector index."""


class CreateBody(b.CollectionBody, frozen=True, kw_only=True):
    """A collection to create, with a primary key and a vector."""

    dimension: int
    metric_type: str = "L2"
    primary_field: str = "id"
    vector_field: str = "vector"
    enable_dynamic_field: bool = True
    description: str = ""


class SearchBody(b.RowsBody, frozen=True, kw_only=True):
    """A search for the rows nearest to one vector. `computedPrefix` is as in version 2."""

    vector: list[Any]
    filter: str = ""
    limit: int = 100
    offset: int = 0
    output_fields: list[str] = []
    params: b.Params = {}
    computed_prefix: b.Prefix = ""


class DeleteBody(b.RowsBody, frozen=True, kw_only=True):
    """A delete by primary keys, by filter, or of the rows that match both."""

    id: int | str | list[int | str] | None = None
    filter: str = ""


async def describe(caller: RestCaller, body: b.CollectionBody) -> Any:
    """Describe a collection like version 2, with field types in version 1's notation."""
    described: RestResponse = await d.describe_collection(caller, body)
    data = described.data
    names = ("collectionName", "description", "enableDynamicField", "indexes", "load", "shardsNum")
    return {name: data[name] for name in names} | {"fields": [_field(field) for field in data["fields"]]}


def _field(field: Mapping[str, Any]) -> dict[str, Any]:
    params = {pair["key"]: pair["value"] for pair in field.get("params", ())}
    size = params.get("dim") or params.get("max_length")
    retained = {name: field[name] for name in ("name", "description", "primaryKey", "autoId")}
    return retained | {"type": f"{field['type']}({size})" if size else field["type"]}


async def create(caller: RestCaller, body: CreateBody) -> Any:
    """Create, index and load a collection."""
    whole = b.CreateCollectionBody(
        db_name=body.db_name,
        collection_name=body.collection_name,
        dimension=body.dimension,
        metric_type=body.metric_type,
        primary_field_name=body.primary_field,
        vector_field_name=body.vector_field,
        description=body.description,
        params={"enableDynamicField": body.enable_dynamic_field},
        auto_id=True,
    )
    return await d.create_collection(caller, whole, vector_index=VECTOR_INDEX)


async def drop(caller: RestCaller, body: b.CollectionBody) -> Any:
    """Drop a collection. Unlike in version 2, a missing collection is an error."""
    if not (await d.has_collection(caller, body))["has"]:
        raise CollectionNotFoundError(caller.database_of(body) or DEFAULT_DATABASE, body.collection_name)
    return await d.drop_collection(caller, body)


async def search(caller: RestCaller, body: SearchBody) -> Any:
    """Search with one query vector."""
    whole = b.SearchBody(
        db_name=body.db_name,
        collection_name=body.collection_name,
        data=[body.vector],
        filter=body.filter,
        limit=body.limit,
        offset=body.offset,
        output_fields=body.output_fields,
        search_params={"params": body.params},
        computed_prefix=body.computed_prefix,
    )
    return (await e.search(caller, whole)).data


async def delete(caller: RestCaller, body: DeleteBody) -> Any:
    """Delete by filter, or by primary keys through a filter template."""
    if body.id is None and not body.filter:
        raise BadParameterError("a delete needs an id or a filter")
    selection = TemplatedFilter(body.filter, {})
    if body.id is not None:
        schema = await e.schema_of(caller, body)
        keys = e.convert_keys(schema, body.id if isinstance(body.id, list) else [body.id])
        by_keys = TemplatedFilter(f"{schema.primary.name} in {{keys}}", {"keys": keys})
        selection = await caller.converted(caller.body_bytes, join_filters, selection, by_keys)
    whole = b.DeleteBody(
        db_name=body.db_name,
        collection_name=body.collection_name,
        filter=selection.text,
        expr_params=selection.templates,
    )
    await e.delete(caller, whole)
    return {}


GET_PATHS: Final[Mapping[str, tuple[type, RestHandler]]] = {
    "collections": (b.Body, d.list_collections),
    "collections/describe": (b.CollectionBody, describe),
}
"""GET routes, which take the body's members from the query string."""
POST_PATHS: Final[Mapping[str, tuple[type, RestHandler]]] = {
    "collections/create": (CreateBody, create),
    "collections/drop": (b.CollectionBody, drop),
    "insert": (b.InsertBody, e.insert),
    "upsert": (b.UpsertBody, e.upsert),
    "search": (SearchBody, search),
    "get": (b.GetBody, e.get),
    "query": (b.QueryBody, e.query),
    "delete": (DeleteBody, delete),
}


def response_of(data: Any) -> bytes:
    """Encode a success response in version 1's envelope."""
    return msgspec.json.encode({"code": SUCCESS, "data": data.data if isinstance(data, RestResponse) else data})
