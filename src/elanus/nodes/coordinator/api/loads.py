"""Coordinator handlers and validation for loading and releasing collections."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

import msgspec

from elanus.base.limits import REPLICA_COUNT_MAX
from elanus.meta.catalog import create_or_replace, remove, replace
from elanus.meta.records import Collection, LoadRecord
from elanus.model.channel import pchannel_of
from elanus.model.errors import (
    BadParameterError,
    CollectionNotLoadedError,
    NoIndexError,
    PartitionNotFoundError,
    RequestError,
    ResourceGroupNotFoundError,
    ResourceGroupTooSmallError,
)
from elanus.model.requests import CollectionRequest, LoadRequest, LoadState, PartitionsRequest
from elanus.model.resource_groups import DEFAULT_RESOURCE_GROUP, ReplicaReply, ShardReplica
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import LoadStatus
from elanus.nodes.coordinator.api.base import Service, confirm_on_rejection, confirmed, uninterrupted
from elanus.nodes.coordinator.api.describe import loaded_partition_ids
from elanus.nodes.coordinator.leader import Leader

LOAD_WAIT_S: Final = 0.5
REPLICAS_PROPERTY: Final = "replica.number"
GROUPS_PROPERTY: Final = "resource_groups"
"""Load defaults, set as properties with the prefix `collection.` or `database.`."""


class QueryViews(Service):
    """Records which collections, partitions and replicas are loaded; `balance/placement.py` loads them."""

    async def load(self, request: LoadRequest) -> None:
        leader = self.leader
        async with confirm_on_rejection(leader):
            is_repeated = _is_repeated_load(leader, request)
        if is_repeated:
            await leader.confirm()
        else:
            await self._load(request)

    @uninterrupted
    async def _load(self, request: LoadRequest) -> None:
        leader = self.leader
        async with self.ddl.exclusive():
            record = leader.catalog.collection(request).record
            old = leader.catalog.loads.get(record.collection_id)
            known = None if old is None else old.record
            if request.refresh and known is not None:
                request = refresh_request(record, request, known)
            groups = replica_groups(leader, record, request, known)
            check_loadable(record, request, known, groups)
            if known is None or known.group_of_each != groups:
                check_nodes(leader, groups)
            new = load_record(record, request, known, groups)
            await self.serve(await self._with_release_times(record, known, new))
            leader.announced_loads.put(record.collection_id, leader.catalog.loads[record.collection_id].mod_revision)
        await self._soon(record.collection_id)

    async def serve(self, *loads: LoadRecord) -> None:
        """Store the load records, after checking that each one fits in memory."""
        leader = self.leader
        stored = leader.catalog.loads
        changes = [(stored.get(new.collection_id), new) for new in loads]
        changes = [(old, new) for old, new in changes if old is None or old.record != new]
        for _, new in changes:
            async with leader.quarantine.reading_manifests(new.collection_id):
                await leader.memory_check.check(leader.catalog.collections[new.collection_id].record, new)
        for old, new in changes:
            leader.placement.expect(new.collection_id)
            await self.ddl.commit(create_or_replace(old, new), new.collection_id)
        for new in loads:
            await self.ddl.announce(new.collection_id)

    def preset_load(self, record: Collection, of_database: Mapping[str, str]) -> LoadRecord | None:
        """Return the load record that results from changed collection or database properties.

        Returns None if the collection is not loaded or the load properties are unchanged. Unset properties keep their
        current values.
        """
        leader = self.leader
        old = leader.catalog.loads.get(record.collection_id)
        if old is None:
            return None
        known = leader.catalog.collections[record.collection_id].record
        preset = _preset(record, of_database)
        if preset == _preset(known, leader.catalog.database_properties(record.database_id)):
            return None
        count, names = _read(preset)
        count = count or old.record.replica_count
        if not names and count == old.record.replica_count:
            return None
        groups = _groups(count, names)
        if groups != old.record.group_of_each:
            check_nodes(leader, groups)
        return old.record.with_replicas(groups)

    @uninterrupted
    async def release(self, request: PartitionsRequest) -> None:
        leader = self.leader
        async with self.ddl.exclusive():
            record = leader.catalog.collection(request).record
            _partition_ids(record, request.partitions)  # rejects unknown partition names
            old = leader.catalog.loads.get(record.collection_id)
            if old is None:
                await self.leader.confirm()
                return
            left = partitions_left(leader, record, request)
            if left:
                changed = _after_release(old.record, left, _partition_ids(record, request.partitions))
                changed = await self._with_release_times(record, old.record, changed)
                await self.ddl.commit(replace(old, changed), record.collection_id)
            else:
                await self.ddl.commit(remove(old), record.collection_id)
            await self.ddl.announce(record.collection_id)
        await leader.reconcile(record.collection_id)

    async def _with_release_times(self, record: Collection, old: LoadRecord | None, new: LoadRecord) -> LoadRecord:
        """Note since when each partition is not loaded, so that an iterator which began before that fails."""
        if new.partition_ids is None:
            return new
        unloaded = {partition.partition_id for partition in record.partitions}.difference(new.partition_ids)
        known = {} if old is None else old.released_at
        timestamp = await self.ddl.timestamp_after_reads(record) if unloaded - known.keys() else 0
        released_at = {partition_id: known.get(partition_id, timestamp) for partition_id in sorted(unloaded)}
        return msgspec.structs.replace(new, released_at=released_at)

    async def _soon(self, collection_id: int) -> None:
        """Wait briefly so that a small load finishes before the client polls its progress."""
        leader = self.leader
        job = leader.context.runtime.tasks.spawn(leader.reconcile(collection_id), name="load")
        for _ in range(50):
            if job.done():
                return
            await leader.context.runtime.clock.sleep(LOAD_WAIT_S / 50)

    @confirmed
    async def load_state(self, request: PartitionsRequest) -> LoadState:
        self.leader.prioritize(self.leader.catalog.collection(request).record.collection_id)
        return load_state(self.leader, request)

    async def wake_collection(self, collection_id: int, is_overdue: bool) -> bool:
        leader = self.leader
        if collection_id not in leader.catalog.loads:
            await leader.confirm()
            return collection_id in leader.catalog.loads
        leader.wake(collection_id)
        known = leader.catalog.collections.get(collection_id)
        if is_overdue and known is not None and leader.placement.doubt_targets(known.record):
            leader.mark(collection_id)
        return True

    @confirmed
    async def replicas(self, request: CollectionRequest) -> tuple[ReplicaReply, ...]:
        leader = self.leader
        record = leader.catalog.collection(request).record
        load = leader.catalog.loads.get(record.collection_id)
        return () if load is None else replica_replies(leader, record, load.record)


# --- replicas -------------------------------------------------------------------------------------------------------
def replica_groups(leader: Leader, record: Collection, request: LoadRequest, old: LoadRecord | None) -> tuple[str, ...]:
    """Return the resource group of each replica after a load request.

    Unspecified values come from the current load, then the collection's properties, then the database's.
    """
    count, names = request.replica_count, request.resource_groups
    if not names and old is not None and count in (0, old.replica_count):
        return old.group_of_each
    if not names and not count:
        count, names = _read(_preset(record, leader.catalog.database_properties(record.database_id)))
    return _groups(count, names)


def _groups(count: int, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the resource group of each of `count` replicas (at least one)."""
    count = max(1, count)
    if count > REPLICA_COUNT_MAX:
        raise BadParameterError(f"no collection has {count} replicas", expected=f"<= {REPLICA_COUNT_MAX}", actual=count)
    if len(names) not in (0, 1, count):
        raise BadParameterError(
            f"replica=[{count}] resource group=[{','.join(names)}], "
            "resource group num can only be 0, 1 or same as replica number"
        )
    return names if len(names) == count else (names or (DEFAULT_RESOURCE_GROUP,)) * count


