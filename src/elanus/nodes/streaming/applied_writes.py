"""The write ids that a channel has applied, so that a resent write is acknowledged instead of applied again.

Invariant: the id of every applied record is either remembered, or below a bound under which unknown ids are rejected.
The bounds only rise. Clocks decide when an id is forgotten, and so whether a resend succeeds, but never whether a write
is applied twice.

A proxy reports with each write which of its earlier ones are settled, so only about as many ids are remembered as
writes are in flight. Followers and later owners learn them from the WAL, and those of its truncated part from the
channel's `ReplayFrom` record.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from elanus.base.runtime.interfaces import Clock
from elanus.model.channel import Position
from elanus.model.errors import WriteIdExpiredError
from elanus.model.write_ids import AppliedWrite, SavedSession, SavedWriteIds, WriteId

SESSION_IDLE_S_MAX: Final = 300
SESSIONS_MAX: Final = 1024
SESSION_WRITES_MAX: Final = 4096
SAVED_WRITES_MAX: Final = 4096
"""Bounds the record in the meta store. The sessions share it equally."""


@dataclass(slots=True)
class _Session:
    settled_below: int = 0
    writes: dict[int, AppliedWrite] = field(default_factory=dict)
    """By number, in WAL order."""

    @property
    def end(self) -> int:
        """A number above all that the session has used here."""
        return max(self.settled_below, max(self.writes, default=0) + 1)


class AppliedWrites:
    """The remembered write ids of one channel."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._sessions: dict[str, _Session] = {}
        self._expired_below = 0

    def find(self, write_id: WriteId) -> AppliedWrite | None:
        """Return the write's record, or None if it has none. Raises WriteIdExpiredError if that is not known."""
        session = self._sessions.get(write_id.session) or _Session()
        found = session.writes.get(write_id.number)
        if found is None and write_id.number < max(session.settled_below, self._expired_below):
            raise WriteIdExpiredError("the write is too old to tell whether it was applied")
        return found

    def add(self, write_id: WriteId, timestamp: int, position: Position) -> None:
        """Remember an applied record."""
        session = self._sessions.get(write_id.session)
        if session is None:
            self._expire(SESSIONS_MAX - 1)
            session = self._sessions[write_id.session] = _Session()
        writes = session.writes
        writes[write_id.number] = AppliedWrite(write_id.number, timestamp, position)
        session.settled_below = max(session.settled_below, write_id.settled_below)
        while writes and ((oldest := next(iter(writes))) < session.settled_below or len(writes) > SESSION_WRITES_MAX):
            del writes[oldest]
            session.settled_below = max(session.settled_below, oldest + 1)

    def save(self, through: Position) -> SavedWriteIds | None:
        """Return what a replay above `through` would not find, or None if no write ever had an id."""
        self._expire(SESSIONS_MAX)
        if not self._sessions and not self._expired_below:
            return None
        sessions, count_max = {}, SAVED_WRITES_MAX // max(1, len(self._sessions))
        for name, session in self._sessions.items():
            writes = sorted(one for one in session.writes.values() if one.position <= through)
            settled_below = max([session.settled_below, *(one.number + 1 for one in writes[:-count_max])])
            sessions[name] = SavedSession(settled_below, tuple(writes[-count_max:]))
        return SavedWriteIds(self._expired_below, sessions)

    def restore(self, saved: SavedWriteIds | None) -> None:
        """Start from what `save` returned, before the replay."""
        if saved is not None:
            self._expired_below = saved.expired_below
            self._sessions = {
                name: _Session(session.settled_below, {one.number: one for one in session.writes})
                for name, session in saved.sessions.items()
            }

    def _expire(self, count_max: int) -> None:
        """Forget the idle sessions, and the oldest others beyond `count_max`."""
        idle_below = (self._clock.now_ms() - 1000 * SESSION_IDLE_S_MAX) * 1000
        for end, name in sorted((session.end, name) for name, session in self._sessions.items()):
            if end >= idle_below and len(self._sessions) <= count_max:
                return
            del self._sessions[name]
            self._expired_below = max(self._expired_below, end)
