"""Simulated hosts, each with a name, a role, a steppable clock, a disk that loses unsynced writes, and a process."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any, Final

from elanus.base.errors import DiskFullError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import LoopTasks
from elanus.base.thresholds import DEFAULT_THRESHOLDS, Thresholds
from elanus.testing.fakes.disk import ForgettingDisk, Point
from elanus.testing.fakes.virtual_time import EPOCH_MS, SeededRandom
from elanus.testing.sim.loop import Incarnation, current_incarnation, nap
from elanus.testing.sim.trace import Trace

OnExit = Callable[["Host", str, BaseException], None]
_SYNC_S_MAX: Final = 0.004
_DISK_S_MAX: Final = 0.0005


class SimClock:
    """The `runtime.Clock` of one host: the loop's time, with a wall clock that faults can step."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.skew_ms = 0

    def now_ms(self) -> int:
        return EPOCH_MS + self.skew_ms + int(self._loop.time() * 1000)

    def monotonic_s(self) -> float:
        return self._loop.time()

    async def sleep(self, seconds: float) -> None:
        await nap(seconds)


class SimCompute:
    """A `runtime.Compute` without threads: computations yield to the loop and disk calls take time, both at random."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    async def run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        await asyncio.sleep(0)
        result = function(*arguments)
        if self._rng.random() < 0.5:
            await asyncio.sleep(0)
        return result

    run_background = run
    run_build = run
    run_low_priority = run
    run_aside = run

    async def run_io[T](self, function: Callable[..., T], *arguments: Any) -> T:
        await nap(self._rng.random() * _DISK_S_MAX)
        result = function(*arguments)
        await nap(self._rng.random() * _SYNC_S_MAX)
        return result

    run_long_io = run_io


class DiskFaults:
    """A host's disk hook, which fails calls with the current probabilities."""

    def __init__(self, host: Host, rng: random.Random, trace: Trace) -> None:
        self._host = host
        self._rng = rng
        self._trace = trace
        self.calm()

    def calm(self) -> None:
        """Clear all faults."""
        self.full = 0.0
        self.write_error = 0.0
        self.sync_error = 0.0

    def __call__(self, point: Point) -> None:
        incarnation = current_incarnation()
        if incarnation is not None:
            incarnation.check()
        if point.phase != "before":
            return
        if point.verb == "append":
            self._perhaps("disk_full", self.full, point, DiskFullError)
            self._perhaps("write_error", self.write_error, point, StorageError)
        elif point.verb == "create":
            self._perhaps("disk_full", self.full, point, DiskFullError)
        elif point.verb in ("sync", "sync_directory"):
            self._perhaps("sync_error", self.sync_error, point, StorageError)

    def _perhaps(self, fault: str, likely: float, point: Point, kind: type[DiskFullError | StorageError]) -> None:
        if likely and self._rng.random() < likely:
            self._trace.strike(fault, self._host.role, self._host.name, point.path)
            raise kind(f"{fault} at {point.path}")


class Host:
    """A simulated machine. `begin` starts its process, which runs until it dies or `end` is called."""

    def __init__(
        self, name: str, role: str, seed: int, trace: Trace, thresholds: Thresholds = DEFAULT_THRESHOLDS
    ) -> None:
        self.name = name
        self.role = role
        self._thresholds = thresholds
        self.clock = SimClock(asyncio.get_running_loop())
        self.incarnation: Incarnation | None = None
        self.incarnations = 0
        self._seed = seed
        self._trace = trace
        self.disk_faults = DiskFaults(self, random.Random(f"{seed} disk of {name}"), trace)
        self._install(ForgettingDisk())

    @property
    def is_up(self) -> bool:
        """Whether a process exists on this host, even if paused."""
        return self.incarnation is not None

    def _install(self, disk: ForgettingDisk) -> None:
        self.disk = disk
        disk.hook = self.disk_faults

    def begin(self) -> Incarnation:
        """Start a new process, which inherits only the disk from its predecessor."""
        assert self.incarnation is None, f"{self.name} is running"
        self.incarnations += 1
        self.incarnation = Incarnation(f"{self.name}.{self.incarnations}")
        self._trace.note(self.name, "start", self.incarnation.name)
        return self.incarnation

    def runtime(self, on_exit: OnExit) -> Runtime:
        """Create the runtime of the current process. `on_exit` is called when a task fails."""
        rng = random.Random(f"{self._seed} {self.name} {self.incarnations}")

        def failed(task: str, error: BaseException) -> None:
            on_exit(self, task, error)

        source = SeededRandom(rng.getrandbits(64))
        return Runtime(self.clock, source, LoopTasks(failed), SimCompute(rng), self.disk, thresholds=self._thresholds)

    def end(self, *, power_seed: int | None = None) -> None:
        """Kill the process. With `power_seed`, also cut the power, so that unsynced writes may be lost."""
        if self.incarnation is None:
            return
        incarnation, self.incarnation = self.incarnation, None
        incarnation.kill()
        if power_seed is None:
            self.disk.restart()
        else:
            self._install(self.disk.crash(power_seed))
