"""Runs the tasks of long merges, which take minutes, so that they can be stopped.

Invariant: once `stop` has returned, the task names no further file in a local object store. The coordinator can then
remove everything under the task's token with one listing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from elanus.base.errors import ElanusError, TooLargeError, UnavailableError
from elanus.base.runtime.interfaces import Job, Tasks
from elanus.base.runtime.tasks import create_detached_future, settle_by, spawn_awaiting


@dataclass(slots=True, eq=False)
class _LongTask:
    """A running task. `error` is what its caller gets, once it has been told to stop."""

    token: str
    is_join: bool
    job: Job
    is_writing: bool = False
    error: ElanusError | None = None

    def stop(self, error: ElanusError) -> None:
        self.error = self.error or error
        if not self.is_writing:
            self.job.cancel()


class LongTasks:
    """The long tasks of one data node."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._running: list[_LongTask] = []

    async def run[T](self, token: str, steps: Coroutine[Any, Any, T], *, is_join: bool) -> T:
        """Run `steps`. Raises UnavailableError if they are stopped, and TooLargeError if a join yields its memory.

        A coordinator sends a node one long task at a time. So an earlier one is stopped: nobody awaits it any more.
        """
        for earlier in self._running:
            earlier.stop(UnavailableError("another long merge has taken this one's place"))
        outcome: asyncio.Future[T] = create_detached_future()
        job = spawn_awaiting(self._tasks, settle_by(outcome, steps), steps, name="long merge")
        task = _LongTask(token, is_join, job)
        self._running.append(task)
        job.call_when_done(partial(self._running.remove, task))
        try:
            await job.wait()
        finally:
            task.stop(UnavailableError("the long merge was stopped"))
        if outcome.done():
            return outcome.result()
        assert task.error is not None
        raise task.error

    async def stop(self, token: str) -> None:
        """Stop the task with this token, if it runs, and wait for its end."""
        for task in [task for task in self._running if task.token == token]:
            task.stop(UnavailableError("the long merge was stopped"))
            await task.job.wait()

    def stop_joins(self) -> None:
        """Have a running join give up its memory."""
        for task in self._running:
            if task.is_join:
                task.stop(TooLargeError("a task waits for memory"))

    @contextmanager
    def delaying_stop(self, token: str) -> Iterator[None]:
        """Let the block end before the task with this token stops, since a thread's write cannot be cancelled."""
        own = [task for task in self._running if task.token == token]
        for task in own:
            task.is_writing = True
        try:
            yield
        finally:
            for task in own:
                task.is_writing = False
                if task.error is not None:
                    task.job.cancel()
