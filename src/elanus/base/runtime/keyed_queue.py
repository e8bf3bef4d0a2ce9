"""A queue of keys, such as collection ids, that need work: mark one, work on it, and look again later.

A key is in the queue at most once, however often it is added. It is never handed out twice at a time: one that is added
while it is worked on gets another turn afterwards. The queue also owns a state for each key, so that `forget` removes
all that is known about it.

A key has at most one timer, and its next turn cancels that, whatever has caused the turn. So each turn must set the
timer that it still needs, and retries never multiply.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any

from elanus.base.runtime.interfaces import Tasks


class KeyedQueue[S]:
    """The keys that are due, in their order, and those that will be. Times are those of `now_s`."""

    def __init__(self, now_s: Callable[[], float], new_state: Callable[[], S]) -> None:
        self._now_s = now_s
        self._new_state = new_state
        self._states: dict[int, S] = {}
        self._ready: OrderedDict[int, None] = OrderedDict()
        self._taken: set[int] = set()
        self._due_s: dict[int, float] = {}
        self._timers: list[tuple[float, int]] = []
        """A heap of (time, key). An entry counts only if `_due_s` agrees."""
        self._woken = asyncio.Event()

    # --- state ------------------------------------------------------------------------------------------------------
    @property
    def states(self) -> Mapping[int, S]:
        """The state of each key that has one."""
        return self._states

    def state(self, key: int) -> S:
        """Return the key's state, which is created if it has none."""
        if key not in self._states:
            self._states[key] = self._new_state()
        return self._states[key]

    def forget(self, key: int) -> None:
        """Remove the key with its state and its timer."""
        self._states.pop(key, None)
        self._ready.pop(key, None)
        self._due_s.pop(key, None)

    # --- adding -----------------------------------------------------------------------------------------------------
    def add(self, key: int, *, is_first: bool = False) -> None:
        """Queue the key now. One that is queued already keeps its place, unless it `is_first`."""
        self._due_s.pop(key, None)
        self._ready[key] = None
        if is_first:
            self._ready.move_to_end(key, last=False)
        self.wake()

    def add_at(self, key: int, due_s: float) -> None:
        """Queue the key at this time, unless its turn comes sooner. An infinite time does nothing."""
        if key in self._ready or due_s >= self._due_s.get(key, math.inf):
            return
        self._due_s[key] = due_s
        heapq.heappush(self._timers, (due_s, key))
        if len(self._timers) > 2 * len(self._due_s):
            self._timers = sorted((time_s, waiting) for waiting, time_s in self._due_s.items())
        self.wake()

    def is_queued(self, key: int) -> bool:
        """Return whether the key waits for its turn, and not for a timer."""
        return key in self._ready

    def is_pending(self, key: int) -> bool:
        """Return whether the key is queued or being worked on."""
        return key in self._ready or key in self._taken

    @property
    def is_busy(self) -> bool:
        """Whether any key is queued or being worked on."""
        return bool(self._ready or self._taken)

    # --- working ----------------------------------------------------------------------------------------------------
    def take(self, count_max: float = math.inf) -> list[int]:
        """Hand out the first keys that are due. The caller must `release` each."""
        self._add_due()
        keys: list[int] = []
        for key in self._ready:
            if len(keys) >= count_max:
                break
            if key not in self._taken:
                keys.append(key)
        for key in keys:
            del self._ready[key]
        self._taken.update(keys)
        return keys

    def release(self, key: int) -> None:
        """End the turn of a key that was taken."""
        self._taken.discard(key)
        self.wake()

    def wake(self) -> None:
        """Have `run` look for work, for example because its `has_room` has changed."""
        self._woken.set()

    async def run(
        self,
        tasks: Tasks,
        name: str,
        step: Callable[[int], Coroutine[Any, Any, None]],
        at_once: int,
        has_room: Callable[[], bool] = lambda: True,
    ) -> None:
        """Give each key that is due a turn of `step` in its own task, until cancelled. `step` handles its errors."""

        async def take_turn(key: int) -> None:
            try:
                await step(key)
            finally:
                self.release(key)

        while True:
            self._woken.clear()
            for key in self.take(at_once - len(self._taken) if has_room() else 0):
                tasks.spawn(take_turn(key), name=name)
            if not self._timers:
                await self._woken.wait()
                continue
            due_s, key = self._timers[0]
            with suppress(TimeoutError):
                await tasks.timeout(max(0.0, due_s - self._now_s()), self._woken.wait())
                continue
            if self._due_s.get(key) == due_s:  # Rounding may have left the clock a little short of that time.
                self.add(key)

    def _add_due(self) -> None:
        now_s, timers = self._now_s(), self._timers
        while timers:
            due_s, key = timers[0]
            is_current = self._due_s.get(key) == due_s
            if is_current and due_s > now_s:
                return
            heapq.heappop(timers)
            if is_current:
                del self._due_s[key]
                self._ready[key] = None
