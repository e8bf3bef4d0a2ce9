"""Reads the times and durations of a decay by a TIMESTAMPTZ field, as microseconds.

Seconds or milliseconds in their place would give every row the score 0, so what looks like them is refused.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from elanus.expr.errors import FilterError
from elanus.expr.operators.timestamps import iso_microseconds, parse_interval, zone_of
from elanus.model.errors import RequestError

_MICRO: Final = 1_000_000
_MONTH_S: Final = 2_629_746
"""The mean of the Gregorian calendar."""
_END_OF_1970_US: Final = 365 * 86_400 * _MICRO
_WEEKS: Final = re.compile(r"^P(\d{1,8})W$", re.ASCII)
_TIME_ADVICE: Final = 'pass a time such as "2025-01-31T12:00:00Z"'
_DURATION_ADVICE: Final = 'pass a duration such as "P30D" or "PT12H"'


def convert_times(params: Mapping[str, str], zone: str) -> dict[str, str]:
    """Return the parameters with numbers for ISO 8601. A time without an offset is in `zone`. Raises RequestError."""
    converted = dict(params)
    origin = _parse_number(params.get("origin", "0"))
    if origin is None:
        converted["origin"] = str(_parse_time(params["origin"], zone))
    elif 0 < origin < _END_OF_1970_US:
        raise RequestError(f"decay function param: origin {params['origin']} microseconds is in 1970; {_TIME_ADVICE}")
    for key in ("scale", "offset"):
        number = _parse_number(params.get(key, "0"))
        if number is None:
            converted[key] = str(_parse_duration(key, params[key]))
        elif number and origin is None:
            raise RequestError(f"decay function param: {key} {params[key]} has no unit; {_DURATION_ADVICE}")
    return converted


def _parse_number(text: str) -> float | None:
    try:
        return float(text)
    except ValueError:
        return None


def _parse_time(text: str, zone: str) -> int:
    try:
        return iso_microseconds(text, zone_of(zone))
    except FilterError:
        raise RequestError(f"param origin:{text} is not a number or a time; {_TIME_ADVICE}") from None


def _parse_duration(key: str, text: str) -> int:
    try:
        interval = parse_interval(_WEEKS.sub(lambda weeks: f"P{7 * int(weeks[1])}D", text))
    except FilterError:
        raise RequestError(f"param {key}:{text} is not a number or a duration; {_DURATION_ADVICE}") from None
    return (interval.months * _MONTH_S + interval.seconds) * _MICRO
