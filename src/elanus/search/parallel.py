"""Lets a read work on several segments at once, on the cores that no other read needs.

Each read has a lane of its own, in which it takes one segment after another. While cores are free it takes further
lanes beside it; they end at the next segment once as many reads are at work as there are cores. So a read alone has the
whole machine, and among many each has its core, as if there were no further lanes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import TypeVar

from elanus.base.runtime.futures import look_at

T = TypeVar("T")
R = TypeVar("R")


class Lanes:
    """See the module's head. `cores`: how many threads serve this process."""

    def __init__(self, cores: int) -> None:
        self._cores = cores
        self._busy = 0

    async def each(self, work: Sequence[T], do: Callable[[T], Awaitable[R]]) -> list[R]:
        """What `do` answers to each, in order. Further lanes begin when the first one waits for a thread, so that light
        work is done without them."""
        further = min(len(work) - 1, self._cores - self._busy - 1)
        if further <= 0:
            self._busy += 1
            try:
                return [await do(one) for one in work]
            finally:
                self._busy -= 1
        left, found = iter(enumerate(work)), dict[int, R]()
        lanes = asyncio.gather(*(self._further_lane(left, do, found) for _ in range(further)), return_exceptions=True)
        lanes.add_done_callback(look_at)
        try:
            await self._own_lane(left, do, found)
            for error in await lanes if len(found) < len(work) else ():
                if error is not None:
                    raise error
        finally:
            lanes.cancel()
        return [found[place] for place in range(len(work))]

    async def _own_lane(
        self, left: Iterator[tuple[int, T]], do: Callable[[T], Awaitable[R]], found: dict[int, R]
    ) -> None:
        self._busy += 1
        try:
            for place, one in left:
                found[place] = await do(one)
        finally:
            self._busy -= 1

    async def _further_lane(
        self, left: Iterator[tuple[int, T]], do: Callable[[T], Awaitable[R]], found: dict[int, R]
    ) -> None:
        while self._busy < self._cores and (step := next(left, None)) is not None:
            self._busy += 1
            try:
                found[step[0]] = await do(step[1])
            finally:
                self._busy -= 1
