"""Validates and prepares restores: checks names and files, and fills in what the request leaves out.

A DDL intent then commits the restore (`metadata.ddl`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

import msgspec

from elanus.access.restore import RestorePolicy
from elanus.access.row_policies import check_name, check_tags
from elanus.base.errors import CorruptedError
from elanus.base.limits import SHARD_COUNT_MAX
from elanus.base.runtime.tasks import gather_all
from elanus.meta.access import decode_policy, fetch_policy
from elanus.meta.backup_manifest import BackupManifest, CollectionBackupManifest
from elanus.meta.records import CollectionState, Database, LoadRecord, RestoreRecord
from elanus.meta.store import Transaction
from elanus.model.channel import vchannel_name
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.name_changes import NameChanges
from elanus.model.segment import FileRef
from elanus.model.snapshots import SnapshotRestore
from elanus.model.timestamp import physical_ms
from elanus.nodes.cluster.protocol_version import KNOWS_GPU_CAGRA, REPLACES_KEYS
from elanus.nodes.coordinator.backup.store_settings import fitted_replicas, without_denials
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.coordinator.metadata.ddl import check_size
from elanus.nodes.protocols.backup import RestoreDestination, RestoreDraft, RestoreRequest
from elanus.objects import paths
from elanus.objects.store import is_key
from elanus.rows.names import name_fault

AHEAD_MS_MAX: Final = 3_600_000
"""Maximum lead of a backup's timestamp over this server's clock."""
FILES_AT_ONCE: Final = 64
ID_COUNT_MAX: Final = 100_000_000


def new_vchannels(pchannels: tuple[str, ...], collection_id: int, shard_count: int) -> tuple[str, ...]:
    """Return a new collection's vchannel names, spread round-robin over the pchannels."""
    return tuple(
        vchannel_name(pchannels[(collection_id + shard) % len(pchannels)], collection_id, shard)
        for shard in range(shard_count)
    )


async def draft(leader: Leader, request: RestoreRequest, job: SnapshotRestore | None = None) -> RestoreDraft:
    """Reserve ids and channels for a restore, recording them in `job`. Raises RequestError if a name is taken."""
    check_names(leader, [(one.database, one.name) for one in request.collections])
    check_counts(request)
    count = len(request.collections)
    ids = await leader.ids.allocate(1 + count + request.id_count)
    destinations = tuple(
        RestoreDestination(ids.first + number, new_vchannels(leader.pchannels, ids.first + number, one.shard_count))
        for number, one in enumerate(request.collections, 1)
    )
    first_id, token = ids.first + count + 1, leader.context.token()
    if job is not None:
        job = msgspec.structs.replace(job, first_id=first_id, file_token=token)
    await leader.pins.expect(ids.first, tuple(destination.collection_id for destination in destinations), job)
    return RestoreDraft(restore_id=ids.first, places=destinations, first_id=first_id, token=token)


def check_counts(request: RestoreRequest) -> None:
    """Raise BadParameterError if the id count or a shard count is out of range."""
    if not 0 <= request.id_count <= ID_COUNT_MAX:
        raise BadParameterError(f"a restore can reserve 0 to {ID_COUNT_MAX} ids")
    for one in request.collections:
        if not 0 < one.shard_count <= SHARD_COUNT_MAX:
            raise BadParameterError(f"{one.name}: a collection has 1 to {SHARD_COUNT_MAX} shards")


def check_names(leader: Leader, requested: Sequence[tuple[str, str]]) -> None:
    """Check (database, name) pairs. Raises RequestError if one is taken or repeated, BadParameterError if invalid."""
    seen: set[tuple[str, str]] = set()
    for database, name in requested:
        if fault := name_fault("database", database) or name_fault("collection", name):
            raise BadParameterError(f"{database}.{name}: {fault}")
        home = leader.catalog.databases.get(database)
        is_taken = home is not None and leader.catalog.find(home.record.database_id, name) is not None
        if is_taken or (database, name) in seen:
            raise RequestError(
                f"there is a collection or alias {name} in the database {database} already, and nothing "
                "was restored: select other collections or restore them under new names"
            )
        seen.add((database, name))


async def check_files(leader: Leader, point: BackupManifest) -> None:
    """Raise BadParameterError if a file was not uploaded or has the wrong size."""
    files = list(point.files.values())
    for start in range(0, len(files), FILES_AT_ONCE):
        await gather_all([_check_file(leader, file) for file in files[start : start + FILES_AT_ONCE]])


async def _check_file(leader: Leader, file: FileRef) -> None:
    found = await leader.context.objects.stat(file.key) if is_key(file.key) else None
    if found is None or found.size_bytes != file.size_bytes:
        raise BadParameterError(f"{file.key} was not uploaded")


