"""Spreads the short steps of an index build over its threads.

A step must consist of few calls that release the GIL. The threads inherit the build's priority, cores and progress.
"""

from __future__ import annotations

import contextvars
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

from threadpoolctl import ThreadpoolController

from elanus.base.runtime.core_reservation import LONG_WORK
from elanus.base.runtime.thread_pools import run_in_threads
from elanus.index.progress import stop_if_abandoned
from elanus.index.scan.faiss_kernels import thread_limit, threads_set

CONCURRENT_RANKS_THREADS_MIN: Final = 8
"""With fewer threads, the searches for one rank keep them all busy."""


def map_in_threads[T, R](work: Callable[[T], R], items: Sequence[T]) -> list[R]:
    """Return `work` of each item. The calls start in order, on `thread_limit()` threads, each without further threads.

    After an error, or once the build is abandoned, no further call starts.
    """
    waiting = deque(enumerate(items))
    results: dict[int, R] = {}

    def take() -> tuple[int, T] | None:
        try:
            return waiting.popleft()
        except IndexError:
            return None

    def run() -> None:
        try:
            with threads_set(1):
                for position, item in iter(take, None):
                    stop_if_abandoned()
                    results[position] = work(item)
        finally:
            waiting.clear()

    count = min(LONG_WORK.limit_threads(thread_limit()), len(items))
    run_in_threads([partial(contextvars.copy_context().run, run) for _ in range(count)])
    return [results[position] for position in range(len(items))]


def measure_ranks[R](measure: Callable[[int], R | None], ranks: Collection[int]) -> tuple[R, ...]:
    """Return `measure` of each rank in ascending order, or () if it is None for any.

    With many threads, one rank's searches run while another's results are counted.
    """
    threads = thread_limit()

    def measure_on_half(rank: int) -> R | None:
        with threads_set(threads // 2):
            return measure(rank)

    is_concurrent = threads >= CONCURRENT_RANKS_THREADS_MIN
    points = []
    for point in map_in_threads(measure_on_half, sorted(ranks)) if is_concurrent else map(measure, sorted(ranks)):
        if point is None:
            return ()
        points.append(point)
    return tuple(points)


def limit_numpy_threads() -> AbstractContextManager[object]:
    """Limit NumPy's BLAS to one thread for the whole process, as it is in a server.

    faiss's own BLAS is left alone: its limit is the calling thread's OpenMP limit, which is the build's thread count.
    """
    limit: AbstractContextManager[object] = ThreadpoolController().select(threading_layer="pthreads").limit(limits=1)
    return limit
