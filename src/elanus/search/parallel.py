"""Intra-query parallelism: a read processes several segments concurrently on cores that no other read needs.

Each read has one lane, in which it processes segments sequentially. While cores are idle it opens extra lanes. These
stop before their next segment once all cores are busy. So a lone read uses the whole machine, and under load each read
gets one core, as if there were no extra lanes.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence

from elanus.base.runtime.tasks import mark_retrieved, raise_first


class Lanes:
    """Lets a read process several items concurrently, but only while some of the `cores` shared threads are idle."""

    def __init__(self, cores: int) -> None:
        self._cores = cores
        self._busy = 0

    async def each[T, R](
        self, work: Sequence[T], do: Callable[[T], Awaitable[R]], lanes_max: int = sys.maxsize
    ) -> list[R]:
        """Return the result of `do` for each item, in order, processing up to `lanes_max` items at once on idle cores.

        Concurrency starts only when the first call waits for a thread, so cheap work runs sequentially.
        """
        extra_lane_count = min(len(work), self._cores - self._busy, lanes_max) - 1
        if extra_lane_count <= 0:
            self._busy += 1
            try:
                return [await do(item) for item in work]
            finally:
                self._busy -= 1
        remaining = iter(enumerate(work))
        results = dict[int, R]()
        lanes = asyncio.gather(
            *(self._further_lane(remaining, do, results) for _ in range(extra_lane_count)), return_exceptions=True
        )
        lanes.add_done_callback(mark_retrieved)
        try:
            await self._own_lane(remaining, do, results)
            if len(results) < len(work):
                raise_first(await lanes)
        finally:
            lanes.cancel()
            del lanes  # Its cancellation's traceback has this frame.
        return [results[position] for position in range(len(work))]

    async def _own_lane[R, T](
        self, left: Iterator[tuple[int, T]], do: Callable[[T], Awaitable[R]], found: dict[int, R]
    ) -> None:
        self._busy += 1
        try:
            for position, item in left:
                found[position] = await do(item)
        finally:
            self._busy -= 1

    async def _further_lane[R, T](
        self, left: Iterator[tuple[int, T]], do: Callable[[T], Awaitable[R]], found: dict[int, R]
    ) -> None:
        while self._busy < self._cores and (step := next(left, None)) is not None:
            self._busy += 1
            try:
                found[step[0]] = await do(step[1])
            finally:
                self._busy -= 1
