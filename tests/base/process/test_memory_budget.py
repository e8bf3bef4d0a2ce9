"""The memory budget: accounting, the order of its reactions, and its refusal."""

from __future__ import annotations

import asyncio
import os

import pytest

from elanus.app.config import settings
from elanus.base.limits import MIB
from elanus.base.process import memory_usage
from elanus.base.process.memory_budget import QUEUE_TIMEOUT_S, Consumer, MemoryBudget, MemoryFullError
from elanus.base.runtime.interfaces import Runtime
from elanus.testing.fakes.virtual_time import run
from tests.support.platforms import needs_linux


def test_caches_are_evicted_before_growing_rows_are_flushed() -> None:
    async def main(runtime: Runtime) -> None:
        budget, held = MemoryBudget(100 * MIB, runtime.clock), {Consumer.GROWING: 40 * MIB, Consumer.CACHES: 20 * MIB}

        def hold(consumer: Consumer) -> None:
            def reclaim(requested: int) -> int:
                freed = min(requested, held[consumer])
                held[consumer] -= freed
                return freed

            budget.track(consumer, lambda: held[consumer], reclaim)

        for consumer in held:
            hold(consumer)
        for size, caches, growing in ((10, 20, 40), (25, 5, 40), (45, 0, 25)):
            async with budget.reserve(size * MIB):
                assert held == {Consumer.CACHES: caches * MIB, Consumer.GROWING: growing * MIB}

    run(main)


def test_requests_queue_in_order_and_are_refused_last() -> None:
    async def main(runtime: Runtime) -> None:
        budget, admitted = MemoryBudget(100 * MIB, runtime.clock), []

        async def request(name: str, size_mib: int) -> None:
            async with budget.reserve(size_mib * MIB):
                admitted.append(name)
                await runtime.clock.sleep(1.0)

        await asyncio.gather(request("first", 50), request("large", 50), request("medium", 5), request("small", 1))
        assert admitted == ["first", "small", "large", "medium"]

        began_s = runtime.clock.monotonic_s()
        with budget.charge(Consumer.BUILDS, 60 * MIB), pytest.raises(MemoryFullError) as refused:
            await request("refused", 40)
        assert runtime.clock.monotonic_s() - began_s == pytest.approx(QUEUE_TIMEOUT_S, abs=0.1)
        assert "index builds and compactions 60 MiB" in refused.value.message
        assert "--memory" in refused.value.message
        assert budget.used_bytes() == 0

    run(main)


def test_measured_memory_counts_once() -> None:
    async def main(runtime: Runtime) -> None:
        measured = 30
        budget = MemoryBudget(100, runtime.clock, lambda: measured)
        assert budget.used_bytes() == 30
        with budget.charge(Consumer.BUILDS, 40):
            for measured, used in ((30, 70), (70, 70), (85, 85)):  # noqa: B007
                await runtime.clock.sleep(1.0)
                assert budget.used_bytes() == used

    run(main)


@pytest.mark.parametrize(("text", "mib"), [("600M", 600), ("1.5G", 1536), ("2 GiB", 2048), ("314572800", 300)])
def test_limit_is_parsed(text: str, mib: int) -> None:
    assert settings.load(flags={"memory.limit": text}).memory.configured_bytes() == mib * MIB


@pytest.mark.parametrize("text", ["600", "0", "M", "-1G", "much"])
def test_unusable_limit_is_refused(text: str) -> None:
    with pytest.raises(settings.SettingsError, match=r"memory\.limit"):
        settings.load(flags={"memory.limit": text})


@needs_linux("memory is measured in /proc")
def test_processes_of_a_pool_are_measured_together(monkeypatch: pytest.MonkeyPatch) -> None:
    table = memory_usage.ProcessTable()
    table.publish([os.getpid(), 0, 11, 12])
    table.publish([os.getpid(), 0, 11, 0])
    assert memory_usage.anonymous_bytes(os.getpid()) > MIB
    monkeypatch.setattr(memory_usage, "anonymous_bytes", {os.getpid(): 100, 11: 20, 12: 3}.get)
    assert memory_usage.server_memory_bytes() == 100
    monkeypatch.setattr(memory_usage.ProcessTable, "joined", table)
    assert memory_usage.server_memory_bytes() == 120
