"""The released calls of `Placement`, `ShardState` and the classes that took a `Placement`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from elanus.nodes.coordinator.balance import placement as released
from elanus.nodes.coordinator.enforcement.disk_quotas import DiskQuotas
from elanus.nodes.coordinator.jobs.background_tasks import BackgroundTasks
from elanus.testing.harness.standalone import World, play
from tests.legacy.test_constructors import COLLECTION, fill


def test_placement_keeps_the_calls_that_have_moved() -> None:
    async def scenario(world: World) -> None:
        await fill(world)
        await world.settle()
        leader: Any = world.process.leader
        placement, collection = leader.placement, leader.catalog.collection(COLLECTION).record
        vchannel = collection.vchannels[0]
        state = await placement.shard(vchannel)
        assert state is await placement.shard_as_seen(vchannel) is leader.shards[vchannel]
        (node_id,) = placement.held
        assert state.locations == {entry.segment_id: (node_id,) for entry in state.manifest.segments} != {}
        assert state.requested == state.asked == {(segment_id, node_id) for segment_id in state.locations}
        assert placement.is_read(vchannel, state.served_version + 1)
        assert await placement.growing_partitions(vchannel) == set()
        timestamp = await placement.mark_log(vchannel, collection.schema.version)
        assert (await placement.owner_status(vchannel)).last_timestamp >= timestamp
        assert await placement.flush_deletes(vchannel, timestamp)
        await placement.check_memory(collection, leader.catalog.loads[collection.collection_id].record)
        await leader.collector.collect(collection, placement=placement)

        parts: Any = leader.context, leader.catalog, placement, None
        tasks: Any = BackgroundTasks(*parts, leader._limits.background, lambda *_: None)
        assert tasks.placement is placement
        assert await tasks.newest(collection.collection_id, vchannel) == (collection, state.manifest)
        rest: Any = {"quotas": leader._limits.storage, "invalidate": leader.caches.announce}
        assert DiskQuotas(*parts[:3], **rest)._shards is leader.shards
        rest |= {"ground": leader.context, "catalog": leader.catalog, "placement": placement}
        assert DiskQuotas(**rest)._shards is leader.shards

    play(scenario)


def test_shard_state_takes_its_copies_as_pairs() -> None:
    state_type: Any = released.ShardState
    state = state_type("manifest", "pointer", {7: (1,)}, {}, 3, {(7, 1)}, surplus={(8, 2)})
    assert (state.copies.shown, state.served_version, state.copies.requested) == ({7: (1,)}, 3, {(7, 1)})
    state.surplus.add((9, 2))
    state.arrivals = {(7, 2)}
    changed = replace(state, locations={})
    assert (changed.locations, changed.surplus, changed.arrivals) == ({}, {(8, 2), (9, 2)}, {(7, 2)})
    assert state_type("manifest", "pointer", asked={(7, 1)}).requested == {(7, 1)}
