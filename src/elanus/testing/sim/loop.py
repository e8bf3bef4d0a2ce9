"""A virtual-time event loop that runs many simulated processes.

Every callback carries the context in which it was scheduled, and the context identifies its `Incarnation` (one
incarnation of one process). One loop can therefore run all processes and still stop one of them: callbacks of a paused
process are parked until it resumes, and those of a dead process are dropped. A process with a fuse dies after a given
number of its callbacks, that is, at an arbitrary await.

A kill closes the process's coroutines in creation order. Python still runs their `finally` blocks, but these have no
effect: the process is marked dead before the first one is closed, so anything they schedule is dropped, and every
runtime or storage call checks `Incarnation.check` first.

Time stands still while any callback is ready, and then jumps to the next timer. Nothing here depends on hash order,
object addresses or the wall clock.

A run consists of tens of thousands of tiny callbacks, so the loop itself is a large part of its cost. Handles are
therefore minimal, and `nap` wakes its task directly from the timer, whereas `asyncio.sleep` goes through a future.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import inspect
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from enum import IntEnum
from types import TracebackType
from typing import Any, Final

from elanus.testing.fakes.virtual_time import Deadlock

_TASKS_BEFORE_SWEEP: Final = 64


class Crashed(BaseException):
    """The simulated process is dead. Not an `Exception`, so that code under test does not catch it."""


class State(IntEnum):
    """The state of a process, which determines how its callbacks are handled."""

    RUNNING = 0
    FUSED = 1
    """Running, but dies after a set number of callbacks."""
    PAUSED = 2
    DEAD = 3


class Handle:
    """A scheduled callback with the public interface of `asyncio.Handle`."""

    __slots__ = ("arguments", "callback", "context", "is_cancelled")

    def __init__(
        self, callback: Callable[..., object], arguments: tuple[Any, ...], context: contextvars.Context
    ) -> None:
        self.callback = callback
        self.arguments = arguments
        self.context = context
        self.is_cancelled = False

    def cancel(self) -> None:
        """Prevent the callback from running."""
        self.is_cancelled = True

    def cancelled(self) -> bool:
        """Return whether the callback was cancelled."""
        return self.is_cancelled


class Nap:
    """A timer that wakes the one task awaiting it; implements only the part of a future that tasks use."""

    __slots__ = ("_asyncio_future_blocking", "_cancelled", "_handle", "_loop", "_seconds", "_wake")

    def __init__(self, loop: SimLoop, seconds: float) -> None:
        self._asyncio_future_blocking = False
        self._loop = loop
        self._seconds = seconds
        self._cancelled = False
        self._handle: Handle | None = None
        self._wake: tuple[Callable[[Any], object], contextvars.Context] | None = None

    def __await__(self) -> Generator[Any]:
        self._asyncio_future_blocking = True
        yield self
        self.result()

    def get_loop(self) -> SimLoop:
        """Return the task's loop."""
        return self._loop

    def add_done_callback(self, wake: Callable[[Any], object], *, context: contextvars.Context) -> None:
        """Start the timer that wakes the task."""
        self._wake = (wake, context)
        self._handle = self._loop.timer(self._seconds, Handle(wake, (self,), context))

    def cancel(self, msg: object = None) -> bool:
        """Wake the task now with a cancellation."""
        handle = self._handle
        if self._cancelled or handle is None or handle.is_cancelled or self._wake is None:
            return False
        handle.cancel()
        self._cancelled = True
        self._loop.call_soon(self._wake[0], self, context=self._wake[1])
        return True

    def result(self) -> None:
        """Raise `CancelledError` in the woken task if it was cancelled."""
        # The task is awake, so it can no longer be cancelled here.
        self._wake = None
        if self._cancelled:
            raise asyncio.CancelledError


def nap(seconds: float) -> Awaitable[None]:
    """Return a cheaper equivalent of `asyncio.sleep` for this loop."""
    if seconds <= 0:
        return asyncio.sleep(0)
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SimLoop)
    return Nap(loop, seconds)


class Incarnation:
    """One incarnation of a simulated process."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.state = State.RUNNING
        self.context = contextvars.copy_context()
        self.context.run(_INCARNATION.set, self)
        self.on_death: list[Callable[[], None]] = []
        self._fuse = 0
        self._parked: list[Handle] = []
        self._tasks: list[asyncio.Task[Any]] = []
        self._sweep_at = _TASKS_BEFORE_SWEEP

    def check(self) -> None:
        """Raise `Crashed` if the process is dead."""
        if self.state is State.DEAD:
            raise Crashed(self.name)

    def start(self, coroutine: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        """Start a task that belongs to this process."""
        return asyncio.get_running_loop().create_task(coroutine, name=name, context=self.context.copy())

    def adopt(self, task: asyncio.Task[Any]) -> None:
        """Register a task that was created in this process's context."""
        if self.state is State.DEAD:
            _close(task, self.context)
            return
        if len(self._tasks) >= self._sweep_at:
            self._tasks = [one for one in self._tasks if not one.done()]
            self._sweep_at = 2 * len(self._tasks) + _TASKS_BEFORE_SWEEP
        self._tasks.append(task)

    # --- stopping ---------------------------------------------------------------------------------------------------
    def pause(self) -> None:
        """Pause as SIGSTOP does: time passes and timers expire, but nothing in this process runs."""
        if self.state in (State.RUNNING, State.FUSED):
            self.state = State.PAUSED

    def resume(self) -> None:
        """Resume and run everything that became due during the pause."""
        if self.state is State.PAUSED:
            self.state = State.RUNNING
            loop = asyncio.get_running_loop()
            assert isinstance(loop, SimLoop)
            loop.put_back(self._parked)
            self._parked = []

    def light_fuse(self, callbacks: int) -> None:
        """Die after this many more callbacks."""
        if self.state is State.RUNNING:
            self._fuse = callbacks
            self.state = State.FUSED

    def kill(self) -> None:
        """Kill the process as SIGKILL does."""
        if self.state is State.DEAD:
            return
        self.state = State.DEAD
        self._parked = []
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            _close(task, self.context)
        for notify in self.on_death:
            notify()
        self.on_death = []

    def takes(self, handle: Handle) -> bool:
        """Return whether a callback of this fused or paused process runs now; park it if paused."""
        if self.state is State.FUSED:
            self._fuse -= 1
            if self._fuse >= 0:
                return True
            self.kill()
        elif self.state is State.PAUSED:
            self._parked.append(handle)
        return False