def _preset(record: Collection, of_database: Mapping[str, str]) -> tuple[str, ...]:
    """Return the replica count and resource group properties. The collection's override the database's."""
    return tuple(
        record.properties.get(f"collection.{key}") or of_database.get(f"database.{key}", "")
        for key in (REPLICAS_PROPERTY, GROUPS_PROPERTY)
    )


def _read(preset: tuple[str, ...]) -> tuple[int, tuple[str, ...]]:
    count, names = preset
    if count and not count.isdecimal():
        raise BadParameterError(f"invalid {REPLICAS_PROPERTY}: {count}")
    return int(count or 0), tuple(name.strip() for name in names.split(",") if name.strip())


def check_nodes(leader: Leader, groups: tuple[str, ...]) -> None:
    """Check that each replica has a streaming node and a query node in its resource group.

    The first replica in the default group is accepted without one and waits for a node to join.
    """
    streaming = len(leader.peers.non_draining(leader.peers.streaming))
    if len(groups) > max(1, streaming):
        raise RequestError(
            f"when load {len(groups)} replica count: service resource insufficient"
            f"[currentStreamingNode={streaming}][expectedStreamingNode={len(groups)}]"
        )
    for name, requested in Counter(groups).items():
        if name not in leader.catalog.group_configs:
            raise ResourceGroupNotFoundError(name)
        found = len(leader.node_groups.nodes_of(name))
        if requested > max(found, name == DEFAULT_RESOURCE_GROUP):
            raise ResourceGroupTooSmallError(name, found, requested, prefix="failed to spawn replica for collection")


