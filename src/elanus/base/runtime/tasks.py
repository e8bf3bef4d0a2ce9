"""Supervised asyncio tasks. No other module creates tasks.

Invariant: a task that ends with an exception other than cancellation is reported to `on_failure` exactly once, whether
or not it is awaited. A reference to every running task is held here, because Python may garbage-collect an unreferenced
one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from elanus.base.runtime.interfaces import Job

T = TypeVar("T")

OnFailure = Callable[[str, BaseException], None]
"""Called on the event loop with the task's name and its exception."""


class LoopJob:
    """A running asyncio task."""

    __slots__ = ("_task",)

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self._task = task

    def cancel(self) -> None:
        self._task.cancel()

    def done(self) -> bool:
        return self._task.done()

    async def wait(self) -> None:
        await asyncio.wait((self._task,))
        if not self._task.cancelled():
            self._task.result()


class LoopTasks:
    """`interfaces.Tasks` on the running event loop."""

    def __init__(self, on_failure: OnFailure, on_fault: OnFailure | None = None) -> None:
        """`on_fault` receives the errors passed to `report`; by default they go to `on_failure`."""
        self._on_failure = on_failure
        self.on_fault = on_fault or on_failure
        self._running: dict[asyncio.Task[Any], None] = {}  # in start order

    def spawn(self, coroutine: Coroutine[Any, Any, Any], *, name: str) -> Job:
        task = asyncio.get_running_loop().create_task(coroutine, name=name)
        self._running[task] = None
        task.add_done_callback(self._ended)
        return LoopJob(task)

    async def timeout(self, seconds: float, coroutine: Coroutine[Any, Any, T]) -> T:
        async with asyncio.timeout(seconds):
            return await coroutine

    def report(self, name: str, error: Exception) -> None:
        self.on_fault(name, error)

    def names(self) -> list[str]:
        """Return the sorted names of the running tasks."""
        return sorted(task.get_name() for task in self._running)

    async def cancel_all(self) -> None:
        """Cancel every running task but the caller's and wait until all have ended."""
        while others := [task for task in self._running if task is not asyncio.current_task()]:
            for task in others:
                task.cancel()
            await asyncio.wait(others)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._on_failure(task.get_name(), error)
