"""Runs cheap work inline on the event loop and offloads expensive work to a thread.

While a step runs on the loop, no other request is served. So code whose work grows with the request (bytes to decode,
terms to parse, rows to merge) estimates the cost from sizes known in advance and submits the work here. Cheap work runs
inline because a thread hop costs 50 to 100 µs, more than most requests take. Estimates only need to be right within a
small factor. The unit costs are defined here or next to the work they describe.

A thread alone is not enough. Pure Python on a thread shares the GIL with the loop (`SWITCH_S`), and a single C call
that holds the GIL (protobuf, JSON, a regular expression, `np.array` of a list) blocks the loop as if it ran there. So
such calls are made in chunks (`base.chunked_numpy`), and array operations, which release the GIL, are preferred.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec

from elanus.base.runtime.interfaces import Compute

INLINE_US_MAX: Final = 2000.0
"""Work estimated below this stays on the event loop."""
HAND_OFFS_MAX: Final = 1024
SWITCH_S: Final = 0.0005
"""The GIL switch interval in seconds. A request acquires the GIL about ten times.

Next to a pure-Python thread, each acquisition waited 8 to 10 ms at Python's default of 5 ms, and under 1 ms at 0.5 ms.
That thread lost about 10% of its throughput.
"""
HIT_US: Final = 0.3
"""Microseconds to sort, merge or group one hit, or to look up one key."""
BYTE_US: Final = 0.001
"""Microseconds to validate, copy or encode one byte of column data."""


class LoopBudget(msgspec.Struct):
    """A request's budget of event loop time, shared by all its steps: many cheap steps equal an expensive one."""

    left_us: float = INLINE_US_MAX

    def covers(self, cost_us: float) -> bool:
        """Return whether a step of this cost may run inline, and if so charge it to the budget."""
        if cost_us > self.left_us:
            return False
        self.left_us -= cost_us
        return True


def count_hand_offs(cost_us: float) -> int:
    """Return among how many threads work of this cost is worth dividing."""
    return max(1, round(min(cost_us / INLINE_US_MAX, HAND_OFFS_MAX)))


async def run_or_offload[T](compute: Compute, cost_us: float, function: Callable[..., T], *arguments: Any) -> T:
    """Call `function(*arguments)`, on a serving thread if `cost_us` exceeds `INLINE_US_MAX`.

    The data it uses must not be modified concurrently.
    """
    if cost_us <= INLINE_US_MAX:
        return function(*arguments)
    return await compute.run(function, *arguments)
