"""Builds descriptions of collections and their segments for clients and proxies."""

from __future__ import annotations

from elanus.meta.definitions import reads_changed_at
from elanus.meta.records import Collection
from elanus.model.channel import pchannel_of
from elanus.model.requests import (
    CollectionReply,
    SegmentInfo,
)
from elanus.model.types import SegmentStatus
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.coordinator.status.leases import name_space_holder
from elanus.nodes.protocols.contracts import CollectionView, ShardRoute, denials


def reply(leader: Leader, record: Collection) -> CollectionReply:
    """Build the DescribeCollection reply."""
    loaded = leader.catalog.loads.get(record.collection_id) is not None
    return CollectionReply(
        database=leader.catalog.database_name(record.database_id),
        database_id=record.database_id,
        collection_id=record.collection_id,
        name=record.name,
        schema=record.schema,
        shard_count=len(record.vchannels),
        virtual_channels=record.vchannels,
        physical_channels=tuple(pchannel_of(vchannel) for vchannel in record.vchannels),
        aliases=leader.catalog.aliases_of(record.collection_id),
        consistency_level=record.consistency_level,
        properties=record.properties,
        partitions=record.partitions,
        created_timestamp=record.created_timestamp,
        updated_timestamp=record.updated_timestamp,
        loaded_percentage=leader.placement.percentage(record) if loaded else -1,
        full_partition_ids=leader.disk_quotas.full_partition_ids(record),
        has_short_keys=record.has_short_keys,
    )


def view(leader: Leader, record: Collection) -> CollectionView:
    """Build the view of a collection that proxies cache."""
    load = leader.catalog.loads.get(record.collection_id)
    description = reply(leader, record)
    return CollectionView(
        description=description,
        shards=tuple(_shard(leader, vchannel) for vchannel in record.vchannels),
        indexes=record.indexes,
        loaded_partition_ids=loaded_partition_ids(leader, record),
        loaded_field_ids=() if load is None else load.record.field_ids,
        denied=denials(leader.catalog.database_properties(record.database_id)),
        quota_note=name_space_holder(leader, record) if description.full_partition_ids else "",
        replica_count=0 if load is None else load.record.replica_count,
        has_history=bool(leader.catalog.history_ms(record)),
        removals=record.removals,
        name_changes=record.name_changes,
        released_at={} if load is None else load.record.released_at,
        retention_ms=leader.background.retention_ms(record),
        erased_timestamp=0 if record.erasure is None else record.erasure.timestamp,
        reads_changed_at=reads_changed_at(record),
        key_floor=leader.keys.floor if record.has_short_keys else 0,
        replaces_in_partition=record.replaces_in_partition,
    )


def _shard(leader: Leader, vchannel: str) -> ShardRoute:
    pchannel = pchannel_of(vchannel)
    delegators = leader.channels.delegators(pchannel)
    if not delegators:
        return ShardRoute(vchannel, pchannel, 0)
    return ShardRoute(vchannel, pchannel, delegators[0], leader.placement.serving_followers(vchannel, delegators[1:]))


def loaded_partition_ids(leader: Leader, record: Collection) -> tuple[int, ...] | None:
    """Return the ids of the partitions to serve, or None if the collection is not loaded."""
    load = leader.catalog.loads.get(record.collection_id)
    if load is None:
        return None
    if load.record.partition_ids is None:
        return tuple(partition.partition_id for partition in record.partitions)
    return load.record.partition_ids


async def segments(leader: Leader, record: Collection) -> tuple[SegmentInfo, ...]:
    """List a collection's sealed segments."""
    found: list[SegmentInfo] = []
    for vchannel in record.vchannels:
        state = await leader.shards.read(vchannel)
        for entry in state.manifest.segments if state is not None else ():
            index = next(
                (one for one in record.indexes if any(f.index_id == one.index_id for f in entry.indexes)), None
            )
            found.append(
                SegmentInfo(
                    segment_id=entry.segment_id,
                    collection_id=record.collection_id,
                    partition_id=entry.partition_id,
                    row_count=entry.row_count,
                    state=SegmentStatus.FLUSHED,
                    index_name="" if index is None else index.name,
                    index_id=0 if index is None else index.index_id,
                    memory_bytes=entry.size_bytes,
                    vchannel=vchannel,
                    node_id=state.copies.shown.get(entry.segment_id, (0,))[0] if state is not None else 0,
                )
            )
    return tuple(found)
