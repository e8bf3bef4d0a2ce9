"""Validates a CreateCollection request and fills in its defaults."""

from __future__ import annotations

from typing import Final

import msgspec

from elanus.base.limits import SHARD_COUNT_MAX
from elanus.functions.schema import with_outputs_marked
from elanus.model.errors import RequestError
from elanus.model.properties import DESCRIPTION_PROPERTY, TIMEZONE_PROPERTY, is_enabled
from elanus.model.requests import CreateCollectionRequest
from elanus.model.schema import CONSISTENCY_PROPERTY, DYNAMIC_FIELD_PROPERTY, CollectionSchema
from elanus.model.schema_limits import DEFAULT_LIMITS, SchemaLimits
from elanus.model.types import ConsistencyLevel
from elanus.nodes.proxy.ddl.isolation import check_isolation
from elanus.nodes.proxy.ddl.names import check_collection_name
from elanus.nodes.proxy.ddl.properties import check_collection_properties, check_expiry
from elanus.rows.schema import assign_field_ids, check_schema
from elanus.rows.time_and_geometry import with_stored_defaults

PARTITION_KEY_PARTITION_COUNT: Final = 16


def checked_creation(
    request: CreateCollectionRequest, zone: str, limits: SchemaLimits = DEFAULT_LIMITS
) -> CreateCollectionRequest:
    """Return the validated request with field ids, shard and partition counts and time zone (default `zone`) set."""
    schema = request.schema
    check_collection_name(schema.name)
    if request.shard_count > SHARD_COUNT_MAX:
        raise RequestError(f"maximum shards's number should be limited to {SHARD_COUNT_MAX}")
    check_collection_properties(request.properties)
    properties = {TIMEZONE_PROPERTY: zone} | request.properties
    schema = msgspec.structs.replace(
        schema,
        description=properties.pop(DESCRIPTION_PROPERTY, schema.description),
        enable_dynamic_field=is_enabled(properties, DYNAMIC_FIELD_PROPERTY, default=schema.enable_dynamic_field),
    )
    properties.pop(DYNAMIC_FIELD_PROPERTY, None)
    check_isolation(request.properties, schema)
    check_schema(schema, limits)
    check_expiry(request.properties, schema)
    schema = with_outputs_marked(schema)
    level = ConsistencyLevel.named(properties.pop(CONSISTENCY_PROPERTY, ""))
    return msgspec.structs.replace(
        request,
        schema=with_stored_defaults(assign_field_ids(schema), properties[TIMEZONE_PROPERTY]),
        properties=properties,
        consistency_level=request.consistency_level if level is None else level,
        shard_count=max(request.shard_count, 1),
        partition_count=_partition_count(schema, request.partition_count),
    )


def _partition_count(schema: CollectionSchema, requested: int) -> int:
    if schema.partition_key is None:
        if requested > 0:
            raise RequestError("num_partitions should only be specified with partition key field enabled")
        return 1
    if requested < 0:
        raise RequestError("The specified num_partitions should be greater than or equal to 1")
    return requested or PARTITION_KEY_PARTITION_COUNT
