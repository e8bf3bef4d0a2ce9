"""Limits that backups, exports and migrations had before `objects.transfers`."""

from __future__ import annotations

from typing import Final

from elanus.base.limits import MIB

LARGE_BYTES: Final = 64 * MIB
FILES_AT_ONCE: Final = 4
