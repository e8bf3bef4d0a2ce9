"""The event loop monitor reports blocking steps and their location."""

from __future__ import annotations

import asyncio
import time

import pytest

from elanus.base.runtime import offload
from elanus.base.telemetry.loop_lag import LoopWatch, format_stack

HELD_S = 0.1


def compute(seconds: float) -> None:
    """Burn `seconds` of this thread's CPU time."""
    end_s = time.thread_time() + seconds
    while time.thread_time() < end_s:
        pass


def watched(work: object, *, seconds: float) -> tuple[list[float], list[tuple[float, str]]]:
    """Return the monitor's reports while the loop idles, runs `work` for `seconds`, and idles again."""
    delays: list[float] = []
    steps: list[tuple[float, str]] = []

    async def main() -> None:
        watch = LoopWatch(delays.append, lambda held_s, position: steps.append((held_s, position)), 0.01, HELD_S)
        await asyncio.sleep(0.05)
        assert callable(work)
        work(seconds)
        await asyncio.sleep(0.05)
        watch.close()

    asyncio.run(main())
    return delays, steps


@pytest.mark.slow
def test_long_computing_step_is_reported() -> None:
    delays, steps = watched(compute, seconds=0.3)
    assert max(delays) > HELD_S
    assert [held_s > HELD_S for held_s, _ in steps] == [True]


@pytest.mark.slow
def test_descheduled_loop_is_late_but_not_blocked() -> None:
    """Models a machine that is busy with other processes."""
    delays, steps = watched(time.sleep, seconds=0.3)
    assert max(delays) > HELD_S
    assert not steps


def test_reported_location_is_in_elanus_code() -> None:
    frames = []

    def message() -> None:
        frames.append(format_stack(__import__("sys")._getframe()))

    asyncio.run(offload.run_or_offload(None, 0.0, message))  # type: ignore[arg-type]
    assert frames[0].startswith("elanus.base.runtime.offload:")
    assert frames[0].endswith(" run_or_offload")
