"""etcd maintenance: unsafe versions are rejected, and compaction keeps the database small."""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from elanus.app.config.store_urls import open_meta
from elanus.base.errors import UnavailableError
from elanus.base.limits import KIB, MIB
from elanus.base.runtime.interfaces import Clock, Runtime
from elanus.base.runtime.system import real_runtime
from elanus.meta.etcd import open_etcd
from elanus.meta.etcd_client import Options
from elanus.meta.etcd_maintenance import (
    CHANGES_MIN,
    CHECK_INTERVAL_S,
    HISTORY_BYTES_MAX,
    REDUCED_RETENTION_S,
    EtcdMaintenanceClient,
    EtcdStatus,
    HistoryCompactor,
    UnsafeEtcdError,
    check_version,
)
from elanus.meta.store import CompactedError, Put
from elanus.objects.remote import StoreRefusesError
from tests.meta.etcd_worlds import etcdctl
from tests.support.services import Service, start_etcd

DAY_S = 86400
SIZE_BYTES_MAX = 128 * MIB
"""The documented bound for a cluster with little live data."""


def play(scenario: Callable[[Runtime], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        failures: list[object] = []
        runtime = real_runtime(lambda *failure: failures.append(failure))
        try:
            await scenario(runtime)
        finally:
            await runtime.stop_tasks()
            runtime.close()
        assert not failures, failures

    asyncio.run(main())


# --- versions -------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("version", ["3.4.21", "3.4.23", "3.5.5", "3.5.21", "3.6.0", "4.0.1", "3.5.5-alpha", "unknown"])
def test_safe_etcd_versions_are_accepted(version: str) -> None:
    check_version(version)


@pytest.mark.parametrize(
    ("version", "better"), [("3.5.4", "3.5.5"), ("3.5.0", "3.5.5"), ("3.4.20", "3.4.21"), ("3.3.25", "3.4.21")]
)
def test_unsafe_etcd_version_error_names_the_upgrade(version: str, better: str) -> None:
    with pytest.raises(UnsafeEtcdError, match=f"etcd {version} .* upgrade to {better} or later"):
        check_version(version)


@pytest.mark.slow
def test_invalid_credentials_are_a_permanent_error(own_etcd: Service) -> None:
    for words in (("user", "add", "root:secret"), ("user", "grant-role", "root", "root"), ("auth", "enable")):
        etcdctl(own_etcd, *words)

    async def scenario(runtime: Runtime) -> None:
        with pytest.raises(StoreRefusesError, match="give a user"):
            await open_meta(runtime, f"etcd://root:wrong@127.0.0.1:{own_etcd.port}/p", {})

    play(scenario)


# --- history --------------------------------------------------------------------------------------------------------
def status(revision: int, used_bytes: int = 0) -> EtcdStatus:
    return EtcdStatus("3.6.0", revision, used_bytes, used_bytes, 0, ())


def test_history_is_compacted_after_its_retention() -> None:
    history = HistoryCompactor(300.0)
    due = [history.due(10.0 * step, status(1 + 100 * step)) for step in range(100)]
    assert due[:30] == [0] * 30, "nothing is known of the time before"
    for step, revision in enumerate(due):
        assert revision == 0 or revision == 1 + 100 * (step - 30)
    compactions = [revision for revision in due if revision]
    assert len(compactions) > 5
    assert all(later - earlier >= CHANGES_MIN for earlier, later in itertools.pairwise(compactions))


def test_large_etcd_keeps_less_history() -> None:
    history = HistoryCompactor(300.0)
    due = [history.due(10.0 * step, status(1 + 1000 * step, HISTORY_BYTES_MAX + 1)) for step in range(10)]
    assert due[int(REDUCED_RETENTION_S / 10) + 1] == 1001


def test_history_tracking_resets_when_revision_goes_back() -> None:
    history = HistoryCompactor(10.0)
    assert [history.due(float(now_s), status(revision)) for now_s, revision in ((0, 5000), (10, 6000), (20, 10))] == [
        *(0, 5000, 0)
    ]
    assert history.due(30.0, status(5000)) == 0


@pytest.fixture
def quick_etcd(tmp_path: Path) -> Any:
    """Run an etcd without fsync."""
    service = start_etcd(tmp_path, "--unsafe-no-fsync")
    yield service
    service.kill()


@pytest.mark.slow
def test_compaction_removes_history_and_keeps_live_keys(quick_etcd: Service) -> None:
    async def scenario(runtime: Runtime) -> None:
        options = Options(endpoints=(f"127.0.0.1:{quick_etcd.port}",), prefix="p")
        store = await open_etcd(runtime, options)
        revisions = [(await store.transact((), [Put("a", b"%d" % number)])).revision for number in range(5)]
        async with EtcdMaintenanceClient(runtime, options) as upkeep:
            assert (await upkeep.status()).revision == revisions[-1]
            for _ in range(2):
                await upkeep.compact(revisions[-1])
        with pytest.raises(CompactedError):
            await anext(aiter(store.watch("a", revisions[0])))
        assert [item.value for item in await store.range("")] == [b"4"]
        await store.close()

    play(scenario)


@pytest.mark.extended
def test_the_active_coordinator_compacts(quick_etcd: Service, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "elanus", "run", "coordinator", "--metrics-port", "-1", "--until-eof"]
    command += ["--meta", f"etcd://127.0.0.1:{quick_etcd.port}/elanus", "--store", f"file://{tmp_path}/objects"]
    command += ["--set", "cluster.meta_history_s=5"]

    async def scenario(runtime: Runtime) -> None:
        store = await open_etcd(runtime, Options(endpoints=(f"127.0.0.1:{quick_etcd.port}",), prefix="other"))
        first = (await store.transact((), [Put("a", b"")])).revision
        for _ in range(CHANGES_MIN):
            await store.transact((), [Put("a", b"")])
        with pytest.raises(CompactedError):
            while True:
                changes = store.watch("a", first)
                await anext(aiter(changes))
                await changes.aclose()
                await asyncio.sleep(0.5)
        await store.close()

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as coordinator:
        try:
            play(lambda runtime: asyncio.wait_for(scenario(runtime), 90))
        finally:
            coordinator.kill()


class Hastened:
    """A clock on which a day passes in `day_s`."""

    def __init__(self, clock: Clock, day_s: float) -> None:
        self._clock = clock
        self._factor = DAY_S / day_s

    def now_ms(self) -> int:
        return self._clock.now_ms()

    def monotonic_s(self) -> float:
        return self._clock.monotonic_s() * self._factor

    async def sleep(self, seconds: float) -> None:
        await self._clock.sleep(seconds / self._factor)


@pytest.mark.soak
@pytest.mark.extended
@pytest.mark.alone
def test_a_day_of_changes_and_connections_leaves_a_small_etcd(quick_etcd: Service) -> None:
    """Writes a day's bytes of a cluster that flushes 2.6 times a second, as one change a second, with a process joining
    and leaving every minute. The clock is accelerated to etcd's speed.
    """
    changes, value, keys, at_once = DAY_S, b"x" * 20 * KIB, 200, 16
    options = Options(endpoints=(f"127.0.0.1:{quick_etcd.port}",), prefix="p")
    sizes: list[int] = []

    async def write(runtime: Runtime, numbers: range) -> None:
        store = await open_etcd(runtime, options)
        for number in numbers:
            await store.transact((), [Put(f"shard/{number % keys}", value)])
        await store.close()

    async def come_and_go(runtime: Runtime, count: int) -> None:
        for number in range(count):
            store = await open_etcd(runtime, options)
            await store.transact((), [Put(f"node/{number}", b"x", await store.grant(15))])
            await store.close()

    async def keep(history: HistoryCompactor, upkeep: EtcdMaintenanceClient, clock: Hastened) -> None:
        while True:
            with suppress(UnavailableError):
                await history.compact_if_due(upkeep, clock.monotonic_s())
            await clock.sleep(CHECK_INTERVAL_S)

    async def measure(upkeep: EtcdMaintenanceClient) -> None:
        while True:
            sizes.append((await upkeep.status()).size_bytes)
            await asyncio.sleep(0.5)

    async def scenario(runtime: Runtime) -> None:
        async with EtcdMaintenanceClient(runtime, options) as upkeep:
            clock = Hastened(runtime.clock, day_s=180)
            others = [runtime.tasks.spawn(keep(HistoryCompactor(300.0), upkeep, clock), name="history")]
            others.append(runtime.tasks.spawn(measure(upkeep), name="sizes"))
            writers = [write(runtime, range(first, changes, at_once)) for first in range(at_once)]
            await asyncio.gather(*writers, come_and_go(runtime, DAY_S // 60))
            for one in others:
                one.cancel()

    play(scenario)
    print(f"\nlargest file: {max(sizes) / MIB:.0f} MiB after {changes * len(value) / MIB:.0f} MiB of changes")
    assert max(sizes) < SIZE_BYTES_MAX