# --- catalog records ------------------------------------------------------------------------------------------------
async def completed(
    leader: Leader, record: RestoreRecord, point: BackupManifest, *, is_whole: bool = False
) -> BackupManifest:
    """Adapt a backup manifest to this store: list the databases to create, and assign each collection's database.

    The restore of a whole store also creates empty databases.
    """
    names = [(one.database, one.collection.name) for one in point.collections]
    check_names(leader, [*names, *((one.database, alias) for one in point.collections for alias in one.aliases)])
    for name, count in Counter(database for database, _ in names).items():
        home = leader.catalog.databases.get(name)
        there = 0 if home is None else leader.catalog.collection_count(home.record.database_id)
        leader.counts.check_collections(there + count)
    if physical_ms(point.timestamp) > leader.context.runtime.clock.now_ms() + AHEAD_MS_MAX:
        raise BadParameterError("the backup's timestamp is in the future; check this machine's clock")
    created = await leader.oracle.advance_past(point.timestamp)
    # The bound itself was never drawn, so a fork leaves the counter where it is.
    await leader.keys.move_past(max((entry.key_bound for entry in point.collections), default=0) - 1)
    databases = await _missing_databases(leader, point, created, is_whole)
    known = {name: stored.record.database_id for name, stored in leader.catalog.databases.items()}
    ids = {**known, **{one.name: one.database_id for one in databases}}
    return BackupManifest(
        timestamp=point.timestamp,
        databases=databases,
        collections=tuple(_complete(leader, record, one, ids[one.database], created) for one in point.collections),
    )


async def _missing_databases(
    leader: Leader, point: BackupManifest, created: int, is_whole: bool
) -> tuple[Database, ...]:
    known = leader.catalog.databases
    properties = {database.name: without_denials(database.properties) for database in point.databases}
    needed = {entry.database for entry in point.collections}
    if is_whole:
        needed.update(properties)
    names = sorted(needed - set(known))
    for name in names:
        if fault := name_fault("database", name):
            raise BadParameterError(f"{name}: {fault}")
    if names:
        leader.counts.check_databases(len(known) + len(names))
    ids = await leader.ids.allocate(len(names))
    return tuple(
        Database(database_id=number, name=name, created_timestamp=created, properties=properties.get(name, {}))
        for number, name in enumerate(names, ids.first)
    )


def _complete(
    leader: Leader, record: RestoreRecord, one: CollectionBackupManifest, database_id: int, created: int
) -> CollectionBackupManifest:
    """Prepare one collection's record. Raises BadParameterError if it does not match the restore's draft."""
    collection = one.collection
    number, vchannels = collection.collection_id, collection.vchannels
    is_drafted = (
        number in record.collection_ids
        and vchannels == new_vchannels(leader.pchannels, number, len(vchannels))
        and len(one.manifests) == len(vchannels)
        and all(
            file.key.startswith(paths.shard_prefix(number, vchannel))
            for vchannel, manifest in zip(vchannels, one.manifests, strict=True)
            for file in manifest.files
        )
    )
    if not is_drafted:
        raise BadParameterError(f"{collection.name} does not match what was reserved when this restore began")
    # An export may have been edited, and the intent must be able to complete.
    for name, tags in one.principals.items():
        check_name("principal_name", name)
        check_tags(tags)
    load = one.load
    if load is not None:
        load = LoadRecord(
            collection_id=number,
            partition_ids=load.partition_ids,
            field_ids=load.field_ids,
            loads_new_partitions=load.loads_new_partitions,
        )
    changed = msgspec.structs.replace(
        collection,
        database_id=database_id,
        created_timestamp=created,
        updated_timestamp=created,
        state=CollectionState.CREATED,
        past_definitions=(),
        definitions_from=0,
        name_changes=NameChanges(),
        past_names=(),
        names_from=created,
    )
    check_size(changed)
    if changed.replaces_keys:
        leader.context.protocol.require(REPLACES_KEYS, "a collection in which an insert replaces rows")
    if changed.has_gpu_index:
        leader.context.protocol.require(KNOWS_GPU_CAGRA, "a collection with a GPU_CAGRA index")
    return msgspec.structs.replace(one, collection=changed, load=load)


def with_replicas(leader: Leader, point: BackupManifest, source: BackupManifest) -> BackupManifest:
    """Give the collections of a `completed` manifest the replicas that they have in its source, as far as they fit."""
    collections = []
    for entry, original in zip(point.collections, source.collections, strict=True):
        load = entry.load
        if load is not None and original.load is not None:
            load = load.with_replicas(fitted_replicas(leader, original.load))
        collections.append(msgspec.structs.replace(entry, load=load))
    return msgspec.structs.replace(point, collections=tuple(collections))


async def with_access(leader: Leader, point: BackupManifest) -> Transaction:
    """Return the transaction that adds the backup's users, roles and grants. Fails if a name is taken."""
    if point.access is None:
        return Transaction()
    try:
        backup = decode_policy(point.access.packed)
    except CorruptedError as error:
        raise BadParameterError(f"the users and roles of this restore: {error.message}") from error
    known = await fetch_policy(leader.context.meta)
    restored = RestorePolicy(backup=backup).apply(known.policy)
    leader.counts.check_policy(known.policy, restored)
    return known.changed(restored)
