"""Results too large for one reply are spilled to the object store, arrive unchanged and are cleaned up."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import numpy as np
import pytest

from elanus.base.errors import OverloadedError, ReplyLostError, StorageError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.columns import Column
from elanus.model.reads import Hits, QueryResult
from elanus.nodes.coordinator.leader import CLEANUP_S
from elanus.nodes.protocols.codec import encode
from elanus.nodes.protocols.spill import Spills, collect_expired
from elanus.objects import paths
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.fakes import virtual_time
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.invariants import check_all
from tests.nodes.node_calls import Client, refused, row, rows

LIMIT_BYTES = 1024


@pytest.mark.slow
@pytest.mark.parametrize("codec", [False, True], ids=["direct", "codec"])
def test_a_cluster_answers_the_same_when_results_are_spilled(codec: bool) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = Client(cast("Any", world), "c")
        await client.create(shard_count=2)
        await client.insert([row(number, number % 7) for number in range(300)])
        await client.flush()
        await client.insert([row(number, number % 7) for number in range(300, 400)])
        assert await client.values() == {number: number % 7 for number in range(400)}
        assert await client.count() == 400
        found = await client.search([7.0, 0.0], 200)
        assert found[0][0] == 7 and len(found) == 200
        spilled = [key for key in world.object_history.contents if key.startswith(paths.SPILL_PREFIX)]
        assert len(spilled) > 4
        await world.sleep(1)
        assert not await world.objects.list(paths.SPILL_PREFIX)

    play_cluster(scenario, ClusterOptions(codec=codec, reply_bytes_max=LIMIT_BYTES), check=check_all)


@pytest.mark.slow
def test_unclaimed_spills_expire() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = Client(cast("Any", world), "c")
        await client.create()
        await client.insert(rows(range(3)))
        now_ms = world.clock.now_ms()
        left, retained = paths.spill(now_ms + 1000, "ab"), paths.spill(now_ms + 600_000, "cd")
        for key in (left, retained):
            await world.objects.put(key, b"...")
        await world.sleep(CLEANUP_S + 5)
        assert await world.objects.list(paths.SPILL_PREFIX) == [retained]

    play_cluster(scenario)


class Failing(MemoryObjectStore):
    """An object store that fails on demand."""

    fails = False

    async def put(self, key: str, data: Any) -> None:
        if self.fails:
            raise StorageError("no answer")
        await super().put(key, data)

    async def delete(self, key: str) -> None:
        if self.fails:
            raise OverloadedError("too many calls are queued")
        await super().delete(key)


def found(count: int) -> QueryResult:
    return QueryResult(
        row_count=count, keys=Column(np.arange(count)), fields={7: Column(np.ones(count))}, read_timestamp=5
    )


def hits(count: int) -> Hits:
    return Hits(counts=np.array([count]), keys=Column(np.arange(count)), scores=np.ones(count, np.float32))


@pytest.mark.parametrize("make", [found, hits])
def test_spilled_result_round_trips_or_is_reported_lost(make: Callable[[int], Any]) -> None:
    async def main(runtime: Runtime) -> None:
        store = Failing()
        spills = Spills(runtime, store, LIMIT_BYTES, ttl_s=10.0)
        small, large = make(10), make(1000)
        assert await spills.sent(small) is small and await spills.received(small) is small
        sent = await spills.sent(large)
        assert sent.spilled is not None and sent.nbytes < LIMIT_BYTES
        assert encode(await spills.received(sent)) == encode(large)
        await runtime.clock.sleep(1)
        assert not await store.list("")
        await refused(spills.received(sent), ReplyLostError, "could not be read")

        sent = await spills.sent(large)
        await collect_expired(runtime, store)
        assert await store.list("") == [sent.spilled.key]
        await runtime.clock.sleep(11)
        await collect_expired(runtime, store)
        assert not await store.list("")

        sent = await spills.sent(large)
        store.fails = True
        assert encode(await spills.received(sent)) == encode(large)
        await runtime.clock.sleep(1)
        assert await store.list("") == [sent.spilled.key]
        await refused(spills.sent(large), UnavailableError, "could not be spilled")

    virtual_time.run(main)


def test_batched_results_are_spilled_individually() -> None:
    async def main(runtime: Runtime) -> None:
        store = Failing()
        spills = Spills(runtime, store, LIMIT_BYTES, ttl_s=10.0)
        few, refused = (found(5), hits(5)), UnavailableError("moving")
        assert await spills.all_sent(few) is few
        # Fits in a reply of its own, but not in its share of a batched one.
        several = (found(5), refused, hits(30), found(1000))
        sent = await spills.all_sent(several)
        assert sent[:2] == several[:2] and len(await store.list("")) == 2
        received = await spills.all_received(sent)
        assert [encode(one) for one in received if one is not refused] == [
            encode(one) for one in several if one is not refused
        ]

        store.fails = True
        small, _, *large = await spills.all_sent(several)
        assert small is several[0] and [type(one) for one in large] == [UnavailableError] * 2

    virtual_time.run(main)
