"""Reads spread over replicas, avoid slow ones, and are hedged within a budget."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable

from elanus.base.errors import UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.race import HEDGE_BURST, HEDGE_SHARE
from elanus.nodes.cluster.replica_choice import Parts, ReplicaChooser
from elanus.testing.fakes.virtual_time import run

NODES = (1, 2)
USUAL_S = 0.01


class Replicas:
    """Two nodes with settable latencies, behind a chooser. A latency of None refuses the call."""

    def __init__(self, runtime: Runtime, remote: tuple[int, ...] = ()) -> None:
        self.clock = runtime.clock
        self.chooser = ReplicaChooser(runtime.clock, runtime.tasks, NODES, remote.__contains__)
        self.latency_s: dict[int, float | None] = dict.fromkeys(NODES, USUAL_S)
        self.calls = Counter[int]()

    async def _call(self, node_id: int, ids: tuple[int, ...]) -> tuple[int, ...]:
        self.calls[node_id] += 1
        latency_s = self.latency_s[node_id]
        if latency_s is None:
            raise UnavailableError("refused")
        await self.clock.sleep(latency_s)
        return ids

    async def read(self) -> float:
        """Read two parts, and return how long that took."""
        begun_s = self.clock.monotonic_s()
        (node_id,) = set(self.chooser.choose([NODES, NODES[::-1]]))
        assert await self.chooser.read(Parts(node_id, (0, 1), lambda _: NODES), self._call, (UnavailableError,)) == [
            (0, 1)
        ]
        return self.clock.monotonic_s() - begun_s

    async def read_many(self, count: int) -> list[float]:
        self.calls.clear()
        return sorted([await self.read() for _ in range(count)])


def with_replicas(scenario: Callable[[Replicas], Awaitable[None]]) -> Callable[[], None]:
    """Turn a scenario into a test that starts with measured latencies."""

    async def main(runtime: Runtime) -> None:
        replicas = Replicas(runtime)
        await replicas.read_many(20)
        await scenario(replicas)

    return lambda: run(main)


@with_replicas
async def test_equal_replicas_share_the_reads_and_none_is_hedged(replicas: Replicas) -> None:
    await replicas.read_many(100)
    assert replicas.calls == {1: 50, 2: 50}


@with_replicas
async def test_slow_replica_leaves_the_p99_alone_and_is_used_again_once_it_recovers(replicas: Replicas) -> None:
    replicas.latency_s[1] = 30 * USUAL_S
    durations = await replicas.read_many(500)
    assert durations[494] < 1.5 * USUAL_S and durations[-1] < 5 * USUAL_S
    replicas.latency_s[1] = USUAL_S
    await replicas.read_many(1000)
    assert replicas.calls[1] > 250


@with_replicas
async def test_one_late_call_costs_a_replica_none_of_its_share(replicas: Replicas) -> None:
    replicas.latency_s[1] = 30 * USUAL_S
    await replicas.read_many(2)
    replicas.latency_s[1] = USUAL_S
    await replicas.read_many(100)
    assert replicas.calls == {1: 50, 2: 50}


@with_replicas
async def test_all_reads_in_flight_at_a_paused_replica_are_rescued(replicas: Replicas) -> None:
    replicas.latency_s[1] = 1000
    assert max(await asyncio.gather(*[replicas.read() for _ in range(100)])) < 10 * USUAL_S


@with_replicas
async def test_overload_of_all_replicas_adds_few_calls(replicas: Replicas) -> None:
    replicas.latency_s.update(dict.fromkeys(NODES, 1.0))
    replicas.calls.clear()
    await asyncio.gather(*[replicas.read() for _ in range(200)])
    assert 200 < replicas.calls.total() <= 200 * (1 + HEDGE_SHARE) + HEDGE_BURST


@with_replicas
async def test_refusal_moves_the_read_at_once(replicas: Replicas) -> None:
    replicas.latency_s[1] = None
    assert max(await replicas.read_many(50)) < 1.5 * USUAL_S
    assert replicas.calls[1] == 1


def test_own_zone_is_preferred_until_it_is_busy_or_fails() -> None:
    async def main(runtime: Runtime) -> None:
        replicas = Replicas(runtime, remote=(2,))
        for _ in range(100):
            await replicas.read()
        assert replicas.calls[2] <= 5
        replicas.calls.clear()
        reads = []
        for _ in range(100):
            reads.append(asyncio.ensure_future(replicas.read()))
            await runtime.clock.sleep(USUAL_S / 20)
        await asyncio.gather(*reads)
        assert replicas.calls[1] > replicas.calls[2] > 10
        replicas.latency_s[1] = None
        assert await replicas.read() < 2 * USUAL_S

    run(main)
