"""A deterministic test runtime: virtual time, seeded randomness and inline compute.

`run(main, seed=…)` runs a coroutine on an event loop whose clock stands still while anything is runnable, and jumps to
the next timer otherwise. So sleeps are free, timeouts are exact, and a seed reproduces a run. A loop with nothing
runnable and no timer raises `Deadlock`.
"""

from __future__ import annotations

import asyncio
import random
import selectors
from collections.abc import Awaitable, Callable
from typing import Any, Final

from elanus.base.runtime.interfaces import Files, Runtime
from elanus.base.runtime.tasks import LoopTasks, OnFailure
from elanus.testing.fakes.disk import ForgettingDisk

EPOCH_MS: Final = 1_750_000_000_000
"""The wall-clock time at which every virtual run starts."""
_YIELDS_MAX: Final = 3


class Deadlock(RuntimeError):
    """Every task is waiting, and no timer is set."""


class _JumpingSelector(selectors.SelectSelector):
    """A selector that advances virtual time instead of blocking."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is not None and timeout <= 0:
            return []  # callbacks are ready, and polling the OS on each iteration would double their cost
        ready = super().select(0)
        if not ready:
            if timeout is None:
                raise Deadlock("all tasks wait and no timer is set")
            self.now_s += timeout
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """An asyncio loop in virtual time, which starts at 0."""

    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)

    def time(self) -> float:
        return self._jumping.now_s


class VirtualClock:
    """The `Clock` of the running virtual loop. `skew_ms` shifts only the wall clock."""

    def __init__(self) -> None:
        self.skew_ms = 0

    def now_ms(self) -> int:
        return EPOCH_MS + self.skew_ms + int(asyncio.get_running_loop().time() * 1000)

    def monotonic_s(self) -> float:
        return asyncio.get_running_loop().time()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class SeededRandom:
    """A seeded implementation of the runtime's `Random`."""

    def __init__(self, seed: int) -> None:
        self._generator = random.Random(seed)

    def token(self) -> str:
        return f"{self._generator.getrandbits(64):016x}"

    def uniform(self) -> float:
        return self._generator.random()

    def below(self, bound: int) -> int:
        return self._generator.randrange(bound)


class InlineCompute:
    """A `Compute` that runs on the event loop. It yields a random number of times, so that seeds reorder races."""

    def __init__(self, seed: int) -> None:
        self._generator = random.Random(seed)

    async def run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        await self._give_way()
        result = function(*arguments)
        await self._give_way()
        return result

    run_background = run
    run_build = run
    run_low_priority = run
    run_aside = run
    run_io = run
    run_long_io = run

    async def _give_way(self) -> None:
        for _ in range(self._generator.randint(1, _YIELDS_MAX)):
            await asyncio.sleep(0)


class Failures:
    """Collects unexpected task failures; `run` raises the first one at its end."""

    def __init__(self) -> None:
        self.errors: list[tuple[str, BaseException]] = []

    def __call__(self, name: str, error: BaseException) -> None:
        self.errors.append((name, error))


def virtual_runtime(seed: int = 0, *, files: Files | None = None, on_failure: OnFailure | None = None) -> Runtime:
    """Create a runtime for use inside `run`. The disk defaults to a new `ForgettingDisk`."""
    return Runtime(
        clock=VirtualClock(),
        random=SeededRandom(seed),
        tasks=LoopTasks(on_failure or Failures()),
        compute=InlineCompute(seed ^ 0x5EED),
        files=files if files is not None else ForgettingDisk(),
    )


def run[T](main: Callable[[Runtime], Awaitable[T]], seed: int = 0, *, files: Files | None = None) -> T:
    """Run `main(runtime)` in virtual time.

    A spawned task's unexpected failure is raised at the end, or as soon as it causes a deadlock.
    """
    failures = Failures()
    results: list[T] = []

    async def outer() -> None:
        # Not the task's result, because the runner formats its task whenever it sets a signal handler.
        results.append(await main(virtual_runtime(seed, files=files, on_failure=failures)))

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        try:
            runner.run(outer())
        except Deadlock as deadlock:
            if failures.errors:
                raise failures.errors[0][1] from deadlock
            raise
    if failures.errors:
        raise failures.errors[0][1]
    return results[0]
