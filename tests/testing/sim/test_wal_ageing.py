"""A server on a bucket: starts do not grow with the store's age, and small writes cause no flushes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from elanus.app.bucket.inspection import check_bucket
from elanus.app.bucket.stores import take_over
from elanus.app.server.cluster_id import settle_cluster_id
from elanus.base.runtime.interfaces import Runtime
from elanus.base.thresholds import Thresholds
from elanus.meta.local import LocalMetaStore
from elanus.objects import paths
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.client import Client, rows
from elanus.testing.fakes.virtual_time import VirtualLoop
from elanus.testing.harness.standalone import Options, VirtualBackend
from elanus.testing.sim.bucket_servers import _BucketWorld
from elanus.wal.object_store import log


class CountingBucket:
    """A bucket in memory that counts its requests by verb and key."""

    def __init__(self) -> None:
        self.store = MemoryObjectStore()
        self.local_path = self.store.local_path
        self.requests: Counter[tuple[str, str]] = Counter()

    def __getattr__(self, verb: str) -> Any:
        method = getattr(self.store, verb)

        async def request(key: str, *arguments: Any) -> Any:
            self.requests[verb, key] += 1
            await asyncio.sleep(0.01)
            return await method(key, *arguments)

        return request

    def count(self, prefix: str) -> int:
        return sum(count for (_, key), count in self.requests.items() if key.startswith(prefix))


class BucketBackend(VirtualBackend):
    def __init__(self) -> None:
        super().__init__()
        self.bucket: Any = CountingBucket()

    async def meta(self, runtime: Runtime) -> LocalMetaStore:
        self.stores = await take_over(replace(runtime, thresholds=Thresholds(merged_batches=16)), self.bucket)
        await settle_cluster_id(runtime, self.stores.meta, self.bucket, meta_name="the bucket")
        return self.stores.meta


def play(scenario: Callable[[_BucketWorld, CountingBucket], Awaitable[None]], options: Options) -> None:
    async def main() -> None:
        backend = BucketBackend()
        world = _BucketWorld(backend, options)
        await world.start()
        await scenario(world, backend.bucket)
        await world.stop()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


@pytest.mark.extended
@pytest.mark.parametrize("eager_shards_max", [0, 32])
def test_requests_of_a_start_do_not_grow(eager_shards_max: int) -> None:
    async def scenario(world: _BucketWorld, bucket: CountingBucket) -> None:
        client, counts = Client(world), []
        await client.create(shard_count=1)
        await client.insert(rows([1]))
        await client.flush()
        for _ in range(12):
            await world.sleep(5)
            await world.stop()
            bucket.requests.clear()
            await world.start()
            assert await client.count() == 1
            await world.sleep(5)
            counts.append(bucket.count(f"{paths.LOG_PREFIX}elanus-dml"))
        assert counts[-1] <= counts[3]

    play(scenario, Options(pchannel_count=2, eager_shards_max=eager_shards_max))


@pytest.mark.extended
def test_small_writes_of_many_tenants_cause_no_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "REPLAY_SLOTS_MAX", 128)
    monkeypatch.setattr(log, "HORIZON_STEP_SLOTS", 16)

    async def scenario(world: _BucketWorld, bucket: CountingBucket) -> None:
        clients = [Client(world, f"tenant{number}") for number in range(10)]
        for client in clients:
            await client.create(shard_count=1)
        await world.sleep(1)
        bucket.requests.clear()
        for key in range(400):
            await clients[key % 10].insert(rows([key]))
        assert not bucket.count(paths.COLLECTIONS_PREFIX)
        assert not (await check_bucket(world.process.runtime, bucket.store, lambda *_: None)).problems
        await world.stop()
        bucket.requests.clear()
        await world.start()
        assert [await client.ids() for client in clients] == [list(range(first, 400, 10)) for first in range(10)]
        assert bucket.count(f"{paths.LOG_PREFIX}elanus-dml") < 150

    play(scenario, Options(pchannel_count=1, growing_idle_s=600))
