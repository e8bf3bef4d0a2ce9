"""Periodic loops in virtual time: scheduling and failure handling."""

from __future__ import annotations

import asyncio

import pytest

from elanus.base.errors import CorruptedError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.telemetry.events import Events, discard
from elanus.base.telemetry.metrics import METRICS
from elanus.testing.fakes.virtual_time import run


class Steps:
    """Records when steps run, and makes each do what was planned for it."""

    def __init__(self, runtime: Runtime, *planned: Exception | None) -> None:
        self.at_s: list[float] = []
        self._runtime = runtime
        self._planned = list(planned)

    async def take(self) -> None:
        self.at_s.append(round(self._runtime.clock.monotonic_s(), 3))
        error = self._planned.pop(0) if self._planned else None
        if error is not None:
            raise error


def metric(name: str, loop: str) -> float | None:
    lines = [line for line in METRICS.render().splitlines() if line.startswith(f'{name}{{loop="{loop}"}}')]
    return float(lines[0].split()[-1]) if lines else None


def test_step_runs_when_due_and_when_woken() -> None:
    async def main(runtime: Runtime) -> None:
        steps = Steps(runtime)
        loop = Loop(runtime, "due", steps.take, LoopSchedule(10.0))
        loop.start()
        await runtime.clock.sleep(25)
        loop.wake()
        loop.wake()
        await runtime.clock.sleep(11)
        await loop.stop()
        await runtime.clock.sleep(100)
        assert steps.at_s == [10, 20, 25, 35]

    run(main)


def test_loop_without_interval_runs_only_when_woken() -> None:
    async def main(runtime: Runtime) -> None:
        begun = 0

        async def step() -> None:
            nonlocal begun
            begun += 1
            await runtime.clock.sleep(5)

        loop = Loop(runtime, "woken", step, LoopSchedule())
        loop.start()
        await runtime.clock.sleep(100)
        assert begun == 0
        loop.wake()
        await runtime.clock.sleep(1)
        loop.wake()
        await runtime.clock.sleep(100)
        assert begun == 2
        await loop.stop()

    run(main)


def test_transient_failure_is_logged_once_counted_and_retried_with_backoff() -> None:
    async def main(runtime: Runtime) -> None:
        events = Events(runtime.clock.now_ms, sink=discard)
        steps = Steps(runtime, *(UnavailableError("not now") for _ in range(4)))
        loop = Loop(runtime, "failing", steps.take, LoopSchedule(1000.0, retry_s=1.0, retry_s_max=4.0), events)
        loop.start(at_once=True)
        await runtime.clock.sleep(0.1)
        assert metric("elanus_loop_success_seconds", "failing") is None
        await runtime.clock.sleep(100)
        pauses = [later - sooner for sooner, later in zip(steps.at_s, steps.at_s[1:], strict=False)]
        assert all(due / 2 <= pause <= due for due, pause in zip((1, 2, 4, 4), pauses, strict=True))
        assert [event.name for event in events.recent()] == ["loop.failed", "loop.mended"]
        assert metric("elanus_loop_failures_total", "failing") == 4
        succeeded = metric("elanus_loop_success_seconds", "failing")
        assert succeeded == pytest.approx(runtime.clock.now_ms() / 1000 - 100.1 + steps.at_s[-1], abs=0.01)
        await loop.stop()
        assert metric("elanus_loop_success_seconds", "failing") is None

    run(main)


def test_other_errors_fail_the_loop_task() -> None:
    async def main(runtime: Runtime) -> None:
        steps = Steps(runtime, CorruptedError("broken"))
        loop = Loop(runtime, "broken", steps.take, LoopSchedule(1.0))
        loop.start()
        await runtime.clock.sleep(100)
        assert steps.at_s == [1]
        await loop.stop()

    with pytest.raises(CorruptedError):
        run(main)


def test_stop_cancels_running_step() -> None:
    async def main(runtime: Runtime) -> None:
        ended = asyncio.Event()

        async def step() -> None:
            try:
                await runtime.clock.sleep(1000)
            finally:
                ended.set()

        loop = Loop(runtime, "slow", step, LoopSchedule(1.0))
        loop.start(at_once=True)
        await runtime.clock.sleep(1)
        await loop.stop()
        assert ended.is_set() and runtime.clock.monotonic_s() < 2

    run(main)
