"""Growing delays between retries, polls and restarts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from elanus.base.runtime.interfaces import Random  # It loads asyncio, which `import elanus` must not.

RESTART_S_MIN: Final = 0.2
RESTART_S_MAX: Final = 5.0
STEADY_S: Final = 10.0


class Backoff:
    """A sequence of retry delays that double from `first_s` up to `most_s` seconds.

    With `random` they have jitter, so that callers that fail together do not retry together. Polls need none."""

    def __init__(self, random: Random | None, first_s: float, most_s: float) -> None:
        self._random = random
        self._first_s = first_s
        self._most_s = most_s
        self._next_s = first_s

    @classmethod
    def fixed(cls, delay_s: float) -> Backoff:
        """Return delays that neither grow nor have jitter."""
        return cls(None, delay_s, delay_s)

    def next_s(self) -> float:
        """Return the next delay in seconds. Jitter shortens it by up to half."""
        due_s, self._next_s = self._next_s, min(2 * self._next_s, self._most_s)
        return due_s if self._random is None else due_s * (0.5 + 0.5 * self._random.uniform())

    def reset(self) -> None:
        """Restart from the shortest delay, after a success."""
        self._next_s = self._first_s


def restart_delay_s(previous_s: float, uptime_s: float) -> float:
    """Return the delay before a supervised process is restarted. `previous_s` is its last one, or 0.

    It doubles while the process keeps exiting within `STEADY_S`."""
    return RESTART_S_MIN if uptime_s > STEADY_S else min(max(2 * previous_s, RESTART_S_MIN), RESTART_S_MAX)
