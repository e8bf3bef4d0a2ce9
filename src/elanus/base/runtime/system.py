"""The real runtime: the machine's clock, chance, asyncio tasks, threads and disk, in one value with an end."""

from __future__ import annotations

import asyncio
import random
import secrets
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from elanus.base.runtime.core_reservation import available_cores as available_cores
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import SWITCH_S
from elanus.base.runtime.posix_files import PosixFiles
from elanus.base.runtime.tasks import LoopTasks, OnFailure
from elanus.base.runtime.thread_pools import PoolCompute

_STEADY_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""Counts the time a machine is suspended (CLOCK_MONOTONIC does so on macOS): evidence must age in a sleeping laptop."""


class SystemClock:
    """`runtime.Clock` of the machine and the running loop."""

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def monotonic_s(self) -> float:
        return time.clock_gettime(_STEADY_CLOCK)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class SystemRandom:
    """`runtime.Random` from the operating system's entropy."""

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
    """Runtime that own threads and tasks; `close` them when the process or handle ends."""

    tasks: LoopTasks
    compute: PoolCompute

    async def stop_tasks(self) -> None:
        """Cancel every task spawned through these runtime and wait for their ends."""
        await self.tasks.cancel_all()

    def close(self) -> None:
        """Let the threads end. Idempotent; calls after it are refused."""
        self.compute.close()


def real_runtime(
    on_failure: OnFailure,
    *,
    on_fault: OnFailure | None = None,
    cores: int | None = None,
    initialize_serving: Callable[[], None] | None = None,
    initialize_background: Callable[[], None] | None = None,
) -> RealRuntime:
    """Runtime to the machine.

    `on_failure(name, error)` hears of every task that died of an unexpected error, `on_fault` of what ended less than a
    task (by default the same). `cores` bounds the serving threads
    (all available by default). The two callables run once on each new thread of their pool. From then on the threads
    of this process take turns every `SWITCH_S`.
    """
    sys.setswitchinterval(SWITCH_S)
    return RealRuntime(
        clock=SystemClock(),
        random=SystemRandom(),
        tasks=LoopTasks(on_failure, on_fault),
        compute=PoolCompute(cores or available_cores(), initialize_serving, initialize_background),
        files=PosixFiles(),
    )
