"""Damage that appears while the server runs is found by the scrubber, or by the read that fetches the file."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.errors import QuarantinedError
from elanus.model.health import ConditionKind
from elanus.model.requests import LoadRequest
from elanus.model.snapshots import CreateSnapshotRequest
from elanus.nodes.coordinator.balance.copies import Copy
from elanus.testing.client import Client, rows
from elanus.testing.fakes.small_cache import CachingRoles
from elanus.testing.harness.cluster import CALM_S, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World, play
from tests.containment.stores import DAMAGES, LIVE_IDS, disk_of, fill, keys_of, path_of, reasons
from tests.nodes.node_calls import refused, run

pytestmark = pytest.mark.slow

INTERVAL_S = 60.0


def scrubbed(context: ProcessContext) -> ProcessContext:
    storage = msgspec.structs.replace(context.settings.storage, scrub_interval_s=INTERVAL_S)
    return replace(context, settings=msgspec.structs.replace(context.settings, storage=storage))


def test_scrub_replaces_derived_files_and_quarantines_for_data() -> None:
    async def scenario(world: World) -> None:
        client, other = await fill(world)
        for kind in ("index", "manifest"):
            key = (await keys_of(world))[kind]
            DAMAGES["flipped"](disk_of(world), path_of(world, key))
            await world.sleep(INTERVAL_S)
            await world.settle()
            assert key not in (await keys_of(world)).values()
            assert await client.ids() == LIVE_IDS
        key = (await keys_of(world))["vectors"]
        DAMAGES["flipped"](disk_of(world), path_of(world, key))
        await world.sleep(INTERVAL_S + 1)
        assert key in (await reasons(world, ConditionKind.QUARANTINED))[0]
        await refused(client.rows(), QuarantinedError, key)
        assert await other.ids() == [1]

    play(scenario, Options(codec=True), parts=lambda context: Roles(scrubbed(context)))


def test_scrub_fetches_a_damaged_cached_copy_again() -> None:
    async def scenario(world: World) -> None:
        client, disk = Client(world), disk_of(world)
        await client.create()
        await client.insert(rows(range(10)))
        await client.flush()
        before = await client.rows()
        intact = {name: disk.read(f"/cache-0/{name}") for name in disk.list("/cache-0")}
        for _ in range(3):
            DAMAGES["flipped"](disk, f"/cache-0/{min(intact)}")
            await world.sleep(INTERVAL_S + 1)
            assert await client.rows() == before
            assert {name: disk.read(f"/cache-0/{name}") for name in disk.list("/cache-0")} == intact
        assert await world.process.coordinator.conditions() == ()

    run(scenario, parts=lambda context: CachingRoles(scrubbed(context)))


@pytest.mark.parametrize("replica_count", [1, 2])
def test_a_copy_that_the_scrubber_has_removed_is_loaded_again_without_a_read(replica_count: int) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = Client(world)
        await client.create()
        await world.proxy.load(LoadRequest(collection="c", replica_count=replica_count))
        await client.insert(rows(range(10)))
        await client.flush()
        await world.sleep(CALM_S)
        placement, holders = world.process.leader.placement, world.holders()
        ((segment_id,),) = {tuple(held) for held in holders.values() if held}
        assert sum(map(len, holders.values())) == replica_count
        for _ in range(2):
            node_id = next(node_id for node_id, held in placement.copies.held.items() if held)
            await world.process.leader.peers.query[node_id].release((segment_id,), placement.term)
            placement.note_lost(Copy(segment_id, node_id))
            world.process.leader.mark(next(iter(world.process.leader.catalog.collections)))
            await world.sleep(CALM_S)
            assert sum(map(len, world.holders().values())) == replica_count
            assert sum(map(len, placement.copies.held.values())) == replica_count

    play_cluster(scenario)


@pytest.mark.parametrize("damage", ["flipped", "missing"])
def test_read_that_fetches_a_damaged_file_quarantines(damage: str) -> None:
    async def scenario(world: World) -> None:
        client, disk = Client(world), disk_of(world)
        await client.create()
        for first in range(0, 160, 20):
            await client.insert(rows(range(first, first + 20)))
            await client.flush()
        await world.settle()
        for key in await world.process.objects.list("collection/"):
            if key.endswith(".arrow"):
                DAMAGES[damage](disk, path_of(world, key))
        await refused(client.rows(), QuarantinedError, ".arrow")

    play(scenario, Options(compacts=False), parts=CachingRoles)


def test_damaged_snapshot_does_not_stop_the_start() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows([1]))
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="s"))
        (key,) = [key for key in await world.process.objects.list("collection/") if key.endswith(".moment")]
        DAMAGES["flipped"](disk_of(world), path_of(world, key))
        await world.restart()
        assert await client.ids() == [1]
        assert [key in event.fields["error"] for event in world.process.events.recent("file.damaged")] == [True]

    play(scenario)
