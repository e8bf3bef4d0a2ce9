"""Each guard of the read path has a scenario that passes with it and fails without it.

Reads are Bounded, as those of applications are by default, and repeat a shape with other arguments.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.runtime.offload import LoopBudget
from elanus.model.reads import ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import POLICY_TTL_S
from elanus.nodes.proxy.reads import plan_cache, shards
from elanus.nodes.proxy.row_security import RowSecurity
from elanus.nodes.query.loaded_segments import LoadedSegments
from elanus.nodes.streaming import shard_plan
from elanus.nodes.streaming.delegator import BOUNDED_STALENESS_S, Delegator
from elanus.nodes.streaming.query_batching import UNBATCHED
from elanus.nodes.streaming.sealed_sources import SealedSources
from elanus.nodes.streaming.shard_reader import ShardReader
from elanus.search import pending
from elanus.search.execute import SegmentExecutor
from elanus.search.plan import top_k
from elanus.search.selection import Selection
from elanus.testing.client import REPEATED_KEYS, Client, row, rows
from elanus.testing.harness.standalone import Options, World, play
from tests.nodes.reads.test_read_plan import BOUNDED, NO_MERGES
from tests.row_security.test_reads import IN_VECTOR, POINT, _owned
from tests.support.mutation import mutate

Scenario = Callable[[World], Awaitable[None]]
GUARDS: list[Any] = []


def guards(owner: Any, name: str, old: str, new: str) -> Callable[[Scenario], Scenario]:
    """Declare that the scenario fails once `old` is replaced by `new` in this function."""

    def register(scenario: Scenario) -> Scenario:
        GUARDS.append(pytest.param(scenario, (owner, name, old, new), id=f"{scenario.__name__}-{name}"))
        return scenario

    return register


async def create_sealed(world: World, *segments: range, **properties: str) -> Client:
    client = Client(world)
    await client.create(properties=NO_MERGES | REPEATED_KEYS | properties)
    for keys in segments:
        await client.insert([row(key, key) for key in keys])
        await client.flush()
    await world.settle()
    return client


async def get(client: Client, key: int, **options: Any) -> list[int]:
    return await client.ids(f"id in [{key}]", consistency=BOUNDED, **options)


async def nearest(client: Client, limit: int = 3, **options: Any) -> list[int]:
    return [key for key, _ in await client.search([0, 0], limit, consistency=BOUNDED, **options)]


@guards(SegmentExecutor, "plan", "filter_ = restrict(filter_, read.policy, schema)", "pass")
@guards(shards, "read_of_shard", "read = shard.guard.restrict(read)", "pass")
async def other_principal(world: World) -> None:
    await _owned(world, shards=1)
    client = Client(world)
    assert await get(client, 2, skip_rls=True) == [2]
    assert await get(client, 2, principal="ada") == []
    search = partial(client.search, POINT, 64, params=IN_VECTOR, consistency=BOUNDED)
    assert 2 in dict(await search(skip_rls=True))
    assert 2 not in dict(await search(principal="ada"))


@guards(RowSecurity, "_keep_lease", "return age_s <= POLICY_TTL_S", "return True")
async def expired_lease_of_row_policies(world: World) -> None:
    await _owned(world, shards=1)
    await get(Client(world), 2, principal="ada")
    await world.sleep(POLICY_TTL_S + 1)
    with patch.object(RowSecurity, "_renew", side_effect=UnavailableError("away")), pytest.raises(UnavailableError):
        await get(Client(world), 2, principal="ada")


@guards(Selection, "select", "filter_.cache_key)", "filter_.text)")
async def other_template_values(world: World) -> None:
    client = await create_sealed(world, range(4))
    for value in (1, 1, 2, 2):
        assert await nearest(client, filter="value == {n}", templates={"n": value}) == [value]


@guards(plan_cache, "find_plan", "    plan: P", "    shape = b''\n    plan: P")
async def other_limit(world: World) -> None:
    client = await create_sealed(world, range(4))
    assert await nearest(client, 1) == [0]
    assert await nearest(client, 2) == [0, 1]


@guards(plan_cache, "find_plan", "    plan: P", "    shape = b''\n    plan: P")
async def stale_plan_with_the_same_result(world: World) -> None:
    """Only the comparison with a fresh plan can notice this one."""
    client = await create_sealed(world, range(4))
    assert await get(client, 1, limit=2) == await get(client, 1, limit=3) == [1]


@guards(shard_plan, "find_plan", "shape_of(read)", "b''")
async def other_partitions(world: World) -> None:
    client = await create_sealed(world, range(4))
    await client.create_partition("p")
    await world.settle()
    assert await get(client, 1) == [1]
    assert await get(client, 1, partitions=("p",)) == []


@guards(shard_plan, "find_plan", "len(shard.dropped_partitions)", "0")
async def partition_dropped_before_the_next_view(world: World) -> None:
    client = await create_sealed(world, range(4))
    assert await get(client, 1) == [1]
    (shard,) = world.process.streaming.shards()
    with patch.object(shard, "dropped_partitions", set(shard.partition_ids)):
        assert await get(client, 1) == []


@guards(shard_plan.ShardPlan, "route", "read.expire_before, read.expiry", "0, None")
async def expired_row(world: World) -> None:
    client = await create_sealed(world, **{"collection.ttl.seconds": "2"})
    await client.insert(rows([1]))
    assert await get(client, 1) == [1]
    await world.sleep(3)
    assert await get(client, 1) == []


@guards(shard_plan.ShardPlan, "route", " if is_seen(entry, visibility)", "")
async def keys_in_pruned_segments(world: World) -> None:
    client = await create_sealed(world, *[range(key, key + 1) for key in range(5)])
    await client.create_partition("p")
    await world.settle()
    for key in range(5):
        assert await get(client, key) == [key]
        assert await get(client, key, partitions=("p",)) == []


@guards(ShardReader, "_start_sources", "() if needs_index else growing", "()")
@guards(ShardReader, "_read_view", "through = last_delete", "pass")
async def writes_under_a_cached_plan(world: World) -> None:
    client = await create_sealed(world, range(1, 5))
    assert await nearest(client) == [1, 2, 3]
    new_plans = shard_plan.SEARCH_PLANS[False].value
    await client.insert(rows([0]))
    assert await nearest(client) == [0, 1, 2]
    await client.delete_ids([1])
    assert await nearest(client, filter="value < 3") == [0, 2]
    assert len(await client.search([0, 0], 3)) == 3  # at Strong
    assert shard_plan.SEARCH_PLANS[False].value == new_plans


@guards(LoadedSegments, "find_ready", "segment.deletes_through < through", "False")
async def lost_deletes(world: World) -> None:
    client = await create_sealed(world, range(4))
    await client.delete_ids([1])
    with patch.object(SealedSources, "find_unsent", return_value={}), pytest.raises(UnavailableError):
        await get(client, 1)


@guards(top_k, "collect_top_k", "if not unsettled", "if True")
async def tie_at_the_limit(world: World) -> None:
    client = await create_sealed(world)
    await client.insert([row(key, vector=[1.0, 0.0]) for key in (9, 8, 7, 6, 5)])
    assert await nearest(client, 2) == [5, 6]


@guards(SealedSources, "start_local", "return WaitReason.SEGMENTS", "raise")
async def unloaded_segment(world: World) -> None:
    client = await create_sealed(world, range(4))
    (node,) = world.process.query.values()
    (shard,) = world.process.streaming.shards()
    node._loaded.unload(*node.held)
    read = ShardRead(vchannel=shard.vchannel, level=ConsistencyLevel.EVENTUALLY, count_only=True)
    assert (await world.process.streaming.query(read)).row_count == await client.count()


@guards(Delegator, "is_behind", "self._term_check.is_older(BOUNDED_STALENESS_S)", "False")
async def aged_term_check(world: World) -> None:
    client = await create_sealed(world)
    await get(client, 1)
    await world.sleep(BOUNDED_STALENESS_S + 1)
    is_superseded = patch.object(world.process.streaming._ownership, "current_term", return_value=1 << 40)
    with is_superseded, pytest.raises(UnavailableError):
        await get(client, 1)


@guards(ShardReader, "_read_view", "services.channel.check_confirmed()", "pass")
async def unconfirmed_records(world: World) -> None:
    client = await create_sealed(world)
    (shard,) = world.process.streaming.shards()
    channel = world.process.streaming._channels.of_shard(shard.vchannel).channel
    with patch.object(channel, "check_confirmed", side_effect=UnavailableError("unconfirmed")):
        assert await get(client, 1) == []
        with pytest.raises(UnavailableError):
            await client.count()


@guards(ShardReader, "_collect", ", state.view)", ")")
@guards(pending, "finish_all", "pins.enter_context(read.pin)", "pass")
async def pending_reads_pin_their_view(world: World) -> None:
    await create_sealed(world, range(4))
    (shard,) = world.process.streaming.shards()
    delegator = world.process.streaming._channels.of_shard(shard.vchannel).delegator
    read = ShardRead(vchannel=shard.vchannel, level=ConsistencyLevel.EVENTUALLY)
    started = [delegator.start(read, LoopBudget(-1.0), UNBATCHED) for _ in range(2)]
    was_pinned = []
    asyncio.get_running_loop().call_soon(lambda: was_pinned.append(shard.view.is_pinned))
    results = await pending.finish_all(started, pending.finish)
    assert [result.row_count for result in results] == [4, 4]
    assert was_pinned == [True] and not shard.view.is_pinned


@pytest.mark.parametrize(("scenario", "mutant"), GUARDS)
def test_guard_is_needed(scenario: Scenario, mutant: tuple[Any, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    play(scenario, Options())
    mutate(monkeypatch, *mutant)
    with pytest.raises((AssertionError, ElanusError, pytest.fail.Exception)):
        play(scenario, Options())
