"""Repeats a call that fails for a passing reason."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Clock


async def retry[T, E: Exception](
    clock: Clock,
    attempt: Callable[[], Awaitable[T]],
    pauses: Backoff,
    *,
    on: type[E],
    only_if: Callable[[E], bool] | None = None,
    deadline_s: float = math.inf,
    report: Callable[[E], object] | None = None,
) -> T:
    """Await `attempt` until it returns, pausing after each error of the class `on` that `only_if` accepts.

    Raises any other error at once, and the first error at or after `deadline_s`, a time of `clock.monotonic_s`.
    `report` gets each error that is followed by another attempt. An attempt must be safe to repeat.
    """
    while True:
        try:
            return await attempt()
        except on as error:
            is_retryable = only_if is None or only_if(error)
            if not is_retryable or clock.monotonic_s() >= deadline_s:
                raise
            if report is not None:
                report(error)
        await clock.sleep(pauses.next_s())
