"""Validates changes of properties against their table (`model.properties`), and against the collection."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from elanus.base.limits import ARRAY_CAPACITY_MAX
from elanus.base.parse_int import parse_int64
from elanus.model.errors import BadParameterError, CollectionLoadedError, UnsupportedError
from elanus.model.index import MMAP, WARMUP
from elanus.model.properties import (
    ALLOW_INSERT_AUTO_ID_PROPERTY,
    CAPACITY_PROPERTY,
    LENGTH_PROPERTY,
    PROPERTIES,
    REJECTED,
    Level,
    check_values,
    is_enabled,
    list_keys,
)
from elanus.model.requests import AlterPropertiesRequest
from elanus.model.schema import DYNAMIC_FIELD_PROPERTY, TTL_FIELD_PROPERTY, CollectionSchema
from elanus.model.ttl import ttl_ms
from elanus.model.types import DataType
from elanus.nodes.proxy.collection_info import CollectionEntry

_CIPHER_KEYS: Final = frozenset(key for key in REJECTED if key.startswith("cipher."))


def check_collection_properties(properties: Mapping[str, str]) -> None:
    """Reject invalid values and unsupported properties."""
    check_any_properties(properties, Level.COLLECTION)


def check_any_properties(properties: Mapping[str, str], level: Level = Level.DATABASE) -> None:
    """Reject the invalid values and unsupported properties of a database or a collection."""
    check_values(properties, level)
    for key, accepted in REJECTED.items():
        if properties.get(key, "").lower() not in accepted:
            raise UnsupportedError(f"property {key}={properties[key]}")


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
        if key not in list_keys(Level.FIELD) and not key.startswith(WARMUP):
            raise BadParameterError(f"{key} does not allow update in collection field param")
    for key in request.delete_keys:
        if key != MMAP and not key.startswith(WARMUP):
            raise BadParameterError(f"{key} is not allowed to drop in collection field param")
    check_values(request.properties, Level.FIELD)
    is_text = field is not None and (field.data_type.is_string or field.element_type.is_string)
    if LENGTH_PROPERTY in request.properties and not is_text:
        raise BadParameterError("can not modify the maxlength for non-string types")
    _check_bound(request, LENGTH_PROPERTY, entry.limits.max_length_allowed(field))
    _check_bound(request, CAPACITY_PROPERTY, ARRAY_CAPACITY_MAX)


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
        if is_enabled(request.properties, ALLOW_INSERT_AUTO_ID_PROPERTY) and not entry.schema.primary.auto_id:
            raise BadParameterError(f"the value for {ALLOW_INSERT_AUTO_ID_PROPERTY} must be false when autoID is false")
    if request.index_name:
        _check_index_keys(request)
        if entry.is_loaded:
            raise CollectionLoadedError(
                entry.name, prefix="can't alter index on loaded collection, please release the collection first"
            )
    touched = (*request.properties, *request.delete_keys)
    held = [key for key in touched if key.startswith(WARMUP) or (key in PROPERTIES and PROPERTIES[key].needs_release)]
    if entry.is_loaded and held:
        raise CollectionLoadedError(entry.name, prefix=f"can not {_holding(request, held[0])} if collection loaded")


def _holding(request: AlterPropertiesRequest, key: str) -> str:
    if request.field:
        return "alter collection field properties"
    if request.delete_keys and key != MMAP:
        return f"delete {key} properties"
    return f"{'delete' if request.delete_keys else 'alter'} mmap properties"


def _check_index_keys(request: AlterPropertiesRequest) -> None:
    for key in (*request.properties, *request.delete_keys):
        if key not in list_keys(Level.INDEX):
            raise BadParameterError(f"{key} is not a configable index property")
    check_values(request.properties, Level.INDEX)
