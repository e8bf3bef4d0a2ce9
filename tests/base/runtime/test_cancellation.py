"""A failed or cancelled task frees what its frames held, without a garbage collection."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import pytest

from elanus.base.call_ticket import Ticket
from elanus.base.runtime.call_queue import measure_steps
from elanus.base.runtime.race import hedge
from elanus.base.runtime.tasks import LoopTasks, run_concurrently, wait_shielded
from elanus.search.parallel import Lanes

type Work = Callable[[], Awaitable[None]]


async def run_shared(work: Work) -> None:
    await wait_shielded(asyncio.ensure_future(work()))


async def run_in_lanes(work: Work) -> None:
    await Lanes(2).each([partial(asyncio.sleep, 0), work], lambda step: step())


async def run_measured(work: Work) -> None:
    await measure_steps(run_concurrently([work]), Ticket(("", ""), ("", 0)), float)


async def run_hedged(work: Work) -> None:
    await hedge(LoopTasks(pytest.fail), (work, work), 60, ())


class Segment:
    pass


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("run", [run_shared, run_in_lanes, run_measured, run_hedged])
def test_an_ended_task_holds_nothing(run: Callable[[Work], Awaitable[None]], is_cancelled: bool) -> None:
    async def take_turns() -> None:
        for _ in range(10):
            await asyncio.sleep(0)

    async def main() -> None:
        may_fail, segments = asyncio.Event(), weakref.WeakSet[Segment]()

        async def fail() -> None:
            await may_fail.wait()
            raise KeyError

        async def read() -> None:
            segment = Segment()
            segments.add(segment)
            with suppress(KeyError):
                await run(fail)

        task = asyncio.create_task(read())
        await take_turns()
        task.cancel() if is_cancelled else may_fail.set()
        del task
        await take_turns()
        assert not segments

    gc.disable()
    try:
        asyncio.run(main())
    finally:
        gc.enable()
