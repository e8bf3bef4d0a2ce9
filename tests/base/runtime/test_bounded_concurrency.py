"""Steps run with bounded concurrency."""

import asyncio
from functools import partial

import pytest

from elanus.base.runtime.tasks import run_concurrently


def test_no_step_starts_after_a_failure_and_those_in_flight_finish() -> None:
    started, finished = [], []

    async def step(number: int) -> None:
        started.append(number)
        await asyncio.sleep(0)
        if number == 0:
            raise ValueError("first")
        await asyncio.sleep(0)
        finished.append(number)

    with pytest.raises(ValueError, match="first"):
        asyncio.run(run_concurrently((partial(step, number) for number in range(20)), 3))
    assert (started, finished) == ([0, 1, 2], [1, 2])
