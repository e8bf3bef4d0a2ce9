"""A group of tasks that are cancelled together, such as everything a coordinator runs while it is the leader."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from elanus.base.errors import FencedError, UnavailableError
from elanus.base.runtime.interfaces import Job, Tasks

T = TypeVar("T")

_JOBS_BEFORE_SWEEP: Final = 64


class TaskScope:
    """An `interfaces.Tasks` that wraps another and tracks the tasks it spawns.

    A task that raises `FencedError` does not fail the process: a newer owner has taken over, so `lost` is called, and
    the scope's owner should then call `end`. No task can be spawned after that.
    """

    def __init__(self, tasks: Tasks, lost: Callable[[], None]) -> None:
        self._tasks = tasks
        self._lost = lost
        self._jobs: list[tuple[Job, Coroutine[Any, Any, Any]]] = []
        self._sweep_at = _JOBS_BEFORE_SWEEP
        self._ended = False

    def spawn(self, coroutine: Coroutine[Any, Any, Any], *, name: str) -> Job:
        """Start a task in this scope. Raises UnavailableError if the scope has ended."""
        if self._ended:
            coroutine.close()
            raise UnavailableError(f"{name}: this node no longer runs this work; retry the request")
        if len(self._jobs) >= self._sweep_at:
            self._jobs = [one for one in self._jobs if not one[0].done()]
            self._sweep_at = 2 * len(self._jobs) + _JOBS_BEFORE_SWEEP
        job = self._tasks.spawn(self._run(coroutine), name=name)
        self._jobs.append((job, coroutine))
        return job

    async def _run(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        try:
            await coroutine
        except FencedError:
            self._lost()

    async def timeout(self, seconds: float, coroutine: Coroutine[Any, Any, T]) -> T:
        return await self._tasks.timeout(seconds, coroutine)

    def report(self, name: str, error: Exception) -> None:
        self._tasks.report(name, error)

    async def end(self) -> None:
        """Cancel every task and wait until all have ended."""
        self._ended = True
        jobs = tuple(self._jobs)
        for job, _ in jobs:
            job.cancel()
        for job, coroutine in jobs:
            await job.wait()
            # A task cancelled before it started never awaited its coroutine, which Python would warn about.
            coroutine.close()
