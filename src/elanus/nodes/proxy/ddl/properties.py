"""Validation of collection and field properties. `model.properties` lists the keys that are rejected."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from elanus.base.limits import ARRAY_CAPACITY_MAX
from elanus.base.parse_int import parse_int64
from elanus.model.errors import BadParameterError, CollectionLoadedError, UnsupportedError
from elanus.model.history import check_history
from elanus.model.index import WARMUP, WARMUP_DEFAULTS, Warmup, is_warmup
from elanus.model.properties import (
    AUTO_COMPACTION_PROPERTY,
    DEFAULT_INDEXES_PROPERTY,
    DELETION_PROTECTION_PROPERTY,
    LARGE_TOP_K,
    QUERY_MODE_PROPERTY,
    REJECTED,
    ROW_SECURITY_PROPERTIES,
    SKIP_FUNCTION_CHECK_PROPERTY,
    STABLE_KEYS_PROPERTY,
    SUPPLIED_OUTPUTS_PROPERTY,
    UNIQUE_KEYS_PROPERTY,
)
from elanus.model.recall import TARGET_RECALL, parse_target
from elanus.model.requests import AlterPropertiesRequest
from elanus.model.schema import CONSISTENCY_PROPERTY, DYNAMIC_FIELD_PROPERTY, CollectionSchema
from elanus.model.ttl import TTL_FIELD_PROPERTY, TTL_PROPERTY, ttl_ms
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.rows.rules import ALLOW_INSERT_AUTO_ID_PROPERTY
from elanus.rows.time_and_geometry import TIMEZONE_PROPERTY, check_timezone

TTL_S_MAX: Final = 3_155_760_000
BOOLEANS: Final = ("true", "false")
_BOOLEAN_KEYS: Final = (
    "mmap.enabled",
    "lazyload.enabled",
    ALLOW_INSERT_AUTO_ID_PROPERTY,
    "partitionkey.isolation",
    *ROW_SECURITY_PROPERTIES,
    AUTO_COMPACTION_PROPERTY,
    DEFAULT_INDEXES_PROPERTY,
    DELETION_PROTECTION_PROPERTY,
    DYNAMIC_FIELD_PROPERTY,
    SKIP_FUNCTION_CHECK_PROPERTY,
    SUPPLIED_OUTPUTS_PROPERTY,
    UNIQUE_KEYS_PROPERTY,
    STABLE_KEYS_PROPERTY,
)
_COUNT_KEYS: Final = ("collection.replica.number", "database.replica.number", "database.max.collections")
_CIPHER_KEYS: Final = frozenset({"cipher.enabled", "cipher.ezID", "cipher.key"})
_FIELD_KEYS: Final = ("max_length", "max_capacity", "mmap.enabled", "field.description")
_INDEX_KEYS: Final = ("mmap.enabled", "indexoffsetcache.enabled", "warmup")
_HELD_KEYS: Final = ("mmap.enabled", "lazyload.enabled")


def check_collection_properties(properties: Mapping[str, str]) -> None:
    """Reject invalid values and unsupported properties."""
    for key in _BOOLEAN_KEYS:
        _check_boolean(key, properties)
    check_any_properties(properties)
    _check_query_mode(properties)
    if TTL_PROPERTY in properties:
        _check_ttl(properties[TTL_PROPERTY])
    if TARGET_RECALL in properties:
        parse_target(properties[TARGET_RECALL])
    for key in WARMUP_DEFAULTS:
        _check_warmup(key, properties)
    level = properties.get(CONSISTENCY_PROPERTY, "Strong")
    if ConsistencyLevel.named(level) is None:
        raise BadParameterError(f"invalid consistency level: {level}")


def check_any_properties(properties: Mapping[str, str]) -> None:
    """Apply the checks that collection and database properties share."""
    for key in _COUNT_KEYS:
        count = parse_int64(properties.get(key, "0"))
        if count is None or count < 0:
            raise BadParameterError(f"invalid {key} value: {properties[key]}, expected: a whole number")
    for key, accepted in REJECTED.items():
        if properties.get(key, "").lower() not in accepted:
            raise UnsupportedError(f"property {key}={properties[key]}")
    check_history(properties)
    if TIMEZONE_PROPERTY in properties:
        check_timezone(properties[TIMEZONE_PROPERTY])


def _check_query_mode(properties: Mapping[str, str]) -> None:
    for key, value in properties.items():
        if key.lower() == QUERY_MODE_PROPERTY and (key != QUERY_MODE_PROPERTY or value not in ("", LARGE_TOP_K)):
            raise BadParameterError(f"invalid property {key}={value}, expected: {QUERY_MODE_PROPERTY}={LARGE_TOP_K}")


def _check_boolean(key: str, properties: Mapping[str, str]) -> None:
    value = properties.get(key, "true")
    if value.lower() not in BOOLEANS:
        raise BadParameterError(f"invalid {key} value: {value}, expected: true, false")


def _check_warmup(key: str, properties: Mapping[str, str]) -> None:
    if key in properties and not is_warmup(properties[key]):
        raise BadParameterError(f"invalid {key} value: {properties[key]}, expected: {', '.join(Warmup)}")


def _check_ttl(text: str) -> None:
    try:
        seconds = int(text)
    except ValueError:
        raise BadParameterError(f"collection TTL is not a valid positive integer, but got {text}") from None
    if not -1 <= seconds <= TTL_S_MAX:
        raise BadParameterError(f"collection TTL is out of range, expect [-1, {TTL_S_MAX}], but got {seconds}")


def check_expiry(properties: Mapping[str, str], schema: CollectionSchema) -> None:
    """Validate the TTL properties against each other and the schema."""
    name = properties.get(TTL_FIELD_PROPERTY, "")
    if not name:
        return
    field = schema.field(name)
    if field is None:
        raise BadParameterError(f"ttl field name {name} not found in schema")
    if field.data_type is not DataType.TIMESTAMPTZ:
        raise BadParameterError(f"ttl field must be timestamptz, field name = {name}")
    if ttl_ms(properties):
        raise BadParameterError("collection TTL and ttl field cannot be set at the same time")


def check_alteration(request: AlterPropertiesRequest) -> None:
    """Apply the checks common to all alter requests, and those for collection properties."""
    if request.properties and request.delete_keys:
        raise BadParameterError("cannot provide both DeleteKeys and ExtraParams")
    if not request.properties and not request.delete_keys:
        raise BadParameterError("no properties or delete keys provided")
    if request.field or request.index_name:
        return
    if DYNAMIC_FIELD_PROPERTY in request.delete_keys:
        raise BadParameterError(f"cannot delete key {DYNAMIC_FIELD_PROPERTY}")
    if DYNAMIC_FIELD_PROPERTY in request.properties and len(request.properties) > 1:
        raise BadParameterError("cannot alter dynamic schema with other properties at the same time")
    if "replicate.id" in request.properties:
        raise BadParameterError("can't set the replicate.id property")
    check_cipher_unchanged(request.properties, request.delete_keys)
    check_collection_properties(request.properties)


def check_cipher_unchanged(properties: Mapping[str, str], delete_keys: tuple[str, ...]) -> None:
    """Reject changes to encryption properties, which are fixed when a database is created."""
    if not _CIPHER_KEYS.isdisjoint((*properties, *delete_keys)):
        raise BadParameterError("can not alter cipher related properties")


def check_field_alteration(request: AlterPropertiesRequest, entry: CollectionEntry) -> None:
    """Check that a request alters only the mutable properties of a field."""
    field = entry.fields.get(request.field)
    is_struct = any(struct.name == request.field for struct in entry.schema.structs)
    if not is_struct and (field is None or field.is_dynamic):
        raise BadParameterError(f"field {request.field} does not exist in collection {entry.name}")
    for key in request.properties:
        if key not in _FIELD_KEYS and not key.startswith("warmup"):
            raise BadParameterError(f"{key} does not allow update in collection field param")
    for key in request.delete_keys:
        if key != "mmap.enabled" and not key.startswith("warmup"):
            raise BadParameterError(f"{key} is not allowed to drop in collection field param")
    _check_boolean("mmap.enabled", request.properties)
    _check_warmup(WARMUP, request.properties)
    is_text = field is not None and (field.data_type.is_string or field.element_type.is_string)
    if "max_length" in request.properties and not is_text:
        raise BadParameterError("can not modify the maxlength for non-string types")
    _check_bound(request, "max_length", entry.limits.max_length_allowed(field))
    _check_bound(request, "max_capacity", ARRAY_CAPACITY_MAX)


def _check_bound(request: AlterPropertiesRequest, key: str, largest: int) -> None:
    if key not in request.properties:
        return
    text = request.properties[key]
    bound = parse_int64(text)
    if bound is None or not 0 < bound <= largest:
        raise BadParameterError(
            f"the maximum value of {key} specified for the field({request.field}) should be in (0, {largest}], "
            f"but got {text} instead"
        )


def check_change(request: AlterPropertiesRequest, entry: CollectionEntry) -> None:
    """Validate an alter request against the collection's current state.

    The TTL must suit the schema. While the collection is loaded, index properties and storage properties (mmap, lazy
    load, warmup) cannot change.
    """
    if not request.field and not request.index_name:
        retained = {
            key: value for key, value in entry.view.description.properties.items() if key not in request.delete_keys
        }
        check_expiry(retained | request.properties, entry.schema)
        provided = request.properties.get(ALLOW_INSERT_AUTO_ID_PROPERTY, "false")
        if provided.lower() == "true" and not entry.schema.primary.auto_id:
            raise BadParameterError(f"the value for {ALLOW_INSERT_AUTO_ID_PROPERTY} must be false when autoID is false")
    if request.index_name:
        _check_index_keys(request)
        if entry.is_loaded:
            raise CollectionLoadedError(
                entry.name, prefix="can't alter index on loaded collection, please release the collection first"
            )
    touched = (*request.properties, *request.delete_keys)
    held = [key for key in touched if key in _HELD_KEYS or key.startswith("warmup")]
    if entry.is_loaded and held:
        raise CollectionLoadedError(entry.name, prefix=f"can not {_holding(request, held[0])} if collection loaded")


def _holding(request: AlterPropertiesRequest, key: str) -> str:
    if request.field:
        return "alter collection field properties"
    if request.delete_keys and key != "mmap.enabled":
        return f"delete {key} properties"
    return f"{'delete' if request.delete_keys else 'alter'} mmap properties"


def _check_index_keys(request: AlterPropertiesRequest) -> None:
    for key in (*request.properties, *request.delete_keys):
        if key not in _INDEX_KEYS:
            raise BadParameterError(f"{key} is not a configable index property")
    _check_warmup(WARMUP, request.properties)
    for key in ("mmap.enabled", "indexoffsetcache.enabled"):
        _check_boolean(key, request.properties)
