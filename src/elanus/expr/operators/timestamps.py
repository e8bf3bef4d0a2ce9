"""TIMESTAMPTZ: `ISO '…'` and `INTERVAL '…'` literals, and calendar arithmetic on columns of microseconds."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.expr.errors import FilterError

OFFSET_HOUR_MIN: Final = -12
OFFSET_HOUR_MAX: Final = 14
TIME_FORM: Final = "write a date and a time with seconds, such as 2026-03-01T10:00:00Z or 2026-03-01 10:00:00+01:00"
"""Follows Milvus's errors for a malformed timestamp, which do not say what is expected."""
_MONTHS_MAX: Final = 12 * 10_000
_SECONDS_MAX: Final = 10_000 * 366 * 86_400
_MICRO: Final = 1_000_000
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_FORM: Final = re.compile(
    r"(\d{4})-(\d\d)-(\d\d)(?:[T ](\d\d):(\d\d):(\d\d)(?:\.(\d{1,9}))?)?\s*(Z|[+-]\d\d(?::?\d\d)?)?", re.ASCII
)
_DURATION: Final = re.compile(
    r"P(?:(\d{1,9})Y)?(?:(\d{1,9})M)?(?:(\d{1,9})D)?(?:T(?=\d)(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,9})S)?)?", re.ASCII
)


class Interval(msgspec.Struct, frozen=True):
    """A duration of calendar months plus seconds."""

    months: int
    seconds: int

    def negated(self) -> Interval:
        return Interval(-self.months, -self.seconds)


@lru_cache(maxsize=64)
def zone_of(name: str) -> tzinfo:
    """Return the IANA time zone with this name. Raises FilterError if it is unknown."""
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise FilterError(f"unknown or invalid IANA Time Zone ID: {name}") from error


def iso_microseconds(text: str, zone: tzinfo) -> int:
    """Parse RFC 3339 or `YYYY-MM-DD HH:MM:SS` to microseconds since the epoch, in `zone` if there is no offset.

    A local time that is skipped or repeated takes the offset nearer to UTC, as in `time_zones`.
    """
    unknown = FilterError(f"invalid timestamp string: '{text}'. Does not match any known format", f"; {TIME_FORM}")
    match = _FORM.fullmatch(text)
    if match is None:
        raise unknown
    *numbers, fraction, offset = match.groups()
    year, month, day, hour, minute, second = (int(number or 0) for number in numbers)
    own_zone = zone if offset is None else _offset(offset)
    try:
        instant = datetime(year, month, day, hour, minute, second, tzinfo=own_zone)
        instant = min(instant, instant.replace(fold=1), key=_distance_from_utc)
        whole = (instant - _EPOCH) // timedelta(microseconds=1)
    except (ValueError, OverflowError) as error:
        raise unknown from error
    return whole + int((fraction or "").ljust(6, "0")[:6])


def _distance_from_utc(instant: datetime) -> timedelta:
    return abs(instant.utcoffset() or timedelta())


def _offset(text: str) -> timezone:
    if text == "Z":
        return UTC
    hours, minutes = int(text[1:3]), int(text[-2:]) if len(text) > 3 else 0
    sign = -1 if text[0] == "-" else 1
    if not OFFSET_HOUR_MIN <= sign * hours <= OFFSET_HOUR_MAX:
        raise FilterError(
            f"UTC offset hour {sign * hours} is out of the valid range [{OFFSET_HOUR_MIN}, {OFFSET_HOUR_MAX}]"
        )
    return timezone(sign * timedelta(hours=hours, minutes=minutes))


def parse_interval(text: str) -> Interval:
    """Parse an ISO 8601 duration of integers. Raises FilterError if it is malformed or exceeds 10,000 years."""
    match = _DURATION.fullmatch(text)
    if match is None or text == "P":
        raise FilterError(f"invalid ISO 8601 duration: {text}")
    years, months, days, hours, minutes, seconds = (int(number or 0) for number in match.groups())
    interval = Interval(12 * years + months, ((24 * days + hours) * 60 + minutes) * 60 + seconds)
    if interval.months > _MONTHS_MAX or interval.seconds > _SECONDS_MAX:
        raise FilterError(f"invalid ISO 8601 duration: {text} is too long")
    return interval


def add_interval(microseconds: npt.NDArray[np.int64], interval: Interval) -> npt.NDArray[np.int64]:
    """Add an interval to each timestamp, in UTC, dropping fractions of a second.

    A day past the end of its month rolls over: 31 January plus one month is 3 March, or 2 March in a leap year.
    """
    seconds = microseconds // _MICRO
    if interval.months:
        instants = seconds.astype("M8[s]")
        days = instants.astype("M8[D]")
        months = days.astype("M8[M]")
        moved = (months + np.timedelta64(interval.months, "M")).astype("M8[D]") + (days - months.astype("M8[D]"))
        seconds = (moved.astype("M8[s]") + (instants - days.astype("M8[s]"))).astype(np.int64)
    return np.asarray((seconds + interval.seconds) * _MICRO)
