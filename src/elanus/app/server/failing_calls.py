"""Notices when clients' calls keep failing through no fault of their own, for the status report."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from elanus.base.runtime.interfaces import Clock
from elanus.base.telemetry.call_codes import ABANDONED_CODE, EXPIRED_CODE
from elanus.model.history import format_time
from elanus.model.status import CRITICAL, StatusWarning

SERVER_FAULTS: Final = {
    2: "unavailable",
    5: "internal error or unknown outcome",
    503: "channel not available",
    600: "segment not found",
    904: "fenced",
    1000: "object not found",
    1001: "storage error",
    ABANDONED_CODE: "abandoned",
    EXPIRED_CODE: "expired",
}
"""The codes that do not blame the request or a quota. The alert ElanusInternalErrors has the same."""
WAITED_S_MIN: Final = 1.0
"""A client that gives up sooner has not given the server a chance."""
GAP_S_MAX: Final = 30.0
"""A streak of failures ends once no call has failed for this long."""
STREAK_S_MIN: Final = 5.0
STREAK_COUNT_MIN: Final = 3
STREAK_SHARE_MIN: Final = 0.01
"""Of the calls since the streak began."""


@dataclass(slots=True)
class _Streak:
    """Failures without a long gap. `earlier_call_count` calls had ended before the first of them."""

    since_ms: int
    began_s: float
    ended_s: float
    earlier_call_count: int
    counts: Counter[tuple[str, int]] = field(default_factory=Counter)
    """By method and code."""


class FailingCalls:
    """The current streak of failures of one process."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._streak: _Streak | None = None

    def record(self, method: str, code: int, seconds: float, call_count: int) -> None:
        """Record a client's failed call, which is the process's call number `call_count`."""
        if code not in SERVER_FAULTS or (code in (ABANDONED_CODE, EXPIRED_CODE) and seconds < WAITED_S_MIN):
            return
        now_s = self._clock.monotonic_s()
        began_s = now_s - seconds
        streak = self._streak
        if streak is None or began_s - streak.ended_s > GAP_S_MAX or _has_faded(streak, call_count):
            since_ms = self._clock.now_ms() - round(1000 * seconds)
            streak = self._streak = _Streak(since_ms, began_s, now_s, call_count - 1)
        streak.ended_s = now_s
        streak.counts[method, code] += 1

    def warnings(self, call_count: int) -> tuple[StatusWarning, ...]:
        """Return a warning if calls keep failing. `call_count` calls have ended so far."""
        streak = self._streak
        if streak is None or self._clock.monotonic_s() - streak.ended_s > GAP_S_MAX or _has_faded(streak, call_count):
            return ()
        failure_count = streak.counts.total()
        if failure_count < STREAK_COUNT_MIN or streak.ended_s - streak.began_s < STREAK_S_MIN:
            return ()
        (method, code), _ = streak.counts.most_common(1)[0]
        message = (
            f"{failure_count:,} calls have failed since {format_time(streak.since_ms)}, "
            f"mostly {method} with code {code} ({SERVER_FAULTS[code]})"
        )
        advice = "If no other warning names a cause, check the load, the log and the clients' timeouts."
        return (StatusWarning(severity=CRITICAL, kind="calls_failing", message=message, advice=advice),)


def _has_faded(streak: _Streak, call_count: int) -> bool:
    """Return whether the failures are too small a share of the calls. The first few of a streak always count."""
    failure_count = streak.counts.total()
    if failure_count < STREAK_COUNT_MIN:
        return False
    return failure_count < STREAK_SHARE_MIN * (call_count - streak.earlier_call_count)
