"""Thread pools for work that would block the event loop.

- Serving: one thread per core, and a spare one for short calls while long scans occupy the others. `initialize`
  restricts the native libraries to one thread on each.
- Background: a few threads for builds, flushes and merges, which share the cores as `core_reservation` says.
- Low priority: the same for work that no search waits for. A thread cannot raise its priority again without privileges.
- Disk: a few threads that mostly block.
- Long I/O: the same for reads of whole large files, which would keep the WAL waiting.
- Aside: one thread, so that a flood of short jobs delays only itself.

These are custom pools because a hop through concurrent.futures costs twice as much (two futures, two locks and a chain
of callbacks), and the WAL makes one hop per batch. Threads start on first use and are daemons: an interrupted process
never hangs on them, and every write they do is safe to lose.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final, NamedTuple, cast

from elanus.base.errors import OverloadedError
from elanus.base.platform import SYSTEM
from elanus.base.runtime.call_queue import CallQueue, ThreadQueue
from elanus.base.runtime.cancellation import RUNNING
from elanus.base.runtime.core_reservation import LONG_WORK, LOW_PRIORITY_THREAD_NAME, set_time_slice
from elanus.base.runtime.tasks import settle

POOL_PENDING_MAX: Final = 8192
DISK_THREADS: Final = 6
"""Those beyond `DISK_THREADS_PER_TASK`, so that the WAL always finds one free."""
DISK_THREADS_PER_TASK: Final = 2
"""An import may occupy two for seconds while it writes."""
LONG_IO_THREADS: Final = 6
"""A query node's background verifications take up to four, which leaves two for files that a caller waits for."""
TASK_CORES_MAX: Final = 8
"""With more cores, a data node runs no more tasks at once; each may use more of them."""
BACKGROUND_NICENESS: Final = 10
"""The nice value of low-priority threads and subprocesses, relative to the server's."""
BACKGROUND_THREADS: Final = 6
"""Those beyond one per core for a data node's tasks: four for the kinds of tasks that start although all cores are
taken, and two so that sealing and interim indexing never wait."""


class _Call(NamedTuple):
    loop: asyncio.AbstractEventLoop
    future: asyncio.Future[Any]
    function: Callable[..., Any]
    arguments: tuple[Any, ...]


class ThreadPool:
    """Up to `threads` daemon threads that run calls in FIFO order for any number of event loops.

    When the caller resumes, neither a thread nor a reference cycle holds the call's arguments or its outcome. They may
    map a cached file, whose disk space an eviction would then not free.
    """

    def __init__(self, name: str, threads: int, initialize: Callable[[], None] | None = None) -> None:
        self._name = name
        self._threads_max = threads
        self._initialize = initialize
        self._calls: queue.SimpleQueue[_Call | None] = queue.SimpleQueue()
        self._thread_count = 0
        self._unfinished: set[asyncio.Future[Any]] = set()
        """The calls that need a thread. Unlike `_pending`, they include those whose callers were cancelled."""
        self._unfinished_peak = 0
        self._pending = 0
        self._closed = False

    async def run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run `function` on a thread of the pool.

        Cancelling the caller skips a queued call, and stops a running one only at a `check_cancelled`. Raises
        OverloadedError if POOL_PENDING_MAX calls are pending or the pool is closed.
        """
        if self._closed or self._pending >= POOL_PENDING_MAX:
            raise OverloadedError(f"{self._name}: {'closed' if self._closed else 'too many calls are queued'}")
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        self._pending += 1
        self._unfinished.add(future)
        self._unfinished_peak = max(self._unfinished_peak, len(self._unfinished))
        if len(self._unfinished) > self._thread_count < self._threads_max:
            self._start()
        self._calls.put(_Call(loop, future, function, arguments))
        try:
            return await future
        finally:
            self._pending -= 1
            del future  # Its exception's traceback has this frame.

    @property
    def is_busy(self) -> bool:
        """Whether a call runs, or waits for a thread."""
        return bool(self._unfinished)

    def shrink(self, kept_count: int) -> None:
        """End the threads beyond `kept_count` that no call has needed since the last time."""
        self._end_threads(max(kept_count, self._unfinished_peak))
        self._unfinished_peak = len(self._unfinished)

    def close(self) -> None:
        """Reject new calls; the threads exit after the running and queued calls. Idempotent."""
        self._closed = True
        self._end_threads(0)

    def _start(self) -> None:
        threading.Thread(target=self._work, name=f"{self._name}-{self._thread_count}", daemon=True).start()
        self._thread_count += 1

    def _end_threads(self, kept_count: int) -> None:
        while self._thread_count > kept_count:
            self._thread_count -= 1
            self._calls.put(None)

    def _work(self) -> None:
        initialize = self._initialize
        while (call := self._calls.get()) is not None:
            loop, outcomes = call.loop, []
            if not call.future.cancelled():
                RUNNING.is_cancelled = call.future.cancelled
                outcomes.append((call.future, _perform(call.function, call.arguments, initialize)))
                RUNNING.is_cancelled = initialize = None
            self._unfinished.discard(call.future)
            del call  # Before the woken loop can take this thread's core.
            try:
                loop.call_soon_threadsafe(_deliver, outcomes)
            except RuntimeError:
                outcomes.clear()
                if not loop.is_closed():
                    raise
            del loop


def _perform(function: Callable[..., Any], arguments: tuple[Any, ...], initialize: Callable[[], None] | None) -> Any:
    try:
        if initialize is not None:
            initialize()
        return function(*arguments)
    except BaseException as raised:  # every exception is passed to the caller
        return raised


def _deliver(outcomes: list[tuple[asyncio.Future[Any], Any]]) -> None:
    if outcomes:
        settle(*outcomes.pop())


def thread_lock() -> AbstractContextManager[object]:
    """Return a mutex, for work that keeps running on a thread after its caller was cancelled."""
    return threading.Lock()


def run_in_threads(calls: Sequence[Callable[[], object]]) -> None:
    """Run the calls concurrently, the first on this thread, wait for all, and raise the first call's error if any.

    For long work that releases the GIL. The threads inherit the caller's priority and cores.
    """
    for outcome in gather_in_threads(calls):
        if isinstance(outcome, BaseException):
            raise outcome


def gather_in_threads[T](calls: Sequence[Callable[[], T]]) -> list[T | BaseException]:
    """Run the calls like `run_in_threads`, but return each call's result or exception, in order."""
    outcomes: dict[int, T | BaseException] = {}

    def work(position: int) -> None:
        try:
            outcomes[position] = calls[position]()
        except BaseException as raised:  # every exception is passed to the caller
            outcomes[position] = raised

    threads = [threading.Thread(target=work, args=(position,), daemon=True) for position in range(1, len(calls))]
    for thread in threads:
        thread.start()
    if calls:
        work(0)
    for thread in threads:
        thread.join()
    return [outcomes[position] for position in range(len(calls))]


