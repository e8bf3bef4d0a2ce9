"""Segments are searched concurrently while cores are free, and sequentially under contention."""

from __future__ import annotations

import asyncio
import gc

import pytest

from elanus.search.parallel import Lanes


async def turns(count: int) -> None:
    """Yield to the event loop `count` times."""
    for _ in range(count):
        await asyncio.sleep(0)


class Cores:
    """Counts the steps in flight."""

    def __init__(self, cores: int) -> None:
        self.lanes = Lanes(cores)
        self.busy = self.most = 0

    async def step(self, number: int) -> int:
        self.busy += 1
        self.most = max(self.most, self.busy)
        await turns(1 + number % 3)
        self.busy -= 1
        return number * number


@pytest.mark.parametrize(("cores", "reads"), [(1, 1), (2, 1), (4, 1), (4, 2), (4, 9)])
def test_reads_share_the_cores_and_keep_the_order(cores: int, reads: int) -> None:
    async def scenario() -> None:
        machine = Cores(cores)
        responses = await asyncio.gather(*(machine.lanes.each(range(12), machine.step) for _ in range(reads)))
        assert responses == [[number * number for number in range(12)]] * reads
        assert machine.most == max(cores, reads)

    asyncio.run(scenario())


def test_read_gives_up_extra_cores_to_new_reads() -> None:
    async def scenario() -> None:
        machine = Cores(4)
        long = asyncio.ensure_future(machine.lanes.each([1] * 40, machine.step))
        await turns(2)
        assert machine.busy == 4
        others = [asyncio.ensure_future(machine.lanes.each([1] * 8, machine.step)) for _ in range(3)]
        await turns(8)
        assert machine.busy == 4
        await asyncio.gather(long, *others)

    asyncio.run(scenario())


def test_cheap_work_runs_inline() -> None:
    async def scenario() -> None:
        tasks = set()

        async def step(number: int) -> int:
            tasks.add(asyncio.current_task())
            return number

        assert await Lanes(4).each(range(9), step) == list(range(9))
        assert tasks == {asyncio.current_task()}

    asyncio.run(scenario())


@pytest.mark.parametrize("broken", range(4))
def test_an_error_ends_the_read(broken: int) -> None:
    async def scenario() -> None:
        async def step(number: int) -> int:
            await turns(1)
            if number == broken:
                raise ValueError(number)
            return number

        lanes = Lanes(3)
        with pytest.raises(ValueError, match=str(broken)):
            await lanes.each(range(4), step)
        await turns(2)
        assert await lanes.each(range(0), step) == []
        assert lanes._busy == 0

    asyncio.run(scenario())


def test_unused_lanes_report_no_error() -> None:
    async def scenario() -> list[object]:
        reported: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, fault: reported.append(fault))

        async def light(number: int) -> int:
            return number

        assert await Lanes(4).each(range(3), light) == [0, 1, 2]
        await turns(3)
        gc.collect()
        return reported

    assert asyncio.run(scenario()) == []
