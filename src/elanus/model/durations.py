"""Durations as people type them: `30s`, `10m`, `1.5h`, `7d`, `1h30m`."""

from __future__ import annotations

import re
from typing import Final

_UNIT_MS: Final = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}
_PART: Final = re.compile(r"([0-9]{1,9}(?:\.[0-9]+)?)(ms|[smhdw])")


def parse_duration_ms(text: str) -> int | None:
    """Return the duration in milliseconds, or None if the text is not one."""
    if not text or _PART.sub("", text):
        return None
    return round(sum(float(amount) * _UNIT_MS[unit] for amount, unit in _PART.findall(text)))
