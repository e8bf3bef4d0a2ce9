"""The production runtime: system clock, OS randomness, asyncio tasks, thread pools and the local file system."""

from __future__ import annotations

import asyncio
import random
import secrets
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

from elanus.base.platform import SYSTEM
from elanus.base.runtime.call_queue import CallQueue
from elanus.base.runtime.core_reservation import available_cores as available_cores
from elanus.base.runtime.deferred_removal import DeferredRemovalFiles
from elanus.base.runtime.interfaces import Files, Runtime
from elanus.base.runtime.offload import SWITCH_S
from elanus.base.runtime.system_files import SystemFiles
from elanus.base.runtime.tasks import LoopTasks, OnFailure
from elanus.base.runtime.thread_pools import PoolCompute


class SystemClock:
    """`interfaces.Clock` backed by the system clocks and the running event loop."""

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    monotonic_s = staticmethod(SYSTEM.monotonic_s)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class SystemRandom:
    """`interfaces.Random` seeded from the operating system's entropy."""

    def __init__(self) -> None:
        self._generator = random.Random()

    def token(self) -> str:
        return secrets.token_hex(8)

    def uniform(self) -> float:
        return self._generator.random()

    def below(self, bound: int) -> int:
        return self._generator.randrange(bound)


@dataclass(frozen=True, slots=True)
class RealRuntime(Runtime):
    """A runtime that owns threads and tasks. `close` it when the process or handle shuts down."""

    tasks: LoopTasks
    compute: PoolCompute

    async def stop_tasks(self) -> None:
        """Cancel every task spawned through this runtime and wait for all of them to end."""
        await self.tasks.cancel_all()

    def close(self) -> None:
        """Shut down the thread pools. Idempotent; later submissions are rejected."""
        self.compute.close()


def local_files(kind: type[SystemFiles] = SystemFiles) -> Files:
    """Return the local file system, with the same behaviour on every operating system."""
    if SYSTEM.removes_open_files:
        return kind()
    return DeferredRemovalFiles(kind(), SystemRandom().token, time.sleep)


def real_runtime(
    on_failure: OnFailure,
    *,
    on_fault: OnFailure | None = None,
    cores: int | None = None,
    initialize_serving: Callable[[], None] | None = None,
    initialize_background: Callable[[], None] | None = None,
    task_cores: int = 0,
) -> RealRuntime:
    """Create the production runtime, and set the process's GIL switch interval to `SWITCH_S`.

    `on_failure(name, error)` is called for every task that dies of an unexpected error. `on_fault` (by default
    `on_failure`) is called for an unexpected error that failed only one operation. `cores` limits the serving threads
    and defaults to all available cores. Each initializer runs once on every new thread of its pool. `task_cores`
    adds threads for a data node's concurrent tasks.
    """
    sys.setswitchinterval(max(SWITCH_S, SYSTEM.wait_s_min))
    clock = SystemClock()
    calls = CallQueue(clock.monotonic_s)
    return RealRuntime(
        clock=clock,
        random=SystemRandom(),
        tasks=LoopTasks(on_failure, on_fault),
        compute=PoolCompute(cores or available_cores(), initialize_serving, initialize_background, task_cores, calls),
        calls=calls,
        files=local_files(),
    )
