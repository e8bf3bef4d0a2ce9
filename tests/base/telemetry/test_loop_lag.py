"""The watch over the event loop tells of steps that hold it, and where they stood."""

from __future__ import annotations

import asyncio
import time

import pytest

from elanus.base.runtime import offload
from elanus.base.telemetry.loop_lag import LoopWatch, place_of

HELD_S = 0.1


def compute(seconds: float) -> None:
    """Keep the processor busy for so long, by this thread's own time."""
    end_s = time.thread_time() + seconds
    while time.thread_time() < end_s:
        pass


def watched(work: object, *, seconds: float) -> tuple[list[float], list[tuple[float, str]]]:
    """What the watch told while the loop rested, did the work for so long, and rested again."""
    delays: list[float] = []
    steps: list[tuple[float, str]] = []

    async def main() -> None:
        watch = LoopWatch(delays.append, lambda held_s, place: steps.append((held_s, place)), 0.01, HELD_S)
        await asyncio.sleep(0.05)
        assert callable(work)
        work(seconds)
        await asyncio.sleep(0.05)
        watch.close()

    asyncio.run(main())
    return delays, steps


@pytest.mark.slow
def test_a_step_that_computes_for_long_is_told() -> None:
    delays, steps = watched(compute, seconds=0.3)
    assert max(delays) > HELD_S
    assert [held_s > HELD_S for held_s, _ in steps] == [True]


@pytest.mark.slow
def test_a_loop_that_is_only_kept_waiting_is_late_but_not_held() -> None:
    """As by a machine that is busy with something else."""
    delays, steps = watched(time.sleep, seconds=0.3)
    assert max(delays) > HELD_S
    assert not steps


def test_a_place_names_our_own_code() -> None:
    frames = []

    def told() -> None:
        frames.append(place_of(__import__("sys")._getframe()))

    asyncio.run(offload.run_weighed(None, 0.0, told))  # type: ignore[arg-type]
    assert frames[0].startswith("elanus.base.runtime.offload:")
    assert frames[0].endswith(" run_weighed")
