"""Thread pools for work that would hold the event loop: serving, background, disk.

Serving: one thread per core, each told by `initialize` to keep its libraries to one thread. Background: a few threads
of lower priority that may use all cores. Disk: a few threads that mostly block. Aside: one thread, of the usual
priority: one that waits for a core while it has the interpreter's lock holds up all others.

The pools are our own because a hop through concurrent.futures costs twice as much (two futures, two locks, a chain of
callbacks) and the log makes one hop per batch. Threads start on first use and are daemons: an interrupted process never
hangs on them, and every write they do is safe to lose.
"""

from __future__ import annotations

import asyncio
import os
import queue
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, NamedTuple, TypeVar

from elanus.base.errors import OverloadedError
from elanus.base.runtime.futures import settle

T = TypeVar("T")

POOL_PENDING_MAX: Final = 8192
DISK_THREADS: Final = 6
"""An import may hold two of them for seconds, while it writes, and an index one more. The log has to find one all the
same."""
BACKGROUND_NICENESS: Final = 10
LOWEST_NICENESS: Final = 19
"""Linux gives a thread a core until its clock ticks, 4 ms at 250 Hz, and the nicer it is, the more seldom. Beside a
thread of `BACKGROUND_NICENESS` on the same core, one call in twenty that computes for 2 ms waits that long; beside one
of this niceness, one in a hundred."""
BACKGROUND_THREADS: Final = 4
"""One for the long work of a data node, one for its short work, and two so that neither sealing nor the interim index
of what was sealed waits for them."""


class _Call(NamedTuple):
    loop: asyncio.AbstractEventLoop
    future: asyncio.Future[Any]
    function: Callable[..., Any]
    arguments: tuple[Any, ...]


class ThreadPool:
    """Up to `threads` daemon threads that take calls first in, first out, from any number of event loops."""

    def __init__(self, name: str, threads: int, initialize: Callable[[], None] | None = None) -> None:
        self._name = name
        self._threads_max = threads
        self._initialize = initialize
        self._calls: queue.SimpleQueue[_Call | None] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._pending = 0
        self._closed = False

    async def run(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run `function` on a thread of the pool.

        Cancelling the caller does not stop a call that has begun; one that has not begun is skipped. OverloadedError
        when POOL_PENDING_MAX calls wait.
        """
        if self._closed or self._pending >= POOL_PENDING_MAX:
            raise OverloadedError(f"{self._name}: {'closed' if self._closed else 'too many calls are queued'}")
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        self._pending += 1
        if self._pending > len(self._threads) < self._threads_max:
            self._start()
        self._calls.put(_Call(loop, future, function, arguments))
        try:
            return await future
        finally:
            self._pending -= 1

    def close(self) -> None:
        """Take no more calls; threads end after the calls already begun or queued. Idempotent."""
        if not self._closed:
            self._closed = True
            for _ in self._threads:
                self._calls.put(None)

    def _start(self) -> None:
        thread = threading.Thread(target=self._work, name=f"{self._name}-{len(self._threads)}", daemon=True)
        self._threads.append(thread)
        thread.start()

    def _work(self) -> None:
        initialize = self._initialize
        while (call := self._calls.get()) is not None:
            if not call.future.cancelled():
                self._perform(call, initialize)
                initialize = None
            del call

    def _perform(self, call: _Call, initialize: Callable[[], None] | None) -> None:
        result: Any
        try:
            if initialize is not None:
                initialize()
            result = call.function(*call.arguments)
        except BaseException as raised:  # handed to the caller, whatever it is
            result = raised
        try:
            call.loop.call_soon_threadsafe(settle, call.future, result)
        except RuntimeError:
            if not call.loop.is_closed():
                raise


def thread_lock() -> AbstractContextManager[object]:
    """Lets one thread at a time into a block: for what goes on in a thread when its caller was cancelled."""
    return threading.Lock()


def run_in_threads(calls: Sequence[Callable[[], object]]) -> None:
    """Run the calls side by side, the first on this thread, and return when all have ended; raises what the first of
    them raised that did. For long work that leaves the GIL. Threads of a background thread have its priority."""
    for outcome in outcomes_in_threads(calls):
        if isinstance(outcome, BaseException):
            raise outcome


def outcomes_in_threads(calls: Sequence[Callable[[], T]]) -> list[T | BaseException]:
    """The same, with what came of each call in its place: its result, or what it raised."""
    outcomes: dict[int, T | BaseException] = {}

    def work(place: int) -> None:
        try:
            outcomes[place] = calls[place]()
        except BaseException as raised:  # handed to the caller, whatever it is
            outcomes[place] = raised

    threads = [threading.Thread(target=work, args=(place,), daemon=True) for place in range(1, len(calls))]
    for thread in threads:
        thread.start()
    if calls:
        work(0)
    for thread in threads:
        thread.join()
    return [outcomes[place] for place in range(len(calls))]


def run_at_lowest_priority(call: Callable[[], object]) -> None:
    """Run a long call on a thread of its own that hardly ever takes a core from anybody; raises what it raises. Only
    for what leaves the interpreter's lock all along: who waits for a core and has the lock holds up all others."""

    def lowered() -> None:
        lower_thread_priority(LOWEST_NICENESS)
        call()

    run_in_threads((lambda: None, lowered))


def lower_thread_priority(niceness: int = BACKGROUND_NICENESS) -> None:
    """Make the calling thread yield to serving threads (Linux schedules and nices threads one by one), however nice the
    process is. To be less nice than that is not allowed to everybody."""
    if sys.platform == "linux":
        os.nice(niceness)


class PoolCompute:
    """`runtime.Compute` on thread pools.

    `initialize_serving` and `initialize_background` run once on each new thread of their pool; `app/` passes what sets
    the thread counts of faiss and Arrow, which `base` does not know.
    """

    def __init__(
        self,
        cores: int,
        initialize_serving: Callable[[], None] | None = None,
        initialize_background: Callable[[], None] | None = None,
    ) -> None:
        def background() -> None:
            lower_thread_priority()
            if initialize_background is not None:
                initialize_background()

        self._serving = ThreadPool("serving", cores, initialize_serving)
        self._background = ThreadPool("background", BACKGROUND_THREADS, background)
        self._disk = ThreadPool("disk", DISK_THREADS)
        self._aside = ThreadPool("aside", 1)
        # Bound once: the runtime are called on every batch.
        self.run = self._serving.run
        self.run_background = self._background.run
        self.run_io = self._disk.run
        self.run_aside = self._aside.run

    def close(self) -> None:
        """Close the pools. Idempotent."""
        for pool in (self._serving, self._background, self._disk, self._aside):
            pool.close()
