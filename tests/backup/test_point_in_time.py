"""A backup is a point-in-time copy of the store, and a restore is atomic and exactly-once."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from operator import itemgetter
from typing import Any

import msgspec
import pytest

from elanus.app.admin.backup_location import Backup
from elanus.meta.backup_manifest import BACKUP_ENDING
from elanus.model.channel import pchannel_of
from elanus.model.requests import CollectionRequest, ListCollectionsRequest
from elanus.model.types import DataType
from elanus.objects import paths
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import Content
from elanus.testing.client import ID, NAME, VALUE, VECTOR, Client, row, rows
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.backup_worlds import backups_in, check_no_leftovers, keep_newest, restore_into_world, take, verify

FIELDS = (ID, VECTOR, VALUE, msgspec.structs.replace(NAME, data_type=DataType.TEXT, type_params={}))


def _play(scenario: Any, seed: int = 0, **options: Any) -> None:
    """Play a scenario without the invariants that compare rows with the WAL, which restores bypass."""
    play(scenario, Options(codec=True, **options), seed=seed)


def test_restore_is_complete_and_leaves_later_writes_alone() -> None:
    async def scenario(world: World) -> None:
        client, target = Client(world, fields=FIELDS), MemoryObjectStore()
        await client.create(shard_count=3)
        await client.insert(rows(range(50)))
        await client.flush()
        await client.delete_ids(range(0, 50, 5))
        await client.upsert([row(1, 9), row(2, 9)])
        expected, whole = await client.values(), await client.rows()
        await take(world, target)
        await client.delete_ids(range(50))
        await client.insert(rows(range(100, 120)))
        await restore_into_world(world, target, {"c": "d"})
        restored = Client(world, "d", FIELDS)
        assert await restored.rows() == whole
        keys = await world.process.objects.list(paths.collection_prefix(max(world.process.leader.catalog.collections)))
        assert any("/deletes/segment-" in key for key in keys), "deletes need no rewrite of the scalar files"
        assert await restored.values() == expected
        assert sorted(await client.ids()) == list(range(100, 120))
        await restored.delete_ids([1])
        await restored.upsert([row(3, 7)])
        expected = {**expected, 3: 7}
        del expected[1]
        assert await restored.values() == expected
        await world.restart()
        assert await restored.values() == expected

    _play(scenario)


class Tidied(MemoryObjectStore):
    """A backup location where old backups and orphan files are pruned just before the next backup completes."""

    async def put(self, key: str, data: Content) -> None:
        if key.endswith(BACKUP_ENDING):
            await keep_newest(self, 1)
        await super().put(key, data)


def test_backup_is_complete_despite_concurrent_pruning() -> None:
    async def scenario(world: World) -> None:
        client, target = Client(world), Tidied()
        await client.create()
        await client.insert(rows(range(50)))
        backup = await take(world, target)
        assert await verify(world.process.runtime, target, backup) == []

    _play(scenario)


class Overtaken(MemoryObjectStore):
    """A backup location where another backup completes during the scan for orphan files."""

    def __init__(self, coming: MemoryObjectStore) -> None:
        super().__init__()
        self._coming = coming

    async def list(self, prefix: str) -> Any:
        if prefix == paths.COLLECTIONS_PREFIX:
            for key in await self._coming.list(""):
                await self.put(key, await self._coming.get(key))
        return await super().list(prefix)


def test_pruning_spares_backup_completed_meanwhile() -> None:
    async def scenario(world: World) -> None:
        client, coming = Client(world), MemoryObjectStore()
        await client.create()
        await client.insert(rows(range(50)))
        backup, target = await take(world, coming), Overtaken(coming)
        await keep_newest(target, 1)
        assert await verify(world.process.runtime, target, backup) == []

    _play(scenario)


WRITERS = 6
TURNS = 6
STEPS_MAX = 900
SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(2, 8))]


# --- at any point of a random history ---
class History:
    """One writer's operations on its own keys, from which the rows at any timestamp can be recomputed."""

    def __init__(self, client: Client, number: int, rng: random.Random) -> None:
        self._client = client
        self._keys = range(10 * number, 10 * number + 10)
        self._rng = rng
        self._done: list[tuple[int, int, int | None]] = []

    async def go_on(self, steps: int) -> None:
        """Run some writes, flushes and merges."""
        rng, client = self._rng, self._client
        for _ in range(steps):
            key = rng.choice(self._keys)
            match rng.choices(("upsert", "delete", "flush", "compact", "pause"), (50, 25, 5, 3, 17))[0]:
                case "upsert":
                    value = rng.randrange(1_000_000)
                    self._done.append(((await client.upsert([row(key, value)])).timestamp, key, value))
                case "delete":
                    self._done.append(((await client.delete_ids([key])).timestamp, key, None))
                case "flush":
                    await client.flush()
                case "compact":
                    await client.compact()
                case _:
                    await client.world.sleep(rng.random() / 10)

    def values_at(self, timestamp: int) -> dict[int, int]:
        """Return `value` by key at a timestamp, from the acknowledged writes."""
        values = {key: value for at, key, value in sorted(self._done, key=itemgetter(0)) if at <= timestamp}
        return {key: value for key, value in values.items() if value is not None}


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.sampled(1)
def test_backup_equals_store_at_its_timestamp(seed: int) -> None:
    rng = random.Random(seed)

    async def scenario(world: World) -> None:
        client, target = Client(world), MemoryObjectStore()
        await client.create(shard_count=3)
        writers = [History(client, number, random.Random(f"{seed} {number}")) for number in range(WRITERS)]
        backups: list[Backup] = []
        for _ in range(2):
            writing = [asyncio.ensure_future(one.go_on(25)) for one in writers]
            for _ in range(rng.randrange(200)):
                await asyncio.sleep(0)
            backups.append(await take(world, target))
            await asyncio.gather(*writing)
        for number, backup in enumerate(backups):
            await restore_into_world(world, target, {"c": f"c{number}"}, name=backup.name)
            expected = {key: value for one in writers for key, value in one.values_at(backup.moment.timestamp).items()}
            restored = Client(world, f"c{number}")
            assert await restored.values() == expected
            await restored.compact()
            assert await restored.values() == expected

    _play(scenario, seed, retention_ms=0 if seed % 2 else 300_000)