def replica_replies(leader: Leader, record: Collection, load: LoadRecord) -> tuple[ReplicaReply, ...]:
    """Describe the replicas of a loaded collection."""
    replies = []
    for number, replica in enumerate(leader.placement.replicas(record, load)):
        homes = Counter(leader.node_groups.group_of.get(node_id, DEFAULT_RESOURCE_GROUP) for node_id in replica.nodes)
        shards = []
        for vchannel in record.vchannels:
            delegators = leader.channels.delegators(pchannel_of(vchannel)) or (0,)
            shards.append(ShardReplica(vchannel, delegators[number % len(delegators)]))
        replies.append(
            ReplicaReply(
                replica_id=record.collection_id + number,
                collection_id=record.collection_id,
                partition_ids=loaded_partition_ids(leader, record) or (),
                resource_group=replica.resource_group,
                node_ids=replica.nodes,
                shards=tuple(shards),
                outside={name: count for name, count in homes.items() if name != replica.resource_group},
            )
        )
    return tuple(replies)


# --- loaded partitions and fields -------------------------------------------------------------------------------------
def _partition_ids(record: Collection, names: tuple[str, ...]) -> tuple[int, ...]:
    by_name = {partition.name: partition.partition_id for partition in record.partitions}
    for name in names:
        if name not in by_name:
            raise PartitionNotFoundError(name)
    return tuple(by_name[name] for name in names)


def _after_release(load: LoadRecord, left: tuple[int, ...], released: tuple[int, ...]) -> LoadRecord:
    """Return the load record with only the partitions `left`. One of the whole collection goes on loading new ones."""
    if load.partition_ids is None:
        load = msgspec.structs.replace(load, loads_new_partitions=True)
    elif load.loads_new_partitions is None:
        load = msgspec.structs.replace(load, released_ids=tuple(sorted({*load.released_ids, *released})))
    return msgspec.structs.replace(load, partition_ids=left)


def _is_repeated_load(leader: Leader, request: LoadRequest) -> bool:
    """Return whether the request asks for what is already served, as many applications do before each read."""
    record = leader.catalog.collection(request).record
    stored = leader.catalog.loads.get(record.collection_id)
    if stored is None or request.refresh or leader.announced_loads.get(record.collection_id) != stored.mod_revision:
        return False
    if leader.placement.percentage(record) < 100 or leader.quarantine.reason(record.collection_id):
        return False
    current = stored.record
    groups = replica_groups(leader, record, request, current)
    check_loadable(record, request, current, groups)
    return load_record(record, request, current, groups) == msgspec.structs.replace(current, released_at={})


