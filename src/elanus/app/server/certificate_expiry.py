"""Warnings about certificates that expire soon or have expired."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

DAY_MS: Final = 86_400_000
WARNED_MS: Final = 30 * DAY_MS
"""How long before expiry the warnings start."""


def date(at_ms: int) -> str:
    """Format a time as a UTC date."""
    return datetime.fromtimestamp(at_ms / 1000, UTC).strftime("%Y-%m-%d")


def warnings(ends_ms: Mapping[str, int], now_ms: int) -> tuple[str, ...]:
    """Return warnings for expiring and expired certificates. `ends_ms` is keyed by the setting that names the file."""
    return tuple(_warning(setting, at_ms, now_ms) for setting, at_ms in ends_ms.items() if at_ms < now_ms + WARNED_MS)


def _warning(setting: str, at_ms: int, now_ms: int) -> str:
    if at_ms <= now_ms:
        return f"the certificate of {setting} expired on {date(at_ms)}: clients refuse it"
    return f"the certificate of {setting} expires on {date(at_ms)}, in {(at_ms - now_ms) // DAY_MS} days"
