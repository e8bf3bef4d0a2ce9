"""Proves, from a topic's messages alone, that the broker has lost some that it had acknowledged.

A term may end in a *hole*: a message is missing, so `fencing` ignores the later ones. That alone proves nothing, since
a send may fail while later ones succeed. But a writer has at most `SLOTS_IN_FLIGHT_MAX` entries in flight, and starts
another only after it has acknowledged the oldest. So if that many entries begin after the hole, the entry with the
hole was acknowledged.
"""

from __future__ import annotations

from elanus.wal.append.pipelined import SLOTS_IN_FLIGHT_MAX
from elanus.wal.mq.fencing import FencingState, Kind
from elanus.wal.mq.format import Message


class HoleFinder:
    """Follows the terms from `first_term` on. Of earlier ones, a truncated topic may hold only stray messages."""

    def __init__(self, first_term: int) -> None:
        self._first_term = first_term
        self._accepted_counts: dict[int, int] = {}
        """By term, the number of its first message that was not accepted."""
        self._entry_starts: dict[int, set[int]] = {}
        """By term, the highest message numbers at which an entry begins. A resent message counts once."""

    def take(self, message: Message, standing: FencingState) -> None:
        """Count the next message of the topic. `standing` is the rule's state after it."""
        self._accepted_counts[standing.term] = standing.next_number
        claim = message.claim
        if claim.kind == Kind.DATA and message.part == 0 and claim.term >= self._first_term:
            starts = self._entry_starts.setdefault(claim.term, set())
            starts.add(claim.number)
            if len(starts) > SLOTS_IN_FLIGHT_MAX:
                starts.remove(min(starts))

    def describe_loss(self) -> str:
        """Return where the first proven hole is; empty if there is none."""
        for term, starts in sorted(self._entry_starts.items()):
            missing = self._accepted_counts.get(term, 0)
            if len(starts) == SLOTS_IN_FLIGHT_MAX and min(starts) > missing:
                return f"lacks message {missing} of term {term}, so the rest of that term cannot be replayed"
        return ""
