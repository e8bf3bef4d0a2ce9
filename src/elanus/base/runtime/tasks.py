"""Supervised asyncio tasks, task scopes, shared futures and bounded concurrency. No other module creates tasks.

Invariant: a task that ends with an exception other than cancellation is reported to `on_failure` exactly once, whether
or not it is awaited. A reference to every running task is held here, because Python may garbage-collect an unreferenced
one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, Final

from elanus.base.errors import FencedError, UnavailableError
from elanus.base.runtime.cancellation import release_frames
from elanus.base.runtime.interfaces import Job, Tasks

ITEMS_PER_TURN: Final = 256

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

    def call_when_done(self, callback: Callable[[], object]) -> None:
        self._task.add_done_callback(lambda _: callback())

    async def wait(self) -> None:
        await wait_until_done(self._task)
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
        task.add_done_callback(self._on_done)
        return LoopJob(task)

    async def timeout[T](self, seconds: float, coroutine: Coroutine[Any, Any, T]) -> T:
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

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._running.pop(task, None)
        try:
            error = task.exception()
        except asyncio.CancelledError as cancellation:
            release_frames(cancellation)
            return
        if error is not None:
            self._on_failure(task.get_name(), error)


class TaskScope:
    """An `interfaces.Tasks` that wraps another and tracks the tasks it spawns.

    A task that raises `FencedError` does not fail the process: a newer owner has taken over, so `lost` is called, and
    the scope's owner should then call `end`. No task can be spawned after that.
    """

    def __init__(self, tasks: Tasks, lost: Callable[[], None]) -> None:
        self._tasks = tasks
        self._lost = lost
        self._jobs: dict[Job, None] = {}  # in start order
        self._ended = False

    def spawn(self, coroutine: Coroutine[Any, Any, Any], *, name: str) -> Job:
        """Start a task in this scope. Raises UnavailableError if the scope has ended."""
        if self._ended:
            coroutine.close()
            raise UnavailableError(f"{name}: this node no longer runs this work; retry the request")
        job = spawn_awaiting(self._tasks, self._run(coroutine), coroutine, name=name)
        self._jobs[job] = None
        job.call_when_done(partial(self._jobs.pop, job))
        return job

    async def _run(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        try:
            await coroutine
        except FencedError:
            self._lost()

    async def timeout[T](self, seconds: float, coroutine: Coroutine[Any, Any, T]) -> T:
        return await self._tasks.timeout(seconds, coroutine)

    def report(self, name: str, error: Exception) -> None:
        self._tasks.report(name, error)

    async def end(self) -> None:
        """Cancel every task and wait until all have ended."""
        self._ended = True
        jobs = tuple(self._jobs)
        for job in jobs:
            job.cancel()
        for job in jobs:
            await job.wait()


def spawn_awaiting(
    tasks: Tasks, wrapper: Coroutine[Any, Any, Any], awaited: Coroutine[Any, Any, Any], *, name: str
) -> Job:
    """Spawn a `wrapper` around the coroutine `awaited`.

    A task that is refused, or cancelled before it starts, never awaits that. It is closed then, or Python would warn.
    """
    try:
        job = tasks.spawn(wrapper, name=name)
    except UnavailableError:
        awaited.close()
        raise
    job.call_when_done(awaited.close)
    return job


def create_detached_future() -> asyncio.Future[Any]:
    """Create a pending future whose exception does not have to be retrieved."""
    outcome = asyncio.get_running_loop().create_future()
    outcome.add_done_callback(mark_retrieved)
    return outcome


async def wait_shielded[T](outcome: asyncio.Future[T]) -> T:
    """Return the result of a future that others may wait for too. Cancelling the caller does not cancel it.

    Unlike `asyncio.shield`, it logs no traceback if the future fails after the caller has left.
    """
    try:
        if not outcome.done():
            await wait_until_done(outcome)
        return outcome.result()
    finally:
        del outcome  # Its exception's traceback has this frame.


async def wait_until_done(outcome: asyncio.Future[Any]) -> None:
    """Wait for the future's end. Unlike `asyncio.wait`, it leaves a cancelled task in no reference cycle."""
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def wake(_: object) -> None:
        settle(done, None)

    outcome.add_done_callback(wake)
    try:
        await done
    finally:
        outcome.remove_done_callback(wake)


def mark_retrieved(outcome: asyncio.Future[Any]) -> None:
    """Mark the future's exception as retrieved, so that asyncio does not log it at garbage collection."""
    if not outcome.cancelled():
        outcome.exception()


def settle[T](outcome: asyncio.Future[T], result: T | BaseException) -> None:
    """Set the future's result or exception, unless it is already done or cancelled."""
    if outcome.done():
        return
    if isinstance(result, BaseException):
        outcome.set_exception(result)
    else:
        outcome.set_result(result)


async def settle_by[T](outcome: asyncio.Future[T], steps: Awaitable[T]) -> None:
    """Await `steps` and pass the result or exception to `outcome`. Cancellation is not passed on."""
    try:
        settle(outcome, await steps)
    except Exception as error:
        settle(outcome, error)


async def gather_all(calls: Sequence[Awaitable[None]]) -> None:
    """Wait for all calls, then raise the first failure."""
    raise_first(await asyncio.gather(*calls, return_exceptions=True))


def raise_first(outcomes: list[Any]) -> None:
    """Raise the first exception among the outcomes, if any. The list is emptied, to avoid a reference cycle."""
    outcomes[:] = [outcome for outcome in outcomes if isinstance(outcome, BaseException)][:1]
    if outcomes:
        raise outcomes.pop()


DEFAULT_CONCURRENCY: Final = 4


async def run_concurrently(
    steps: Iterable[Callable[[], Awaitable[object]]], at_once: int = DEFAULT_CONCURRENCY
) -> None:
    """Run all steps, `at_once` at a time. After a failure, start no more, wait for those in flight, and raise."""
    waiting, has_failed = iter(steps), False

    async def take() -> None:
        nonlocal has_failed
        while not has_failed and (step := next(waiting, None)):
            try:
                await step()
            except BaseException:
                has_failed = True
                raise

    await gather_all([take() for _ in range(at_once)])


async def take_turns[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items, and let other tasks run now and then. An await that finds its result in a cache does not."""
    for number, item in enumerate(items, 1):
        yield item
        if number % ITEMS_PER_TURN == 0:
            turn = create_detached_future()
            asyncio.get_running_loop().call_soon(settle, turn, None)
            await turn
