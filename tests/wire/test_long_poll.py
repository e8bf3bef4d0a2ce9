"""A "not yet" is held briefly, and never until the deadline."""

from __future__ import annotations

from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elanus.base.runtime.interfaces import Runtime
from elanus.model.caller import Caller
from elanus.model.requests import CompactRequest, FlushRequest, FlushStateRequest
from elanus.model.types import CompactionStatus
from elanus.testing.fakes.virtual_time import run
from elanus.testing.harness.standalone import World
from elanus.wire.long_poll import HOLD_S_MAX, hold_reply, poll_briefly
from tests.nodes import node_calls
from tests.support.plain_wire import make_dispatcher


@given(st.floats(0, 1), st.sampled_from([0, 0.001, 0.1, 1]), st.just(inf) | st.floats(0, 2))
def test_the_hold_ends_with_the_work_or_in_time(work_s: float, poll_s: float, timeout_s: float) -> None:
    async def scenario(runtime: Runtime) -> None:
        clock, began_s = runtime.clock, runtime.clock.monotonic_s()
        times_s = []

        async def poll() -> bool:
            await clock.sleep(poll_s)
            times_s.append(clock.monotonic_s() - began_s)
            return times_s[-1] >= work_s

        await poll_briefly(clock, poll, began_s + timeout_s)
        hold_s = min(HOLD_S_MAX, timeout_s / 2)
        assert times_s[-1] >= work_s or work_s > hold_s - poll_s - 0.003
        assert times_s[-1] <= min(max(hold_s, poll_s), 1.25 * work_s + 2 * poll_s) + 0.003
        assert len(times_s) < 30

    run(scenario)


@given(st.floats(0.01, 2), st.floats(0, 0.99), st.booleans())
def test_a_poll_that_fits_its_timeout_also_does_when_held(timeout_s: float, poll_share: float, is_done: bool) -> None:
    async def scenario(runtime: Runtime) -> None:
        clock = runtime.clock
        deadline_s = clock.monotonic_s() + timeout_s

        async def poll() -> bool:
            await clock.sleep(poll_share * timeout_s)
            return is_done

        assert await hold_reply(clock, poll, poll, deadline_s) == is_done
        assert clock.monotonic_s() < deadline_s

    run(scenario)


def test_the_first_poll_of_small_work_reports_its_end() -> None:
    async def scenario(world: World) -> None:
        calls = make_dispatcher(
            world.proxy, world.process.runtime, report=lambda error: pytest.fail(str(error)), observe=lambda *_: None
        )
        client = node_calls.Client(world, "items")
        await client.create(shard_count=2)

        async def begin_flush(keys: range) -> FlushStateRequest:
            await client.insert(node_calls.rows(keys))
            (flush,) = await world.proxy.flush(FlushRequest(collections=("items",)))
            state = FlushStateRequest(collection="items", timestamp=flush.timestamp)
            assert not await world.proxy.flush_state(state)
            return state

        assert await calls.handle(Caller(), "GetFlushState", await begin_flush(range(10)))
        for shard in world.process.streaming.shards():
            status = await world.process.streaming.status(shard.vchannel)
            assert status.served_version == status.manifest_version
        state = await begin_flush(range(10, 20))
        assert await calls.handle(Caller(), "GetFlushAllState", ((), state.timestamp)) == (
            ("default", {"items": True}),
        )
        compaction_id = (await world.proxy.compact(CompactRequest(collection="items"))).compaction_id
        assert (await world.proxy.compaction_state(compaction_id)).state is CompactionStatus.EXECUTING
        assert (await calls.handle(Caller(), "GetCompactionState", compaction_id)).state is CompactionStatus.COMPLETED

    node_calls.run(scenario)
