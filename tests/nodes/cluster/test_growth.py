"""The number of channels can rise but not fall, planning follows what has changed, and writes are spread."""

from __future__ import annotations

import random
from typing import Any, cast

import msgspec
import pytest

from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import assign
from elanus.meta.catalog import run as run_transaction
from elanus.model.channel import pchannel_name
from elanus.nodes.coordinator.balance import write_load
from elanus.nodes.coordinator.balance.channel_count import ChannelCountError, resolve_channel_count
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.testing.client import Client, rows
from elanus.testing.fakes.memory_meta import open_memory
from elanus.testing.fakes.virtual_time import run
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.invariants import check_all


@pytest.mark.parametrize(
    ("stored", "configured", "is_cluster", "expected"),
    [
        (0, 0, False, 4),
        (0, 0, True, 16),
        (0, 3, True, 3),
        (12, 0, True, 12),
        (4, 8, True, 8),
    ],
)
def test_channel_count(stored: int, configured: int, is_cluster: bool, expected: int) -> None:
    async def main(runtime: Runtime) -> None:
        meta = open_memory(runtime)
        for number in range(stored):
            await run_transaction(meta, assign(None, pchannel_name(number), 1)[0])
        assert await resolve_channel_count(meta, configured, is_cluster=is_cluster) == expected

    run(main)


@pytest.mark.slow
def test_coordinator_adds_channels_and_refuses_to_drop_any() -> None:
    async def scenario(world: ClusterWorld) -> None:
        old, new = Client(cast("Any", world), "old"), Client(cast("Any", world), "new")
        await old.create(shard_count=2)
        await old.insert(rows(range(10)))
        world.options = msgspec.structs.replace(world.options, pchannel_count=1)
        with pytest.raises(ChannelCountError, match="pchannel_count is 1, but the store has 2"):
            await world.join("coordinator")
        for count in (3, 0):
            world.options = msgspec.structs.replace(world.options, pchannel_count=count)
            await world.kill(world.active)
            await world.join("coordinator")
            await world.sleep(5)
            assert len(world.process.leader.pchannels) == 3
        await new.create(shard_count=3)
        await new.insert(rows(range(10)))
        assert await old.count() == await new.count() == 10

    play_cluster(scenario, ClusterOptions(pchannel_count=2), check=check_all)


@pytest.mark.slow
def test_flush_of_one_shard_plans_only_that_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    planned: list[tuple[str, int, int]] = []
    plan = Placement._plan

    def record(self: Placement, state: Any, target: Any, others: Any, groups: Any) -> Any:
        planned.append((state.manifest.vchannel, state.manifest.version, len(others)))
        return plan(self, state, target, others, groups)

    async def scenario(world: ClusterWorld) -> None:
        client = Client(cast("Any", world))
        await client.create(shard_count=4)
        await client.insert(rows(range(40)))
        await client.flush()
        await world.sleep(5)
        monkeypatch.setattr(Placement, "_plan", record)
        versions = {name: state.manifest.version for name, state in world.process.leader.placement.shards.items()}
        await client.insert(rows([40]))
        await client.flush()
        await world.sleep(0.5)
        # An idle shard's manifest may be committed again meanwhile.
        assert all(version > versions[name] and not others for name, version, others in planned)
        assert 0 < len({name for name, _, _ in planned}) < len(versions)
        assert await client.count() == 41

    play_cluster(scenario, ClusterOptions(compacts=False), check=check_all)


@pytest.mark.parametrize("seed", range(20))
def test_spread_writes_never_raises_the_highest_load_and_is_stable_under_noise(seed: int) -> None:
    rng, nodes = random.Random(seed), [1, 2, 3, 4]
    rates = {f"c{number}": rng.choice([0.0, 100.0, 100.0, 400.0]) for number in range(8)}
    before = {name: rng.choice(nodes[:2]) for name in rates}
    after = write_load.spread_writes(before, nodes, rates)

    def highest(owners: dict[str, int]) -> float:
        return max(sum(rate for name, rate in rates.items() if owners[name] == node_id) for node_id in nodes)

    assert highest(after) <= min(highest(before), sum(rates.values()) / len(nodes) + max(rates.values()))
    assert all(after[name] == before[name] for name, rate in rates.items() if not rate)
    noisy = {name: rate * rng.uniform(0.97, 1.03) for name, rate in rates.items()}
    assert write_load.spread_writes(after, nodes, noisy) == after
    assert write_load.spread_writes(before, nodes, dict.fromkeys(rates, 5.0)) == before


def test_a_burst_is_no_write_load() -> None:
    load = write_load.WriteLoad()
    assert [load.update({("c", 1): count})["c"] for count in (0, 9000, 9000, 10_000, 12_000)] == [0, 0, 0, 0, 100]
    assert load.update({("c", 2): 5}) == {"c": 200}


@pytest.mark.slow
def test_two_busy_channels_of_one_node_are_separated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_load, "BUSY_UNITS_PER_S", 1.0)

    async def scenario(world: ClusterWorld) -> None:
        await world.sleep(5)
        leader, clients = world.process.leader, dict[str, Client]()
        owners = leader.channels.owners
        busy = [name for name in owners if owners[name] == max(owners.values())][:2]
        for number in range(20):
            client = Client(cast("Any", world), f"c{number}")
            await client.create(shard_count=1)
            clients[leader._shard_channels()[-1][0]] = client
            if clients.keys() >= set(busy):
                break
        assert owners[busy[0]] == owners[busy[1]]
        for key in range(40):
            for name in busy:
                await clients[name].insert(rows([key]))
            await world.sleep(1)
        assert owners[busy[0]] != owners[busy[1]]
        assert [await clients[name].count() for name in busy] == [40, 40]

    play_cluster(scenario, ClusterOptions(pchannel_count=5), check=check_all)
