"""Proves, from a topic's messages alone, that the broker has lost some that it had acknowledged.

A term may end in a *hole*: a message is missing, so `fencing` ignores the later ones. That alone proves nothing, since
a send may fail while later ones succeed. But a writer has at most `SLOTS_IN_FLIGHT_MAX` entries in flight, and starts
another only after it has acknowledged the oldest. So if that many entries begin after the hole, the entry with the
hole was acknowledged.

A term may also begin with a hole: in a truncated topic, `fencing` accepts a term's data without its OPEN. After the
start of replay, only a loss explains that, but the lost messages need not have held a record.
"""

from __future__ import annotations

from elanus.model.channel import Position
from elanus.wal.append.pipelined import SLOTS_IN_FLIGHT_MAX
from elanus.wal.mq.fencing import FencingState, Kind
from elanus.wal.mq.format import Message
from elanus.wal.mq.reader import batch_start


class HoleFinder:
    """Follows the terms that a replay needs. Of earlier ones, a truncated topic may hold only stray messages."""

    def __init__(self, replay_from: Position) -> None:
        self._start = batch_start(replay_from)
        self.unopened_terms: set[int] = set()
        """The terms that begin with a hole."""
        self._accepted_counts: dict[int, int] = {}
        """By term, the number of its first message that was not accepted."""
        self._entry_starts: dict[int, set[int]] = {}
        """By term, the highest message numbers at which an entry begins. A resent message counts once."""

    def take(self, message: Message, standing: FencingState) -> None:
        """Count the next message of the topic. `standing` is the rule's state after it."""
        claim = message.claim
        begins_term = standing.term not in self._accepted_counts and standing.next_number > 0
        if begins_term and Position(claim.term, message.first_sequence) > self._start:
            self.unopened_terms.add(claim.term)
        self._accepted_counts[standing.term] = standing.next_number
        if claim.kind == Kind.DATA and message.part == 0 and claim.term >= self._start.term:
            starts = self._entry_starts.setdefault(claim.term, set())
            starts.add(claim.number)
            if len(starts) > SLOTS_IN_FLIGHT_MAX:
                starts.remove(min(starts))

    def describe_loss(self) -> str:
        """Return where the first proven hole is; empty if there is none."""
        for term, starts in sorted(self._entry_starts.items()):
            missing = 0 if term in self.unopened_terms else self._accepted_counts.get(term, 0)
            if len(starts) == SLOTS_IN_FLIGHT_MAX and min(starts) > missing:
                return f"lacks message {missing} of term {term}"
        return ""
