"""Whole numbers as clients spell them."""

from __future__ import annotations

import re
from typing import Final

_SPELLED: Final = re.compile(r"-?\d{1,19}", re.ASCII)


def whole_number(text: str) -> int | None:
    """The number that the text spells; None where it spells none that 64 bits hold."""
    value = int(text) if _SPELLED.fullmatch(text) else None
    return None if value is None or not -(1 << 63) <= value < 1 << 63 else value
