"""The soak on a bucket in memory, in virtual time. One round stands for a day, and its measures count requests.

After each round of the workload, the server drops the oldest partition of `logs` and adds one, idles for an hour, and
is started again on the next day. Most collections are dormant: each of the `TENANTS` has lost a row at the beginning.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from typing import Any, Final, cast

from elanus.app.bucket.stores import take_over
from elanus.app.server.cluster_id import settle_cluster_id
from elanus.base.runtime.interfaces import Runtime
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.client import Client, rows
from elanus.testing.fakes.virtual_time import VirtualLoop
from elanus.testing.harness.standalone import Options, VirtualBackend, raise_unexpected, unless_died
from elanus.testing.sim.bucket_servers import _BucketWorld
from tests.endurance.soak.virtual import VirtualServer
from tests.endurance.soak.workload import Sample, Soak

TENANTS: Final = 8
PARTITIONS: Final = 2
PARTITION_ROWS: Final = 10
START_S: Final = 90.0
"""A start's requests include the background work of this long."""
DAY_MS: Final = 86_400_000


class CountingBucket:
    """An object store in memory that counts its requests by method and key."""

    def __init__(self) -> None:
        self.store = MemoryObjectStore()
        self.local_path = self.store.local_path
        self.requests = Counter[tuple[str, str]]()

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        method = getattr(self.store, name)

        async def call(key: str, *arguments: Any) -> Any:
            self.requests[name, key] += 1
            return await method(key, *arguments)

        return call

    def take_count(self) -> int:
        """Return the requests since the last call, without the steady polling of claims, which would hide growth."""
        count = sum(count for (_, key), count in self.requests.items() if "claims/" not in key and "spill/" not in key)
        self.requests.clear()
        return count


class _Backend(VirtualBackend):
    def __init__(self, bucket: CountingBucket) -> None:
        super().__init__()
        self._bucket = cast("Any", bucket)

    async def meta(self, runtime: Runtime) -> Any:
        self.stores = await take_over(runtime, self._bucket)
        await settle_cluster_id(runtime, self.stores.meta, self._bucket, meta_name="the bucket")
        return self.stores.meta


class BucketServer(VirtualServer):
    """A `workload.Server` whose `sample` passes the rest of the day."""

    def __init__(self) -> None:
        self.bucket = CountingBucket()
        self._backend = _Backend(self.bucket)
        self.world = _BucketWorld(self._backend, Options(pchannel_count=4, open_shards_max=TENANTS))
        super().__init__(self.world)
        self._logs = Client(self.world, "logs")
        self._days: deque[int] = deque()

    async def prepare(self) -> None:
        await self._logs.create(shard_count=1)
        for number in range(TENANTS):
            tenant = Client(self.world, f"tenant{number}")
            await tenant.create(shard_count=1)
            await tenant.insert(rows(range(20)))
            await tenant.flush()
            await tenant.delete_ids([3])

    async def crash(self) -> None:
        await self.world.restart()  # The simulator kills servers on a bucket.

    async def tick(self) -> None:
        await self.world.sleep(1)

    async def _rotate_partitions(self) -> None:
        day = self._days[-1] + 1 if self._days else 0
        self._days.append(day)
        await self._logs.create_partition(f"day{day}")
        await self._logs.insert(rows(range(day * PARTITION_ROWS, (day + 1) * PARTITION_ROWS)), partition=f"day{day}")
        if len(self._days) > PARTITIONS:
            oldest = f"day{self._days.popleft()}"
            await self._logs.release(oldest)
            await self._logs.drop_partition(oldest)

    async def sample(self) -> Sample:
        world, bucket = self.world, self.bucket
        await self._rotate_partitions()
        await world.sleep(3 * world.options.growing_idle_s)
        bucket.take_count()
        await world.sleep(3600)
        idle_count = bucket.take_count()
        await world.stop()
        self._backend.clock.skew_ms += DAY_MS
        bucket.take_count()
        await world.start()
        assert await self._logs.count() == PARTITION_ROWS * len(self._days)
        await world.sleep(START_S)
        return {
            "requests of a start": bucket.take_count(),
            "requests of an idle hour": idle_count,
            "files": len(await bucket.store.list("collection/")),
        }


def soak_on_a_bucket(days: int) -> list[Sample]:
    """Return the sample of each day."""
    server, samples = BucketServer(), list[Sample]()

    async def scenario() -> None:
        await server.prepare()
        samples.extend(await Soak(server).run(days))

    async def main() -> None:
        await server.world.start()
        await unless_died(server.world, scenario())
        await server.world.stop()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())
    raise_unexpected(server.world)
    return samples
