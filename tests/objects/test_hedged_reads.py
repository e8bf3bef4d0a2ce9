"""A late request for a small range is sent once more, within a budget, and never to a busy or failing store."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

import pytest

from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.race import HEDGE_BURST, HEDGE_SHARE
from elanus.base.telemetry.profile import record
from elanus.base.telemetry.profile_report import as_text
from elanus.objects import remote
from elanus.objects.remote import HEDGED_BYTES_MAX, Location, RemoteObjectStore, StoreTimeouts
from elanus.testing.fakes.virtual_time import run
from tests.objects.slow_s3 import SlowS3
from tests.objects.test_slow_link import play, server  # noqa: F401 (a fixture)

pytest.importorskip("obstore", reason="needs obstore: pip install 'elanus[cluster]'")

USUAL_S, STALL_S = 0.02, 3.0


class ScriptedStore(RemoteObjectStore):
    """Each request takes the next of `latencies_s`, or the usual time. A negative one ends in a failure."""

    def __init__(self, runtime: Runtime) -> None:
        options = {"region": "us-east-1", "access_key_id": "a", "secret_access_key": "b"}
        options["endpoint"] = "https://127.0.0.1:9"  # No request is sent.
        super().__init__(runtime, Location(scheme="s3", bucket="b", options=options), StoreTimeouts())
        self.latencies_s: list[float] = []
        self.request_count = 0

    async def _download(self, key: str, received: remote._ResumableRead) -> None:
        self.request_count += 1
        latency_s = self.latencies_s.pop(0) if self.latencies_s else USUAL_S
        await asyncio.sleep(abs(latency_s))
        if latency_s < 0:
            raise remote._TransientFailure("slow down")
        received.data.write(bytes(received.stop - received.offset))
        received.offset = received.stop

    async def measure(self, *latencies_s: float, length: int = 100) -> tuple[int, float]:
        """Read a range, and return the number of requests and the seconds."""
        self.latencies_s, self.request_count = list(latencies_s), 0
        begun_s = self._runtime.clock.monotonic_s()
        assert await self.get_range("a", 5, length) == bytes(length)
        return self.request_count, round(self._runtime.clock.monotonic_s() - begun_s, 3)


def play_scripted(scenario: Callable[[ScriptedStore], Awaitable[None]]) -> None:
    run(lambda runtime: scenario(ScriptedStore(runtime)))


def test_only_the_first_attempt_at_a_small_range_is_hedged_once() -> None:
    async def scenario(store: ScriptedStore) -> None:
        assert await store.measure(0.19) == (1, 0.19)
        for _ in range(50):
            await store.measure()
        assert await store.measure(STALL_S) == (2, 0.22)
        assert await store.measure(STALL_S, STALL_S) == (2, STALL_S)
        assert await store.measure(STALL_S, length=HEDGED_BYTES_MAX + 1) == (1, STALL_S)
        assert (await store.measure(-USUAL_S, 10 * STALL_S))[0] == 2

    play_scripted(scenario)


def test_the_delay_follows_the_usual_latency() -> None:
    async def scenario(store: ScriptedStore) -> None:
        await store.measure(0.15)
        assert await store.measure(STALL_S) == (2, 0.47)

    play_scripted(scenario)


def test_a_failed_hedge_is_ignored_and_pauses_hedging() -> None:
    async def scenario(store: ScriptedStore) -> None:
        assert await store.measure(1.0, -USUAL_S) == (2, 1.0)
        assert await store.measure(4.0) == (1, 4.0)
        await asyncio.sleep(1)
        assert (await store.measure(10.0))[0] == 2

    play_scripted(scenario)


def test_hedges_stay_within_their_budget_and_the_free_slots() -> None:
    async def scenario(store: ScriptedStore) -> None:
        await store.measure()
        for count, hedges_max in ((remote.REQUESTS_MAX, 0), (100, HEDGE_BURST + 100 * HEDGE_SHARE)):
            store.latencies_s, store.request_count = [10.0 * count] * 300, 0
            await asyncio.gather(*(store.get_range("a", 0, 9) for _ in range(count)))
            assert count + bool(hedges_max) <= store.request_count <= count + hedges_max
            store._hedge_budget.usual_s = USUAL_S

    play_scripted(scenario)


@pytest.mark.slow
def test_a_profile_has_the_requests_and_bytes(server: SlowS3) -> None:  # noqa: F811
    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        await store.put("a", bytes(1 << 20))
        with record("read", time.monotonic) as span:
            await asyncio.gather(*(store.get_range("a", start, 1 << 18) for start in (0, 1 << 19)))
        assert "Fetched 0.50 MiB from the object store in 2 requests" in as_text(span.finished())

    play(server, scenario, StoreTimeouts())
