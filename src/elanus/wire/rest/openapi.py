"""The OpenAPI document of the REST API, generated from the routes and their body types."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any, Final

import msgspec

from elanus.wire.rest.elanus_paths import ELANUS_PATHS, ELANUS_PREFIX
from elanus.wire.rest.paths import PATHS

_REFERENCE: Final = "#/components/schemas/{name}"
_DESCRIPTION: Final = "Milvus's RESTful API, version 2, and the routes that Elanus adds below /elanus/."
_RESPONSE: Final = {
    "type": "object",
    "required": ["code"],
    "properties": {
        "code": {"type": "integer", "description": "0 on success, otherwise a Milvus error code"},
        "message": {"type": "string"},
        "warnings": {"type": "array", "items": {"type": "string"}, "description": "Members that were ignored"},
        "data": {"description": "The result of the call"},
    },
}


@cache
def document(version: str) -> bytes:
    """Return the OpenAPI 3.1 document as JSON."""
    types = [body for body, _ in PATHS.values()]
    types += (kind for route in ELANUS_PATHS.values() for kind in (route.body, route.reply))
    schemas, components = msgspec.json.schema_components(types, ref_template=_REFERENCE)
    schema_of = dict(zip(types, schemas, strict=True))
    paths = {f"/v2/vectordb/{name}": _path(name, schema_of[body]) for name, (body, _) in PATHS.items()}
    for name, route in ELANUS_PATHS.items():
        path = paths[ELANUS_PREFIX + name] = _path(f"elanus/{name}", schema_of[route.body], schema_of[route.reply])
        path["post"]["summary"] = route.summary
    whole = {
        "openapi": "3.1.0",
        "info": {"title": "Elanus", "version": version, "description": _DESCRIPTION},
        "paths": paths,
        "components": {
            "schemas": {**components, "Answer": _RESPONSE},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "description": "user:password"}},
        },
        "security": [{}, {"token": []}],
    }
    return msgspec.json.encode(whole)


def _path(name: str, schema: Mapping[str, Any], data: Mapping[str, Any] | None = None) -> dict[str, Any]:
    envelope = {"$ref": _REFERENCE.format(name="Answer")}
    content = {"application/json": {"schema": {**envelope, "properties": {"data": data}} if data else envelope}}
    return {
        "post": {
            "operationId": name.replace("/", "_"),
            "tags": [name.partition("/")[0]],
            "requestBody": {"required": True, "content": {"application/json": {"schema": schema}}},
            "responses": {"200": {"description": "The result or an error", "content": content}},
        }
    }
