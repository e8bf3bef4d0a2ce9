"""A collection's names and definition at an earlier timestamp, for reads, forks and restores.

Its record lists what each change has replaced, and from when these lists are complete. Fields and row policies have no
past here: the drop of a field starts a new history (`Collection.history_from`), a read is refused if a name has
changed its meaning (`Collection.name_changes`), and today's policies always apply.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from elanus.meta.backup_manifest import CollectionBackupManifest
from elanus.meta.records import Collection, PastDefinition
from elanus.model.errors import BadParameterError
from elanus.model.history import format_time
from elanus.model.properties import ROW_SECURITY_PROPERTIES, TIMEZONE_PROPERTY
from elanus.model.schema import TTL_FIELD_PROPERTY, TTL_PROPERTY
from elanus.model.segment import Manifest
from elanus.model.timestamp import compose, physical_ms
from elanus.model.ttl import has_ttl

_READ_PROPERTIES: Final = (TTL_PROPERTY, TTL_FIELD_PROPERTY, TIMEZONE_PROPERTY)
"""The properties that decide which rows a read returns."""


def rewind_definition(
    source: CollectionBackupManifest, timestamp: int, *, with_names: bool = False
) -> CollectionBackupManifest:
    """Return the collection with the properties and indexes that it had at `timestamp` (0: at its capture).

    `with_names` gives it the database, name and aliases of that time too. Fields that were added since keep their
    indexes, and it is loaded only if all its vector fields have one. Raises BadParameterError for a forgotten time.
    """
    current = source.collection
    if not timestamp:
        return source
    if timestamp < (known_from := defined_from(current, with_names=with_names)):
        raise BadParameterError(
            f"the definition of {current.name} is known only from {format_time(physical_ms(known_from) + 1)} on, "
            "because it has changed too often since: choose a later time"
        )
    record = current
    definition = next((past for past in current.past_definitions if timestamp < past.replaced_at), None)
    if definition is not None:
        later_indexes = [index for index in current.indexes if index.field_id not in definition.field_ids]
        record = replace(
            record,
            properties=with_row_security_of(definition.properties, current.properties),
            consistency_level=definition.consistency_level,
            indexes=(*definition.indexes, *later_indexes),
        )
        indexed_ids = {index.field_id for index in record.indexes}
        if any(field.field_id not in indexed_ids for field in record.schema.vector_fields):
            source = replace(source, load=None)
    names = next((past for past in current.past_names if timestamp < past.replaced_at), None)
    if with_names and names is not None:
        record = replace(record, name=names.name, schema=replace(record.schema, name=names.name))
        source = replace(source, database=names.database, aliases=names.aliases)
    return replace(source, collection=record)


def defined_from(record: Collection, *, with_names: bool) -> int:
    """Return the lowest timestamp for which `rewind_definition` knows the answer."""
    if not with_names:
        return record.definitions_from
    # An earlier release left no trace of a rename, except for the time of the last change.
    return max(record.definitions_from, record.names_from or record.updated_timestamp)


def readable_from(record: Collection, manifests: tuple[Manifest, ...]) -> int:
    """Return the lowest timestamp whose rows the shards' files all hold, and whose definition is known."""
    timestamps = [record.history_from, record.definitions_from]
    timestamps += (manifest.readable_from for manifest in manifests)
    if record.definitions_from or any(has_ttl(version.properties) for version in _versions(record)):
        timestamps += (compose(manifest.expired_us // 1000) for manifest in manifests)
    return max(timestamps)


def reads_changed_at(record: Collection) -> int:
    """Return the timestamp of the last change of definition that may have changed the result of a query."""
    changed_at = record.definitions_from
    for past, (before, after) in zip(record.past_definitions, pairwise(_versions(record)), strict=True):
        if _effect_on_reads(before) != _effect_on_reads(after):
            changed_at = past.replaced_at
    return max(changed_at, record.name_changes.last_changed_at)


def gained_ttl(record: Collection, after: int, through: int) -> bool:
    """Return whether a TTL was set or changed at a timestamp with `after` < timestamp <= `through`."""
    for past, (before, successor) in zip(record.past_definitions, pairwise(_versions(record)), strict=True):
        is_changed = _effect_on_reads(before) != _effect_on_reads(successor)
        if after < past.replaced_at <= through and is_changed and has_ttl(successor.properties):
            return True
    return False


def with_row_security_of(properties: Mapping[str, str], other: Mapping[str, str]) -> dict[str, str]:
    """Return the properties, with those about row-level security taken from `other`."""
    retained = {key: value for key, value in properties.items() if key not in ROW_SECURITY_PROPERTIES}
    return retained | {key: other[key] for key in ROW_SECURITY_PROPERTIES if key in other}


def _versions(record: Collection) -> list[PastDefinition | Collection]:
    return [*record.past_definitions, record]


def _effect_on_reads(definition: PastDefinition | Collection) -> object:
    properties = [definition.properties.get(key) for key in _READ_PROPERTIES]
    return properties, [index.index_id for index in definition.indexes if index.casts_texts]
