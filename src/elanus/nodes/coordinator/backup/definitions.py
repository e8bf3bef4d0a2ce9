"""Records the definitions and names that DDL replaces, and gives a restored collection today's row policies."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from elanus.base.limits import KIB
from elanus.meta.backup_manifest import CollectionBackupManifest
from elanus.meta.definitions import with_row_security_of
from elanus.meta.records import Collection, PastDefinition, PastNames, encode
from elanus.model.history import format_time
from elanus.model.row_policies import Tags
from elanus.model.timestamp import physical_ms
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.coordinator.metadata.ddl import DDL_BYTES_MAX

PAST_BYTES_MAX: Final = 64 * KIB
"""For one collection's past definitions, and again for its past names: a few hundred ordinary ones."""
PAST_COUNT_MIN: Final = 16
"""So many outlast the retention period, since a backup may hold the rows of much earlier times."""


def changes_definition(old: Collection, new: Collection) -> bool:
    """Return whether the records differ in something that a `PastDefinition` holds."""
    return (old.properties, old.indexes, old.consistency_level) != (new.properties, new.indexes, new.consistency_level)


def retain_definition(leader: Leader, old: Collection, new: Collection, timestamp: int) -> Collection:
    """Return the new record with the definition that it replaces at `timestamp`, and without the oldest ones."""
    if not changes_definition(old, new):
        return new
    replaced = PastDefinition(
        replaced_at=timestamp,
        properties=old.properties,
        consistency_level=old.consistency_level,
        indexes=old.indexes,
        field_ids=tuple(field.field_id for field in old.schema.fields),
    )
    purge_ms = min(leader.background.purge_ms(old), leader.background.purge_ms(new))
    others = replace(new, past_definitions=())
    retained, forgotten_at = _forget_oldest((*old.past_definitions, replaced), others, purge_ms)
    if physical_ms(forgotten_at) >= purge_ms and leader.catalog.history_ms(new):
        until = format_time(physical_ms(forgotten_at))
        leader.context.events.warning("history.definition_forgotten", collection=new.name, until=until)
    return replace(new, past_definitions=retained, definitions_from=forgotten_at or old.definitions_from)


def retain_names(leader: Leader, record: Collection, timestamp: int) -> Collection:
    """Return the record with its present names among the past ones, for a change of them at `timestamp`."""
    replaced = PastNames(
        replaced_at=timestamp,
        database=leader.catalog.database_name(record.database_id),
        name=record.name,
        aliases=leader.catalog.aliases_of(record.collection_id),
    )
    others = replace(record, past_names=())
    retained, forgotten_at = _forget_oldest((*record.past_names, replaced), others, leader.background.purge_ms(record))
    names_from = forgotten_at or record.names_from or record.updated_timestamp
    return replace(record, past_names=retained, names_from=names_from)


def _forget_oldest[Past: (PastDefinition, PastNames)](
    versions: Sequence[Past], others: Collection, purge_ms: int
) -> tuple[tuple[Past, ...], int]:
    """Return the versions to store beside the record's `others`, and when the last forgotten one ended, or 0."""
    bytes_max = min(PAST_BYTES_MAX, (DDL_BYTES_MAX - len(encode(others))) // 2)
    retained = list(versions)
    forgotten_at = 0
    while retained:
        is_expired = len(retained) > PAST_COUNT_MIN and physical_ms(retained[0].replaced_at) < purge_ms
        if not is_expired and len(msgspec.msgpack.encode(retained)) <= bytes_max:
            break
        forgotten_at = retained.pop(0).replaced_at
    return tuple(retained), forgotten_at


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
