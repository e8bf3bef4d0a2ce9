"""The trace of a run: one line per event, in virtual time. The same seed produces the same bytes.

Events are stored raw and formatted on demand, because a run has many thousands and most are never read.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

FAULT_MARK: Final = "!!"


class TraceEvent(NamedTuple):
    """One event: at `at_s`, `who` did `what`. `is_fault` marks an injected fault."""

    at_s: float
    who: str
    what: str
    detail: object
    is_fault: bool = False

    def line(self) -> str:
        """Format the event as a line of the timeline."""
        mark = FAULT_MARK if self.is_fault else "  "
        return f"{self.at_s:11.6f} {mark} {self.who:<14} {self.what:<12} {self.detail}"


class Trace:
    """The events of one run, and how often each fault hit each role."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.events: list[TraceEvent] = []
        self.struck: Counter[tuple[str, str]] = Counter()
        """The number of hits by (fault, role)."""

    def note(self, who: str, what: str, detail: object = "") -> None:
        """Record an event. `detail` must not be mutated later."""
        self.events.append(TraceEvent(self._now_s(), who, what, detail))

    def strike(self, fault: str, role: str, who: str, detail: object = "") -> None:
        """Record that a fault took effect on a process of `role`."""
        self.struck[fault, role] += 1
        self.events.append(TraceEvent(self._now_s(), who, fault, detail, True))

    def lines(self, *, messages: bool = True) -> Iterable[str]:
        """Return the timeline, optionally without network messages."""
        return (event.line() for event in self.events if messages or event.what not in ("send", "receive"))

    def digest(self) -> str:
        """Return a hash of all lines."""
        state = hashlib.blake2b(digest_size=16)
        for line in self.lines():
            state.update(line.encode() + b"\n")
        return state.hexdigest()
