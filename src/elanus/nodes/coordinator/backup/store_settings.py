"""What a backup holds beside collections and users, and a restore of a whole store brings back.

That is the properties of databases, resource groups, replica counts and the list of file resources. The target's own
settings always win, and nothing is restored that would change how its existing collections are served.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from elanus.meta.backup_manifest import BackupManifest
from elanus.meta.catalog import replace
from elanus.meta.records import LoadRecord
from elanus.meta.store import Transaction
from elanus.model.file_resources import FileResource
from elanus.model.properties import DENIAL_PROPERTY
from elanus.model.resource_groups import DEFAULT_RESOURCE_GROUP
from elanus.nodes.coordinator.leader import Leader
from elanus.objects import paths
from elanus.objects.store import ObjectExistsError, ObjectNotFoundError, list_sizes


async def with_store_settings(leader: Leader, point: BackupManifest) -> BackupManifest:
    """Add the resource groups and file resources to a backup point."""
    objects, resources = leader.context.objects, []
    for key, size_bytes in sorted((await list_sizes(objects, paths.FILE_RESOURCES_PREFIX)).items()):
        try:
            # `get_range` bypasses the file cache: these objects can be deleted and written again.
            resources.append(msgspec.json.decode(await objects.get_range(key, 0, size_bytes), type=FileResource))
        except ObjectNotFoundError:
            continue  # removed since it was listed
        except msgspec.DecodeError as error:
            leader.context.events.error("file.damaged", kind="file_resource", error=f"{key}: {error}")
    return msgspec.structs.replace(with_resource_groups(leader, point), file_resources=tuple(resources))


def with_resource_groups(leader: Leader, point: BackupManifest) -> BackupManifest:
    """Add the resource groups to a backup point."""
    stored = leader.catalog.stored_configs
    return msgspec.structs.replace(point, resource_groups={} if stored is None else stored.record.configs)


def without_denials(properties: Mapping[str, str]) -> dict[str, str]:
    """Return a database's properties without those that stopped its clients for a planned switch."""
    return {name: value for name, value in properties.items() if not name.startswith(DENIAL_PROPERTY)}


def restore_database_properties(leader: Leader, point: BackupManifest) -> Transaction:
    """Return the transaction that gives the backup's properties to databases that exist but are empty."""
    transaction = Transaction()
    for name, properties in {database.name: database.properties for database in point.databases}.items():
        stored = leader.catalog.databases.get(name)
        if stored is None or leader.catalog.collection_count(stored.record.database_id):
            continue
        merged = {**without_denials(properties), **stored.record.properties}
        if merged != stored.record.properties:
            transaction += replace(stored, msgspec.structs.replace(stored.record, properties=merged))
    return transaction


async def restore_file_resources(leader: Leader, point: BackupManifest) -> None:
    """Register the backup's file resources whose names are free."""
    for resource in point.file_resources:
        with suppress(ObjectExistsError):
            await leader.context.objects.put(paths.file_resource(resource.name), msgspec.json.encode(resource))


def accepts_resource_groups(leader: Leader, point: BackupManifest) -> bool:
    """Return whether the backup has resource groups, and this store has none, nothing loaded, and enough nodes."""
    stored = leader.catalog.stored_configs
    is_unused = not leader.catalog.loads and (stored is None or not stored.record.configs)
    requested = sum(config.node_count_min for config in point.resource_groups.values())
    return bool(point.resource_groups) and is_unused and requested <= len(leader.peers.query)


def fitted_replicas(leader: Leader, load: LoadRecord) -> tuple[str, ...]:
    """Return the resource groups of as many of the backup's replicas as this store has nodes for, at least one.

    A replica whose own group has no free node goes to the default group, or to the largest if that has no node.
    """
    free_nodes = Counter({name: len(leader.node_groups.nodes_of(name)) for name in leader.catalog.group_configs})
    fallback = DEFAULT_RESOURCE_GROUP
    if free_nodes.total() and not free_nodes[fallback]:
        fallback = max(free_nodes, key=free_nodes.__getitem__)
    replica_count = min(load.replica_count, len(leader.peers.non_draining(leader.peers.streaming)))
    groups = []
    for wanted in load.resource_groups[:replica_count] or (DEFAULT_RESOURCE_GROUP,) * replica_count:
        name = wanted if free_nodes[wanted] else fallback
        if free_nodes[name]:
            free_nodes[name] -= 1
            groups.append(name)
    return tuple(groups) or (fallback,)
