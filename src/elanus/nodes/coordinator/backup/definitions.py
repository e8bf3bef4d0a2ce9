"""The definition of a restored collection: the properties and indexes of its time, under today's row policies."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from elanus.base.limits import KIB
from elanus.meta.backup_manifest import CollectionBackupManifest
from elanus.meta.records import Collection, PastDefinition, encode
from elanus.model.history import format_time
from elanus.model.properties import ROW_SECURITY_PROPERTIES
from elanus.model.row_policies import Tags
from elanus.model.timestamp import physical_ms
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.coordinator.metadata.ddl import DDL_BYTES_MAX

PAST_BYTES_MAX: Final = 64 * KIB
"""For one collection's past definitions: a few hundred ordinary ones. Beyond it, the oldest are forgotten."""


def retain_definition(leader: Leader, old: Collection, new: Collection, timestamp: int) -> Collection:
    """Return the new record with the definition that it replaces at `timestamp`, and without those that expired."""
    if (old.properties, old.indexes, old.consistency_level) == (new.properties, new.indexes, new.consistency_level):
        return new
    replaced = PastDefinition(
        replaced_at=timestamp,
        properties=old.properties,
        consistency_level=old.consistency_level,
        indexes=old.indexes,
        field_ids=tuple(field.field_id for field in old.schema.fields),
    )
    purge_ms = min(leader.background.purge_ms(old), leader.background.purge_ms(new))
    retained = [past for past in old.past_definitions if physical_ms(past.replaced_at) >= purge_ms]
    retained.append(replaced)
    free_bytes = DDL_BYTES_MAX - len(encode(replace(new, past_definitions=())))
    while retained and len(msgspec.msgpack.encode(retained)) > min(PAST_BYTES_MAX, free_bytes // 2):
        until = format_time(physical_ms(retained.pop(0).replaced_at))
        if leader.catalog.history_ms(new):
            leader.context.events.warning("history.definition_forgotten", collection=new.name, until=until)
    return replace(new, past_definitions=tuple(retained))


def rewind_definition(source: CollectionBackupManifest, timestamp: int) -> CollectionBackupManifest:
    """Return the collection with the properties and indexes that it had at `timestamp` (0: at its capture).

    Fields that were added since keep their indexes. It is loaded only if all its vector fields have one.
    """
    record = replace(source.collection, past_definitions=())
    past = next((past for past in source.collection.past_definitions if 0 < timestamp < past.replaced_at), None)
    if past is None:
        return replace(source, collection=record)
    later_indexes = [index for index in record.indexes if index.field_id not in past.field_ids]
    record = replace(
        record,
        properties=with_row_security_of(past.properties, record.properties),
        consistency_level=past.consistency_level,
        indexes=(*past.indexes, *later_indexes),
    )
    indexed_ids = {index.field_id for index in record.indexes}
    is_loadable = all(field.field_id in indexed_ids for field in record.schema.vector_fields)
    return replace(source, collection=record, load=source.load if is_loadable else None)


def protect_like(
    source: CollectionBackupManifest, current: Collection, principals: dict[str, Tags]
) -> CollectionBackupManifest:
    """Return the captured collection with the row policies of its `current` record, if that is protected.

    If a policy uses a field that the capture lacks, it gets no policy at all, which denies every principal.
    """
    if not current.schema.is_protected:
        return source
    record = source.collection
    field_ids = {field.field_id for field in record.schema.fields}
    is_applicable = all(field_ids.issuperset(policy.field_ids) for policy in current.row_policies)
    record = replace(
        record,
        schema=replace(record.schema, is_protected=True),
        properties=with_row_security_of(record.properties, current.properties),
        row_policies=current.row_policies if is_applicable else (),
    )
    return replace(source, collection=record, principals=principals)


def with_row_security_of(properties: Mapping[str, str], other: Mapping[str, str]) -> dict[str, str]:
    """Return the properties, with those about row-level security taken from `other`."""
    retained = {key: value for key, value in properties.items() if key not in ROW_SECURITY_PROPERTIES}
    return retained | {key: other[key] for key in ROW_SECURITY_PROPERTIES if key in other}