def check_loadable(record: Collection, request: LoadRequest, old: LoadRecord | None, groups: tuple[str, ...]) -> None:
    """Validate a load request.

    Each loaded vector field needs an index, a refresh needs a loaded collection, and loading more partitions cannot
    change the replica count.
    """
    if request.refresh and old is None:
        raise CollectionNotLoadedError(record.name)
    if request.partitions and old is not None and len(groups) != old.replica_count:
        raise BadParameterError(
            "can't change the replica number for loaded partitions",
            expected=old.replica_count,
            actual=len(groups),
        )
    indexed = {index.field_id for index in record.indexes}
    missing = [
        field.name
        for field in record.schema.vector_fields
        if field.field_id not in indexed and (not request.load_fields or field.name in request.load_fields)
    ]
    if len(missing) == len(record.schema.vector_fields) and not record.indexes:
        raise NoIndexError(record.name)
    if missing:
        raise RequestError(f"there is no vector index on field: [{' '.join(missing)}], please create index firstly")


def load_record(
    record: Collection, request: LoadRequest, old: LoadRecord | None, groups: tuple[str, ...]
) -> LoadRecord:
    """Return the load record after a request. Partitions accumulate, and a fully loaded collection stays so."""
    partition_ids: tuple[int, ...] | None = None
    loads_new_partitions = None
    if request.partitions and (old is None or old.partition_ids is not None):
        before = old.partition_ids if old is not None and old.partition_ids is not None else ()
        partition_ids = tuple(sorted({*before, *_partition_ids(record, request.partitions)}))
        loads_new_partitions = old is not None and bool(old.loads_new_partitions)
    return LoadRecord(
        collection_id=record.collection_id,
        partition_ids=partition_ids,
        loads_new_partitions=loads_new_partitions,
        field_ids=_loaded_field_ids(record.schema, request),
    ).with_replicas(groups)


def _loaded_field_ids(schema: CollectionSchema, request: LoadRequest) -> tuple[int, ...]:
    """Return the ids of the fields to load. An empty tuple means all fields, including those added later."""
    names = set(request.load_fields)

    def is_requested(field: FieldSchema) -> bool:
        if field.is_dynamic:
            return not request.skip_dynamic_field
        return not names or field.name in names or field.struct_name in names

    ids = tuple(field.field_id for field in schema.fields if is_requested(field))
    return () if len(ids) == len(schema.fields) else ids


def refresh_request(record: Collection, request: LoadRequest, load: LoadRecord) -> LoadRequest:
    """Rewrite a refresh request to name the fields that are currently loaded."""
    if not load.field_ids:
        return request
    loaded = [field for field in record.schema.fields if field.field_id in load.field_ids]
    return msgspec.structs.replace(
        request,
        load_fields=tuple(field.name for field in loaded if not field.is_dynamic),
        skip_dynamic_field=not any(field.is_dynamic for field in loaded),
    )


def partitions_left(leader: Leader, record: Collection, request: PartitionsRequest) -> tuple[int, ...]:
    """Return the partitions that stay loaded after a release. An empty tuple releases the collection."""
    if not request.partitions:
        return ()
    released = set(_partition_ids(record, request.partitions))
    return tuple(one for one in loaded_partition_ids(leader, record) or () if one not in released)


def load_state(leader: Leader, request: PartitionsRequest) -> LoadState:
    """Return the load state and progress of a collection or some of its partitions."""
    record = leader.catalog.collection(request).record
    loaded = loaded_partition_ids(leader, record)
    requested = _partition_ids(record, request.partitions)
    if loaded is None or not set(requested) <= set(loaded):
        return LoadState(LoadStatus.NOT_LOADED, 0)
    leader.quarantine.check(record.collection_id)
    percentage = leader.placement.percentage(record)
    return LoadState(LoadStatus.LOADED if percentage == 100 else LoadStatus.LOADING, percentage)
