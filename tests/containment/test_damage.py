"""Damaged derived files are replaced. Damaged data quarantines its collection and nothing else."""

from __future__ import annotations

import pytest

from elanus.base.errors import QuarantinedError
from elanus.model.health import ConditionKind
from elanus.model.requests import PartitionsRequest
from elanus.nodes.coordinator.jobs.quarantine import RECHECK_S_MIN
from elanus.testing.client import rows
from elanus.testing.harness.standalone import Options, World, play
from tests.containment.stores import DAMAGES, LIVE_IDS, disk_of, fill, keys_of, path_of, reasons
from tests.nodes.node_calls import refused, run

CODEC = Options(codec=True)


def cells(*kinds: str) -> list[object]:
    """Return every kind with every damage; each kind meets one damage in the quick tier."""
    return [
        pytest.param(
            kind, damage, marks=pytest.mark.slow if row % 3 == column else [pytest.mark.extended, pytest.mark.soak]
        )
        for row, kind in enumerate(kinds)
        for column, damage in enumerate(DAMAGES)
    ]


@pytest.mark.parametrize(("kind", "damage"), cells("index", "previous manifest"))
def test_derived_file_is_replaced(kind: str, damage: str) -> None:
    async def scenario(world: World) -> None:
        client, other = await fill(world)
        key = (await keys_of(world))[kind]
        await world.stop()
        DAMAGES[damage](disk_of(world), path_of(world, key))
        await world.start()
        assert await client.search([5.0, 0.0], 1) == [(5, 0.0)]
        assert (await client.ids(), await other.ids()) == (LIVE_IDS, [1])
        await world.settle()
        assert key not in (await keys_of(world)).values()
        assert await world.process.coordinator.conditions() == ()

    run(scenario, CODEC)


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "damage"), cells("scalars", "vectors", "deletes", "manifest"))
def test_damaged_data_quarantines_its_collection_only(kind: str, damage: str) -> None:
    async def scenario(world: World) -> None:
        client, other = await fill(world)
        key = (await keys_of(world))[kind]
        await world.stop()
        DAMAGES[damage](disk_of(world), path_of(world, key))
        for number in (2, 3):
            await world.start()
            await refused(client.count(), QuarantinedError, key)
            await refused(client.search([5.0, 0.0]), QuarantinedError, "elanus repair")
            await world.sleep(1)
            await refused(world.proxy.load_state(PartitionsRequest(collection="c")), QuarantinedError, key)
            lines = await reasons(world, ConditionKind.QUARANTINED)
            assert lines and all(key in line and "default.c" in line for line in lines)
            await other.insert(rows([number]))
            await other.flush()
            assert await other.ids() == list(range(1, number + 1))
            await world.stop()
        await world.start()
        await client.drop()
        await world.settle()
        assert await world.process.coordinator.conditions() == ()
        assert not await world.process.objects.list(key.partition("/segments")[0].rpartition("/")[0])

    play(scenario, CODEC)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["flipped", "missing"])
def test_each_call_that_reads_a_damaged_manifest_names_the_way_out(damage: str) -> None:
    async def scenario(world: World) -> None:
        client, _ = await fill(world)
        await client.release()  # Otherwise its load would find the damage before any call does.
        key = (await keys_of(world))["manifest"]
        await world.stop()
        DAMAGES[damage](disk_of(world), path_of(world, key))
        for call in (client.compact, client.segment_count, client.wait_indexed, client.load):
            await world.start()
            await refused(call(), QuarantinedError, key)
            await refused(call(), QuarantinedError, "elanus repair")
            await world.stop()

    play(scenario, CODEC)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["scalars", "manifest"])
def test_quarantine_ends_when_the_file_is_restored(kind: str) -> None:
    async def scenario(world: World) -> None:
        client, other = await fill(world)
        await client.insert(rows([5000]))
        path = path_of(world, (await keys_of(world))[kind])
        await world.stop()
        DAMAGES["flipped"](disk_of(world), path)
        await world.start()
        await refused(client.count(), QuarantinedError)
        await other.flush()  # must not truncate the WAL that holds row 5000
        await world.settle()
        DAMAGES["flipped"](disk_of(world), path)
        await (world.restart() if kind == "manifest" else world.sleep(RECHECK_S_MIN + 1))
        assert await client.ids() == [*LIVE_IDS, 5000]

    run(scenario, Options(pchannel_count=1, log_file_bytes_max=1024))