def _close(task: asyncio.Task[Any], context: contextvars.Context) -> None:
    coroutine: Any = task.get_coro()
    if task.done() or coroutine is None or getattr(coroutine, "cr_running", False):
        return
    setattr(task, "_log_destroy_pending", False)  # noqa: B010 - it ends here, though never run to its end
    # Ignore anything the closed coroutine raises or tries to await: its process is dead.
    with suppress(Exception, Crashed):
        context.copy().run(_end, coroutine)


def _end(coroutine: Any) -> None:
    """Close a coroutine. If it never started, also close the coroutines that were passed to it."""
    if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
        for held in tuple(coroutine.cr_frame.f_locals.values()):
            if inspect.iscoroutine(held):
                _end(held)
    coroutine.close()


_INCARNATION: Final[contextvars.ContextVar[Incarnation | None]] = contextvars.ContextVar("life", default=None)


def current_incarnation() -> Incarnation | None:
    """Return the process whose code is running, or None outside all processes."""
    return _INCARNATION.get()


class _Reporting:
    """Passes a callback's exception to the loop's exception handler, as asyncio's handles do."""

    def __init__(self, loop: SimLoop) -> None:
        self._loop = loop

    def __enter__(self) -> None:
        return

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> bool:
        if error is None or isinstance(error, SystemExit | KeyboardInterrupt):
            return False
        self._loop.call_exception_handler({"message": "a callback failed", "exception": error})
        return True


class SimLoop(asyncio.BaseEventLoop):
    """The event loop of one simulation run."""

    _ready: deque[Handle]
    _stopping: bool

    def __init__(self) -> None:
        super().__init__()
        self._now_s = 0.0
        self._timers: list[tuple[float, int, Handle]] = []
        self._timer_count = 0
        self._reporting = _Reporting(self)
        self.steps = 0
        """The number of callbacks run so far."""

    def time(self) -> float:
        return self._now_s

    def create_task(self, coroutine: Any, *, name: str | None = None, context: Any = None) -> asyncio.Task[Any]:  # type: ignore[override]
        task: asyncio.Task[Any] = asyncio.Task(coroutine, loop=self, name=name, context=context)
        incarnation = _INCARNATION.get() if context is None else context.get(_INCARNATION)
        if incarnation is not None:
            incarnation.adopt(task)
        return task

    def put_back(self, handles: list[Handle]) -> None:
        """Queue parked callbacks to run, in their original order."""
        self._ready.extend(handles)

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> Handle:
        handle = Handle(callback, args, contextvars.copy_context() if context is None else context)
        self._ready.append(handle)
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> Handle:
        return self.timer(delay, Handle(callback, args, contextvars.copy_context() if context is None else context))

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> Handle:
        return self._timer_at(when, Handle(callback, args, contextvars.copy_context() if context is None else context))

    def timer(self, delay: float, handle: Handle) -> Handle:
        """Schedule the handle to run after `delay` seconds."""
        return self._timer_at(self._now_s + delay, handle)

    def _timer_at(self, when: float, handle: Handle) -> Handle:
        # The counter fires equal timers in creation order and keeps tuple comparison in C.
        self._timer_count += 1
        heapq.heappush(self._timers, (when, self._timer_count, handle))
        return handle

    def _run_once(self) -> None:
        """Run until stopped, because asyncio's per-iteration overhead exceeds the cost of an iteration."""
        while True:
            self._turn()
            if self._stopping:
                return

    def _turn(self) -> None:
        """Run the ready callbacks, advancing to the next timer if there are none."""
        ready, timers = self._ready, self._timers
        if not ready:
            while timers and timers[0][2].is_cancelled:
                heapq.heappop(timers)
            if not timers:
                raise Deadlock("all tasks wait and no timer is set")
            self._now_s = max(self._now_s, timers[0][0])
        while timers and timers[0][0] <= self._now_s:
            ready.append(heapq.heappop(timers)[2])
        left = len(ready)
        while left:
            # Re-entered only after a callback has raised.
            with self._reporting:
                while left:
                    left -= 1
                    handle = ready.popleft()
                    if handle.is_cancelled:
                        continue
                    context = handle.context
                    incarnation = context.get(_INCARNATION)
                    if (
                        incarnation is None
                        or not incarnation.state
                        or (incarnation.state is not State.DEAD and incarnation.takes(handle))
                    ):
                        self.steps += 1
                        context.run(handle.callback, *handle.arguments)

    def _write_to_self(self) -> None:
        raise AssertionError("a thread called into the simulation")

    def _process_events(self, event_list: object) -> None:
        return

    def _asyncgen_finalizer_hook(self, agen: Any) -> None:
        """Close an abandoned async generator in the process that abandoned it.

        The generator is just dropped if the process is dead, or if it is in the middle of a step. Only a kill leaves it
        there, and it may be finalized much later.
        """
        incarnation = _INCARNATION.get()
        if (
            not self.is_closed()
            and not agen.ag_running
            and (incarnation is None or incarnation.state is not State.DEAD)
        ):
            self.create_task(agen.aclose())
