"""A collection's history: how long it is retained, and the times as of which it can be restored or read.

Times are Unix milliseconds. The state as of a time has the writes of all earlier milliseconds.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec

from elanus.base.parse_int import parse_int64
from elanus.model.durations import parse_duration_ms
from elanus.model.errors import BadParameterError, ReadTimeoutError
from elanus.model.timestamp import compose

HISTORY_PROPERTY: Final = "history.seconds"
HISTORY_S_MAX: Final = 10 * 366 * 86_400
SNAPSHOT_NAME_LENGTH_MAX: Final = 255
TIME_PREFIX: Final = "@"
"""Starts a snapshot name that stands for a time."""
LEASE_PARAMETER: Final = "lease_ms"
"""Of a query iterator: its lease lasts at least this long after the page, and a first page fails without one."""
LEASE_MS_MAX: Final = 24 * 3600 * 1000
HOLD_PARAMETER: Final = "lease_hold"
"""Of a query iterator: the id of its own hold on the timestamp, which its first page starts. See `derive_hold_id`."""
RELEASE_PARAMETER: Final = "lease_release"
"""Of a query: it reads nothing, and gives back the hold that has this secret."""
HOLD_ID_LENGTH: Final = 32
ANY_HOLD: Final = "*"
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


class ClockGap(msgspec.Struct, frozen=True):
    """A period whose writes got timestamps up to its end, instead of the time of day."""

    start_ms: int
    end_ms: int


class ReaderLease(msgspec.Struct, frozen=True):
    """Keeps a collection readable at the timestamps from `first` to `last`, until `expires_ms`.

    `hold_id` names the reader that can give it back. The iterators that name none share one with an empty id. One that
    was joined from several, with `ANY_HOLD`, serves every reader, and none can give it back.
    """

    first: int
    last: int
    expires_ms: int
    hold_id: str = ""

    def serves(self, timestamp: int, hold_id: str) -> bool:
        """Return whether this is the lease that such a reader renews."""
        return self.covers(timestamp) and self.hold_id in (hold_id, ANY_HOLD)

    def covers(self, timestamp: int) -> bool:
        return self.first <= timestamp <= self.last


class LeaseRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Extends the lease on a timestamp to `period_ms` from now. If it has none, one starts only with `may_start`."""

    collection_id: int
    timestamp: int
    period_ms: int
    may_start: bool
    hold_id: str = ""


class LeaseReply(msgspec.Struct, frozen=True):
    """With a `lease`, every change of definition after the one at `reads_changed_at` is dated above the timestamp."""

    lease: ReaderLease | None
    reads_changed_at: int


class HistoryReply(msgspec.Struct, frozen=True, kw_only=True):
    """The restorable ranges, oldest first. `history_s` is the property in effect for the collection or database."""

    ranges: tuple[HistoryRange, ...]
    history_s: int
    clock_gaps: tuple[ClockGap, ...] = ()


def derive_hold_id(secret: str) -> str:
    """Return the id by which a hold is renewed. Only the reader that knows the secret can give it back."""
    return hashlib.sha256(secret.encode()).hexdigest()[:HOLD_ID_LENGTH]


def check_history(properties: Mapping[str, str]) -> None:
    """Raise BadParameterError if the property is invalid."""
    seconds = parse_int64(properties.get(HISTORY_PROPERTY, "0"))
    if seconds is None or not 0 <= seconds <= HISTORY_S_MAX:
        raise BadParameterError(
            f"invalid {HISTORY_PROPERTY} value: {properties[HISTORY_PROPERTY]}, expected: 0 to {HISTORY_S_MAX}"
        )


def check_clock(gaps: Sequence[ClockGap], time_ms: int) -> None:
    """Raise BadParameterError if the state as of this time would lack writes that were acknowledged before it."""
    for gap in gaps:
        if gap.start_ms < time_ms <= gap.end_ms:
            raise BadParameterError(
                f"the state as of {format_time(time_ms)} is not available, because timestamps were ahead of the clock "
                f"(it was set back, or the server restarted): choose a time up to {format_time(gap.start_ms)}, or "
                f"after {format_time(gap.end_ms)}"
            )


def format_as_of(time: datetime | str | float) -> str:
    """Return a user's time, or duration, as `parse_time` takes it. A time without an offset is local.

    A number is Unix seconds. Raises BadParameterError.
    """
    try:
        if isinstance(time, str):
            if parse_duration_ms(time) is not None:
                return time
            time = datetime.fromisoformat(time.removeprefix(TIME_PREFIX))
        instant = time if isinstance(time, datetime) else datetime.fromtimestamp(time, UTC)
        return instant.astimezone(UTC).isoformat()
    except ValueError, TypeError, OverflowError, OSError:
        raise BadParameterError(
            f"as_of is {time!r}, which is not a time such as 2026-01-31T10:00:00Z, or a duration such as 10m"
        ) from None


def parse_time(text: str, now_ms: int | None = None) -> int:
    """Parse an ISO 8601 time with a UTC offset, to the nearest millisecond, or a duration before `now_ms`.

    Raises BadParameterError.
    """
    if now_ms is not None and (ago_ms := parse_duration_ms(text)) is not None:
        return max(0, now_ms - ago_ms)
    try:
        return round((datetime.fromisoformat(text) - _EPOCH) / _MILLISECOND)
    except ValueError, TypeError:  # TypeError: it has no offset.
        raise BadParameterError(f"{text!r} is not a time with a UTC offset, such as 2026-01-31T10:00:00Z") from None


def format_time(time_ms: int) -> str:
    """Format a time in UTC, such as 2026-01-31T10:00:00.000Z."""
    return (_EPOCH + time_ms * _MILLISECOND).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def exact_snapshot_name(name: str, created_ms: int) -> str:
    """Return the name that tells a snapshot from those of other collections that have or had its collection's name."""
    suffix = f"@{format_time(created_ms)}"
    return name[: SNAPSHOT_NAME_LENGTH_MAX - len(suffix)] + suffix


def timestamp_as_of(time_ms: int) -> int:
    """Return the read timestamp that sees the state as of a time."""
    return compose(time_ms) - 1


def unretained_timestamp(timestamp: int) -> ReadTimeoutError:
    """Return the error for a read without a lease that could return rows whose retention period is over."""
    return ReadTimeoutError(
        f"timestamp {timestamp} is older than what is kept: rows that it sees were deleted or expired before the "
        "retention period, and it has no lease, because its reader paused, the lease was ended or an erasure came; "
        f"begin again, and for longer pauses raise the property {HISTORY_PROPERTY}"
    )


def unavailable_time(collection: str, time: str, ranges: Sequence[HistoryRange]) -> BadParameterError:
    """Return the error for a time that none of the ranges covers."""
    shown = [f"{format_time(one.earliest_ms)} to {format_time(one.latest_ms)}" for one in ranges[-RANGES_SHOWN_MAX:]]
    available = f"the available range is {', and '.join(shown)}" if shown else "it has no history"
    return BadParameterError(
        f"the state of {collection} as of {time} is not available: {available} (see the property {HISTORY_PROPERTY})"
        "; for an earlier time, restore a backup as another collection, and call undelete with that as its source"
    )
