"""The virtual runtime: time jumps, seeds are reproducible, and deadlocks are reported."""

from __future__ import annotations

import asyncio

import pytest

from elanus.base.runtime.interfaces import Runtime
from elanus.testing.fakes.virtual_time import EPOCH_MS, Deadlock, run


def test_time_jumps_and_sleepers_wake_in_order() -> None:
    async def main(runtime: Runtime) -> list[str]:
        woken: list[str] = []

        async def sleeper(name: str, seconds: float) -> None:
            await runtime.clock.sleep(seconds)
            woken.append(f"{name}@{runtime.clock.monotonic_s():g}")

        jobs = [runtime.tasks.spawn(sleeper(f"s{n}", n * 1000.0), name="sleeper") for n in (3, 1, 2)]
        for job in jobs:
            await job.wait()
        assert runtime.clock.now_ms() == EPOCH_MS + 3_000_000
        return woken

    assert run(main) == ["s1@1000", "s2@2000", "s3@3000"]


def test_timeouts_are_exact() -> None:
    async def main(runtime: Runtime) -> None:
        with pytest.raises(TimeoutError):
            await runtime.tasks.timeout(7.5, runtime.clock.sleep(8))
        assert runtime.clock.monotonic_s() == 7.5
        await runtime.tasks.timeout(7.5, runtime.clock.sleep(7))

    run(main)


def race(seed: int) -> list[int]:
    async def main(runtime: Runtime) -> list[int]:
        order: list[int] = []
        await asyncio.gather(*(runtime.compute.run_io(order.append, number) for number in range(6)))
        return [*order, runtime.random.below(1000), int(runtime.random.token(), 16) % 1000]

    return run(main, seed)


def test_same_seed_repeats_and_different_seeds_differ() -> None:
    assert [race(seed) for seed in range(10)] == [race(seed) for seed in range(10)]
    assert len({tuple(race(seed)) for seed in range(10)}) == 10
    assert len({tuple(race(seed)[:6]) for seed in range(10)}) > 3


def test_deadlock_is_reported() -> None:
    async def main(runtime: Runtime) -> None:
        await asyncio.Event().wait()

    with pytest.raises(Deadlock):
        run(main)


@pytest.mark.parametrize("wait_for_ever", [True, False])
def test_error_of_failed_task_is_raised(wait_for_ever: bool) -> None:
    async def main(runtime: Runtime) -> None:
        async def dies() -> None:
            raise ZeroDivisionError

        runtime.tasks.spawn(dies(), name="dies")
        await (asyncio.Event().wait() if wait_for_ever else runtime.clock.sleep(1))

    with pytest.raises(ZeroDivisionError):
        run(main)
