"""Holds back a "not yet" for a moment, since clients sleep for half a second or more before they poll again.

A held call only sleeps, so it delays no other call in the queue, and its further polls need no new turn.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from elanus.base.runtime.interfaces import Clock

HOLD_S_MAX: Final = 0.5
"""As long as pymilvus sleeps, so that the holds cover every time at which it would have polled without them."""
DEADLINE_SHARE_MAX: Final = 0.5
"""The part of its remaining time for which a call may be held."""
PAUSE_S_MIN: Final = 0.002
PAUSE_SHARE: Final = 0.25
"""Of the time held so far. It bounds both the added delay and the number of polls, to about 20."""


async def hold_reply[Reply](
    clock: Clock, handle: Callable[[], Awaitable[Reply]], is_settled: Callable[[], Awaitable[bool]], deadline_s: float
) -> Reply:
    """Return the reply of `handle` after a hold, or at once if it is too slow to repeat, as with many collections."""
    began_s = clock.monotonic_s()
    reply = await handle()
    now_s = clock.monotonic_s()
    poll_s = now_s - began_s
    # A hold costs at least two more polls.
    if poll_s > HOLD_S_MAX or 2 * poll_s > DEADLINE_SHARE_MAX * (deadline_s - now_s):
        return reply
    await poll_briefly(clock, is_settled, deadline_s)
    return await handle()


async def poll_briefly(clock: Clock, poll: Callable[[], Awaitable[bool]], deadline_s: float) -> None:
    """Wait until `poll` returns True, or the hold is over. `deadline_s` is on the monotonic clock."""
    began_s = clock.monotonic_s()
    end_s = began_s + min(HOLD_S_MAX, DEADLINE_SHARE_MAX * (deadline_s - began_s))
    while True:
        polled_s = clock.monotonic_s()
        is_done = await poll()
        now_s = clock.monotonic_s()
        poll_s = now_s - polled_s
        spare_s = end_s - now_s - poll_s  # The next poll may take as long as this one.
        if is_done or spare_s < PAUSE_S_MIN:
            return
        await clock.sleep(min(spare_s, max(PAUSE_S_MIN, poll_s, PAUSE_SHARE * (now_s - began_s))))