def test_rows_visible_at_backup_point_are_not_purged() -> None:
    async def scenario(world: World) -> None:
        client, streaming = Client(world), world.process.streaming
        await client.create()
        await client.insert(rows(range(10)))
        (vchannel,) = (await world.proxy.describe_collection(CollectionRequest(collection="c"))).virtual_channels
        pchannel = pchannel_of(vchannel)
        timestamp = await streaming.pass_timestamp(pchannel, await streaming.pass_timestamp(pchannel, 0) + 1)
        await client.delete_ids([1, 2])
        await client.flush()
        (entry,) = world.process.leader.placement.shards[vchannel].manifest.segments
        assert entry.row_count == 10
        assert world.process.leader.placement.shards[vchannel].manifest.readable_from <= timestamp

    _play(scenario, retention_ms=0, compacts=False)


# --- killed at any step ---------------------------------------------------------------------------------------------
async def _crash_during(world: World, steps: Coroutine[Any, Any, None], turn: int) -> bool:
    """Cut the power during `steps` and return whether they had finished: never in the first turn, always in
    the last.
    """
    taking = asyncio.ensure_future(steps)
    most = {0: 1, TURNS - 1: 10 * STEPS_MAX}.get(turn, world.process.runtime.random.below(STEPS_MAX))
    for _ in range(most):
        await asyncio.sleep(0)
    has_ended = taking.done()
    if has_ended:
        await taking
    await world.crash(power_seed=turn)
    taking.cancel()
    return has_ended


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.sampled(1)
def test_restore_is_atomic_under_crash_at_any_step(seed: int) -> None:
    async def scenario(world: World) -> None:
        target = MemoryObjectStore()
        expected = {}
        for name in ("a", "b"):
            client = Client(world, name)
            await client.create(shard_count=2)
            await client.insert(rows(range(20)))
            await client.flush()
            await client.delete_ids([3])
            expected[name] = await client.values()
        await take(world, target)
        outcomes = set()
        for turn in range(TURNS):
            names = {name: f"{name}{turn}" for name in expected}
            has_ended = await _crash_during(world, restore_into_world(world, target, names), turn)
            there = {one.name for one in await world.proxy.list_collections(ListCollectionsRequest())}
            made = [name for name, new in names.items() if new in there]
            assert made in ([], list(names))
            assert made or not has_ended
            outcomes.add(bool(made))
            for name in made:
                assert await Client(world, names[name]).values() == expected[name]
        assert outcomes == {True, False}
        await check_no_leftovers(world)

    _play(scenario, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.sampled(1)
def test_crashed_backup_is_invisible_and_leaves_no_files(seed: int) -> None:
    async def scenario(world: World) -> None:
        client, target = Client(world), MemoryObjectStore()
        await client.create(shard_count=2)
        for turn in range(TURNS):
            await client.insert(rows(range(10 * turn, 10 * turn + 10)))
            before = len(await backups_in(target))

            async def back_up() -> None:
                await take(world, target)

            has_ended = await _crash_during(world, back_up(), turn)
            assert len(await backups_in(target)) - before in ([1] if has_ended else [0, 1])
            await client.compact()
        expected = await client.values()
        await take(world, target)
        for backup in await backups_in(target):
            assert await verify(world.process.runtime, target, backup) == []
        await restore_into_world(world, target, {"c": "d"})
        assert await Client(world, "d").values() == expected
        await check_no_leftovers(world)

    _play(scenario, seed)


# --- from standalone to cluster ---
@pytest.mark.slow
def test_standalone_backup_restores_into_cluster_despite_failover() -> None:
    target, expected = MemoryObjectStore(), {key: 4 for key in range(40) if key not in (3, 4)}

    async def fill(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=3)
        await client.insert(rows(range(40), 4))
        await client.flush()
        await client.delete_ids([3, 4])
        await take(world, target)

    async def bring(world: ClusterWorld) -> None:
        for turn in range(4):
            bringing = asyncio.ensure_future(restore_into_world(world, target, {"c": f"c{turn}"}))
            for _ in range(150 * turn):
                await asyncio.sleep(0)
            await world.kill(world.active)
            await world.join("coordinator")
            await bringing
            assert await Client(world, f"c{turn}").values() == expected

    _play(fill)
    play_cluster(bring, ClusterOptions(coordinators=2, pchannel_count=5))
