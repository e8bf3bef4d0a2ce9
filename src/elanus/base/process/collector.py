"""Decides when Python's garbage collector runs in a server, so that its pauses seldom delay a call.

A full collection reads every cached mask and plan and every growing record, which takes tens of milliseconds and cannot
be divided. It seldom finds anything: reference counting frees what a request or a segment leaves. So it waits until the
server is idle or short of memory. The young generations are collected often instead. Python would do that by the net
number of new objects, which stands still while a full cache replaces all its entries.
"""

from __future__ import annotations

import gc
import math
import sys
from typing import Final

YOUNG_INTERVAL_S: Final = 1.0
IDLE_S: Final = 5.0
"""A server that has answered no call for this long is idle."""
FULL_INTERVAL_S_MIN: Final = 30.0
FULL_INTERVAL_S_MAX: Final = 1800.0
"""A server that is never idle pauses this often."""
IMPORTED_MODULES_MIN: Final = 32
"""So many new modules are a library, whose objects a full collection is to freeze (`app.server.serve`)."""
_NEVER: Final = 1 << 30


class Collector:
    """Runs the collections of a process that has called `take_over`. Call it on the event loop."""

    def __init__(self) -> None:
        self._is_in_charge = False
        self._young_s = self._called_s = -math.inf
        self._full_s = math.inf
        """When the last full collection ran, or else the first tick."""
        self._call_count = self._module_count = 0

    def take_over(self) -> None:
        """Stop Python from starting full collections. `tick` must be called a few times a second from now on."""
        young, middle, _ = gc.get_threshold()
        gc.set_threshold(young, middle, _NEVER)
        self._is_in_charge, self._module_count = True, len(sys.modules)

    def tick(self, now_s: float, call_count: int, *, is_short_of_memory: bool) -> None:
        """Collect what is due. `call_count` is the number of calls that the process has answered."""
        if not self._is_in_charge:
            return
        self._full_s = min(self._full_s, now_s)
        if call_count != self._call_count:
            self._call_count, self._called_s = call_count, now_s
        if self._is_full_due(now_s, is_short_of_memory=is_short_of_memory):
            self._full_s, self._module_count = now_s, len(sys.modules)
            gc.collect()
        elif now_s - self._young_s >= YOUNG_INTERVAL_S:
            self._young_s = now_s
            gc.collect(1)

    def _is_full_due(self, now_s: float, *, is_short_of_memory: bool) -> bool:
        waited_s = now_s - self._full_s
        if waited_s >= FULL_INTERVAL_S_MAX or len(sys.modules) >= self._module_count + IMPORTED_MODULES_MIN:
            return True
        has_become_idle = self._called_s > self._full_s and now_s - self._called_s >= IDLE_S
        return waited_s >= FULL_INTERVAL_S_MIN and (has_become_idle or is_short_of_memory)


COLLECTOR: Final = Collector()
"""The process-wide instance."""
