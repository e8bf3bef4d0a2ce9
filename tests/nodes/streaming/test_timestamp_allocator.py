"""Channel timestamps increase and stay inside the granted window, however the clock moves."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elanus.base.limits import TIMESTAMP_WINDOW_MS
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import QUIET
from elanus.meta.catalog import elected
from elanus.meta.store import Put
from elanus.model.timestamp import compose, physical_ms
from elanus.nodes.coordinator.allocators import TimestampOracle
from elanus.nodes.protocols.contracts import Coordinator, Range
from elanus.nodes.streaming.timestamp_allocator import TimestampAllocator
from elanus.testing.fakes.memory_meta import open_memory
from elanus.testing.fakes.virtual_time import VirtualClock, run

WINDOW_MS = 5
COUNT = 4


class _Time:
    """A settable clock, and an oracle that grants windows from an independent clock."""

    def __init__(self) -> None:
        self.ms = 1000
        self.oracle_ms = 1000

    def now_ms(self) -> int:
        return self.ms

    def monotonic_s(self) -> float:
        return 0.0

    async def allocate_timestamps(self) -> Range:
        return Range(compose(self.oracle_ms), compose(self.oracle_ms + WINDOW_MS))


@given(st.lists(st.tuples(st.integers(-12, 12), st.integers(-12, 12), st.integers(0, 12)), min_size=1, max_size=30))
def test_timestamps_rise_inside_their_window(steps: list[tuple[int, int, int]]) -> None:
    async def play() -> None:
        time = _Time()
        stamps = TimestampAllocator(cast("Any", time), cast("Coordinator", time))
        last = 0
        for before, between, oracle in steps:
            time.ms += before
            time.oracle_ms += oracle
            await stamps.reserve(COUNT)
            time.ms += between
            for _ in range(COUNT):
                drawn = stamps.draw()
                assert drawn > last and stamps.is_granted(drawn)
                last = drawn

    asyncio.run(play())


def test_windows_are_monotonic_when_clock_goes_back() -> None:
    async def main(runtime: Runtime) -> None:
        clock = cast("VirtualClock", runtime.clock)
        guard = elected(1)
        meta = open_memory(runtime)
        await meta.transact((), (Put(guard.key, b""),))
        oracle = TimestampOracle(meta, clock, guard, QUIET)
        await oracle.start()
        last = Range(0, 0)
        for skew_ms in (0, 5000, -20_000, -10_000, 7000):
            clock.skew_ms = skew_ms
            window = await oracle.window()
            assert window.first >= last.first and window.end >= last.end
            last = window

    run(main)


@pytest.mark.parametrize("lead_ms", [0, 2900, 5000, 600_000])
def test_clock_that_is_ahead_costs_no_further_windows_and_may_be_corrected(lead_ms: int) -> None:
    async def main(runtime: Runtime) -> None:
        clock, grants = runtime.clock, []

        async def allocate_timestamps() -> Range:
            grants.append(Range(compose(clock.now_ms()), compose(clock.now_ms() + TIMESTAMP_WINDOW_MS)))
            return grants[-1]

        own_clock: Any = SimpleNamespace(now_ms=lambda: clock.now_ms() + lead_ms, monotonic_s=clock.monotonic_s)
        stamps = TimestampAllocator(own_clock, cast("Any", SimpleNamespace(allocate_timestamps=allocate_timestamps)))
        for number in range(200):
            if number == 100:
                own_clock.now_ms = clock.now_ms
            await stamps.reserve(1)
            assert 0 <= clock.now_ms() - physical_ms(stamps.draw()) <= (TIMESTAMP_WINDOW_MS if number >= 100 else 1)
            await clock.sleep(0.1)
        assert len(grants) <= 8

    run(main)
