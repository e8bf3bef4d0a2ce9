"""Which new partitions are loaded, and when the status warns of rows that reads leave out."""

from __future__ import annotations

from msgspec.structs import replace

from elanus.meta import catalog
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.client import Client, row
from elanus.testing.harness.standalone import World, play
from tests.backup.backup_worlds import restore_into_world, take


async def add_month(client: Client, number: int) -> None:
    await client.create_partition(f"month{number}")
    await client.insert([row(number)], partition=f"month{number}")


async def warnings_of(world: World) -> list[str]:
    report = await world.process.coordinator.status_report()
    return [warning.message for warning in report.warnings if warning.kind == "partition_not_loaded"]


def test_whole_load_covers_new_partitions_after_a_release_a_restart_and_a_restore() -> None:
    async def scenario(world: World) -> None:
        client, location = Client(world), MemoryObjectStore()
        await client.create(shard_count=2)
        await add_month(client, 0)
        for number in (1, 2, 3):
            await client.release(f"month{number - 1}")
            await add_month(client, number)
            assert await client.ids() == [number] and not await warnings_of(world)
            await client.drop_partition(f"month{number - 1}")
            await client.load(f"month{number}")
            await world.restart()
        await take(world, location)
        await restore_into_world(world, location, {"c": "restored"})
        await add_month(restored := Client(world, "restored"), 4)
        assert await restored.ids() == [3, 4]

    play(scenario, check=None)


def test_status_warns_unless_the_user_is_known_to_have_chosen_the_partitions() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(load=False)
        await add_month(client, 0)
        await client.load("_default", "month0")
        await add_month(client, 1)
        assert await client.ids() == [0] and not await warnings_of(world)

        (stored,) = world.process.leader.catalog.loads.values()  # An earlier release does not record the choice.
        await catalog.run(world.meta, catalog.replace(stored, replace(stored.record, loads_new_partitions=None)))
        await world.restart()
        await client.release("month0")
        (message,) = await warnings_of(world)
        assert message.endswith(": month1")
        await client.load("_default")
        assert not await warnings_of(world)

    play(scenario, check=None)
