"""Strict parsing of decimal integers sent by clients."""

from __future__ import annotations

import re
from typing import Final

_DECIMAL: Final = re.compile(r"-?\d{1,19}", re.ASCII)


def parse_int64(text: str) -> int | None:
    """Parse a decimal integer; return None if `text` is malformed or outside the int64 range."""
    value = int(text) if _DECIMAL.fullmatch(text) else None
    return None if value is None or not -(1 << 63) <= value < 1 << 63 else value
