"""The OpenAPI document of the REST API, generated from the routes and their body types."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any, Final

import msgspec

from elanus.wire.rest.paths import PATHS

_REFERENCE: Final = "#/components/schemas/{name}"
_ANSWER: Final = {
    "type": "object",
    "required": ["code"],
    "properties": {
        "code": {"type": "integer", "description": "0 on success, otherwise a Milvus error code"},
        "message": {"type": "string"},
        "data": {"description": "The result of the call"},
    },
}


@cache
def document(version: str) -> bytes:
    """Return the OpenAPI 3.1 document as JSON."""
    bodies = {name: body for name, (body, _) in PATHS.items()}
    schemas, components = msgspec.json.schema_components(list(bodies.values()), ref_template=_REFERENCE)
    paths = {f"/v2/vectordb/{name}": _path(name, schema) for name, schema in zip(bodies, schemas, strict=True)}
    whole = {
        "openapi": "3.1.0",
        "info": {"title": "Elanus", "version": version, "description": "Milvus's RESTful API, version 2."},
        "paths": paths,
        "components": {
            "schemas": {**components, "Answer": _ANSWER},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "description": "user:password"}},
        },
        "security": [{}, {"token": []}],
    }
    return msgspec.json.encode(whole)


def _path(name: str, schema: Mapping[str, Any]) -> dict[str, Any]:
    answer = {"application/json": {"schema": {"$ref": _REFERENCE.format(name="Answer")}}}
    return {
        "post": {
            "operationId": name.replace("/", "_"),
            "tags": [name.partition("/")[0]],
            "requestBody": {"required": True, "content": {"application/json": {"schema": schema}}},
            "responses": {"200": {"description": "The result or an error", "content": answer}},
        }
    }