def run_long_step[T](step: Callable[[], T]) -> T:
    """Run a step of a build on a thread of its own, with the priority that is right for long work now.

    Only for work that releases the GIL throughout, since other threads preempt it.
    """

    def run() -> T:
        set_time_slice(0)
        if LONG_WORK.has_low_priority:
            lower_thread_priority()
        return LONG_WORK.run(step)

    _, outcome = gather_in_threads((lambda: None, run))
    if isinstance(outcome, BaseException):
        raise outcome
    return cast("T", outcome)


def lower_thread_priority(niceness: int = BACKGROUND_NICENESS) -> None:
    """Make the calling thread yield to serving threads.

    The change is relative to the process's nice value, because going below that requires privileges.
    """
    SYSTEM.lower_thread_priority(niceness)


class PoolCompute:
    """`interfaces.Compute` on thread pools.

    `initialize_serving` and `initialize_background` run once on each new thread of their pool. `app/` uses them to set
    the thread counts of faiss and Arrow, which `base` does not import. `task_cores` are those of a data node.
    Clients' calls wait for the serving threads in the queue `calls`.
    """

    def __init__(
        self,
        cores: int,
        initialize_serving: Callable[[], None] | None = None,
        initialize_background: Callable[[], None] | None = None,
        task_cores: int = 0,
        calls: CallQueue | None = None,
    ) -> None:
        def initialize_low_priority() -> None:
            SYSTEM.name_thread(LOW_PRIORITY_THREAD_NAME)
            set_time_slice(0)
            lower_thread_priority()
            if initialize_background is not None:
                initialize_background()

        self._serving = ThreadPool("serving", cores + 1, initialize_serving)
        task_count = min(task_cores, TASK_CORES_MAX)
        self._background = ThreadPool("background", BACKGROUND_THREADS + task_count, initialize_background)
        self._low_priority = ThreadPool("low priority", BACKGROUND_THREADS + task_count, initialize_low_priority)
        self._disk = ThreadPool("disk", DISK_THREADS + DISK_THREADS_PER_TASK * task_count)
        self._long_io = ThreadPool("long I/O", LONG_IO_THREADS)
        self._aside = ThreadPool("aside", 1)
        # Bound once, because these are called for every batch.
        self.run = self._serving.run
        if calls is not None:
            self.run = ThreadQueue(calls.thread_lane, self._serving.run, at_once=2 * (cores + 1)).run
        self.run_low_priority = self._low_priority.run
        self.run_io = self._disk.run
        self.run_long_io = self._long_io.run
        self.run_aside = self._aside.run

    async def run_background[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Implement `Compute.run_background`."""
        if LONG_WORK.has_low_priority:
            return await self._low_priority.run(function, *arguments)
        return await self.run_build(function, *arguments)

    async def run_build[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Implement `Compute.run_build`."""
        return await self._background.run(LONG_WORK.run, partial(function, *arguments))

    @property
    def has_background_work(self) -> bool:
        """Whether a build, flush, merge or other job runs."""
        return self._background.is_busy or self._low_priority.is_busy

    def shrink(self, cores: int) -> None:
        """End the serving threads beyond those of this many cores that no call has needed since the last time."""
        self._serving.shrink(cores + 1)

    def close(self) -> None:
        """Close the pools. Idempotent."""
        for pool in (self._serving, self._background, self._low_priority, self._disk, self._long_io, self._aside):
            pool.close()
