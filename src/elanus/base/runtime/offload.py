"""The one door for work that could hold the event loop: in place where it is light, on a thread where it is heavy.

While a step runs on the loop nobody else is served. So whoever has work that grows with a request (bytes to decode,
terms to parse, rows to merge) estimates it from sizes that are known beforehand and hands it in here. Light work runs
in place: a hop to a thread costs 50 to 100 µs, more than most requests take. Estimates need to be right within a factor
of a few; the rates stand here or beside the work they are of.

A thread alone is not enough. Pure Python there takes turns with the loop (`SWITCH_S`), and one call into C that keeps
the interpreter's lock (protobuf, JSON, a regular expression, `np.array` of a list) stops the loop as if it ran there.
So such calls are made on pieces (`base.pieces`), and arrays are preferred, whose work leaves the lock.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

from elanus.base.runtime.interfaces import Compute

T = TypeVar("T")

INLINE_US_MAX: Final = 2000.0
"""Work estimated below this stays on the event loop."""
SWITCH_S: Final = 0.0005
"""How long a thread keeps the interpreter's lock while another waits for it. A call takes the lock about ten times. At
Python's own 5 ms it waited 8 to 10 ms each time beside a thread of pure Python, at 0.5 ms less than 1 ms; that thread
got about a tenth less done."""
HIT_US: Final = 0.3
"""Sorting, merging or grouping one hit, or finding one key."""
BYTE_US: Final = 0.001
"""Checking, copying or encoding one byte of columns."""


class LoopTime:
    """How long one request may still hold the event loop, all its steps together: many light ones are as much as a
    heavy one."""

    def __init__(self) -> None:
        self._left_us = INLINE_US_MAX

    def covers(self, cost_us: float) -> bool:
        """Whether a step of that cost may run in place; it counts if so."""
        if cost_us > self._left_us:
            return False
        self._left_us -= cost_us
        return True


async def run_weighed(compute: Compute, cost_us: float, function: Callable[..., T], *arguments: Any) -> T:
    """`function(*arguments)`, on a serving thread if `cost_us` is more than the loop is held for. What it touches must
    not be changed meanwhile."""
    if cost_us <= INLINE_US_MAX:
        return function(*arguments)
    return await compute.run(function, *arguments)
