"""Helpers for running a meta store on a real etcd."""

from __future__ import annotations

import asyncio
import itertools
import shutil
import subprocess
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest

from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.meta.etcd import EtcdMetaStore, open_etcd
from elanus.meta.etcd_client import Options
from tests.support.services import Service
from tests.support.waiting import WAIT_S_MAX

SECOND_S = 0.2
"""One second of the conformance cases; their ten-second lease becomes etcd's minimum of 2 s."""

prefixes = (f"test-{number}" for number in itertools.count())


@dataclass
class Harness:
    """A store on etcd, whose leases take real time."""

    store: EtcdMetaStore
    runtime: Runtime
    second_s: float = SECOND_S

    async def pass_time(self, seconds: float) -> None:
        await asyncio.sleep(seconds * SECOND_S)


def play(options: Options, scenario: Callable[[Harness], Awaitable[None]]) -> None:
    """Run the scenario on a store, failing if any task dies."""

    async def main() -> None:
        failures: list[str] = []
        runtime = real_runtime(lambda name, error: failures.append(f"{name}: {error!r}"))
        store = await open_etcd(runtime, options)
        try:
            await asyncio.wait_for(scenario(Harness(store, runtime)), WAIT_S_MAX)
        finally:
            await store.close()
            await runtime.stop_tasks()
            runtime.close()
        assert not failures, failures

    asyncio.run(main())


def fresh(service: Service) -> Options:
    """Return options with an unused prefix."""
    return Options(endpoints=(f"127.0.0.1:{service.port}",), prefix=next(prefixes))


def etcdctl(service: Service, *words: str) -> None:
    """Run `etcdctl`, for operations that our client lacks."""
    program = shutil.which("etcdctl")
    if program is None:
        pytest.skip("needs etcdctl: apt-get install etcd-client")
    environment = {"ETCDCTL_API": "3"}
    subprocess.run(
        [program, f"--endpoints=127.0.0.1:{service.port}", *words], check=True, capture_output=True, env=environment
    )
