"""A collection's history: how long it is retained, and the times as of which it can be restored or read.

Times are Unix milliseconds. The state as of a time has the writes of all earlier milliseconds.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec

from elanus.base.parse_int import parse_int64
from elanus.model.errors import BadParameterError
from elanus.model.timestamp import compose

HISTORY_PROPERTY: Final = "history.seconds"
HISTORY_S_MAX: Final = 10 * 366 * 86_400
TIME_PREFIX: Final = "@"
"""Starts a snapshot name that stands for a time."""
AS_OF_PARAMETER: Final = "as_of"
"""The parameter by which the first query of an iterator asks for an earlier time."""
RANGES_SHOWN_MAX: Final = 5
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)


class HistoryRange(msgspec.Struct, frozen=True, kw_only=True):
    """The times from `earliest_ms` to `latest_ms`, as of which a collection can be restored.

    `snapshot` is the automatic snapshot that holds them until `expires_ms`, and `description` says what ended them.
    Without one, the collection itself holds them, and `latest_ms` is the present.
    """

    collection: str
    earliest_ms: int
    latest_ms: int
    snapshot: str = ""
    description: str = ""
    expires_ms: int = 0
    is_dropped: bool = False

    def covers(self, time_ms: int) -> bool:
        # `parse_time` may round the present up.
        return self.earliest_ms <= time_ms <= self.latest_ms + (not self.snapshot)


class HistoryReply(msgspec.Struct, frozen=True, kw_only=True):
    """The restorable ranges, oldest first. `history_s` is the property in effect for the collection or database."""

    ranges: tuple[HistoryRange, ...]
    history_s: int


def history_ms(collection: Mapping[str, str], database: Mapping[str, str]) -> int:
    """Return how long a collection's history is retained, given its properties and its database's; 0 if it is off.

    An invalid value, which an earlier release may have stored, turns it off.
    """
    seconds = parse_int64(collection.get(HISTORY_PROPERTY, database.get(HISTORY_PROPERTY, "0"))) or 0
    return 1000 * seconds if 0 < seconds <= HISTORY_S_MAX else 0


def check_history(properties: Mapping[str, str]) -> None:
    """Raise BadParameterError if the property is invalid."""
    seconds = parse_int64(properties.get(HISTORY_PROPERTY, "0"))
    if seconds is None or not 0 <= seconds <= HISTORY_S_MAX:
        raise BadParameterError(
            f"invalid {HISTORY_PROPERTY} value: {properties[HISTORY_PROPERTY]}, expected: 0 to {HISTORY_S_MAX}"
        )


def parse_time(text: str) -> int:
    """Parse an ISO 8601 time with a UTC offset, to the nearest millisecond. Raises BadParameterError."""
    try:
        return round((datetime.fromisoformat(text) - _EPOCH) / _MILLISECOND)
    except (ValueError, TypeError):  # TypeError: it has no offset.
        raise BadParameterError(f"{text!r} is not a time with a UTC offset, such as 2026-01-31T10:00:00Z") from None


def format_time(time_ms: int) -> str:
    """Format a time in UTC, such as 2026-01-31T10:00:00.000Z."""
    return (_EPOCH + time_ms * _MILLISECOND).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def timestamp_as_of(time_ms: int) -> int:
    """Return the read timestamp that sees the state as of a time."""
    return compose(time_ms) - 1


def unavailable_time(collection: str, time: str, ranges: Sequence[HistoryRange]) -> BadParameterError:
    """Return the error for a time that none of the ranges covers."""
    shown = [f"{format_time(one.earliest_ms)} to {format_time(one.latest_ms)}" for one in ranges[-RANGES_SHOWN_MAX:]]
    available = f"the available range is {', and '.join(shown)}" if shown else "it has no history"
    return BadParameterError(
        f"the state of {collection} as of {time} is not available: {available} (see the property {HISTORY_PROPERTY})"
    )
