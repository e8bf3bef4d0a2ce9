"""Gives an existing text field an analyzer, which is validated and gets its files like that of a new field."""

from __future__ import annotations

from msgspec.structs import replace

from elanus.model.errors import BadParameterError
from elanus.model.properties import is_enabled
from elanus.model.requests import AlterPropertiesRequest
from elanus.model.schema import (
    ANALYZER_FILES,
    ANALYZER_PARAMS,
    ANALYZER_PROPERTIES,
    ENABLE_ANALYZER,
    MULTI_ANALYZER_PARAMS,
    CollectionSchema,
)
from elanus.nodes.proxy.ddl.file_resources import FileResources
from elanus.text.fields import check_analyzer_unused, check_text_fields


async def resolve_analyzer_change(
    request: AlterPropertiesRequest, schema: CollectionSchema, files: FileResources
) -> AlterPropertiesRequest:
    """Return the request that replaces all of the field's analyzer, with its files. Raises BadParameterError."""
    check_analyzer_unused(schema, request.field)
    field = schema.field(request.field)
    assert field is not None
    params = field.declared_type_params
    for key, alternative in ((ANALYZER_PARAMS, MULTI_ANALYZER_PARAMS), (MULTI_ANALYZER_PARAMS, ANALYZER_PARAMS)):
        if request.properties.get(key, "").startswith("{'"):
            raise BadParameterError(f"{key} must be JSON, and pymilvus does not convert it: pass json.dumps({key})")
        if key in request.properties:
            params.pop(alternative, None)
    params |= request.properties
    params[ENABLE_ANALYZER] = str(is_enabled(params, ENABLE_ANALYZER)).lower()
    altered = await files.resolved_field(replace(field, type_params=params))
    check_text_fields(replace(schema, fields=tuple(altered if other is field else other for other in schema.fields)))
    keys = {*ANALYZER_PROPERTIES, ANALYZER_FILES}
    analyzer = {key: value for key, value in altered.type_params.items() if key in keys}
    return replace(request, properties=request.properties | analyzer, delete_keys=tuple(sorted(keys - analyzer.keys())))
