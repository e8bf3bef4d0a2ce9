"""Refuses the calls that change a store, on a read-only server or for a read-only client of a writable one."""

from __future__ import annotations

from base64 import b64encode
from typing import Final

from elanus.model.caller import Caller
from elanus.model.errors import ReadOnlyError

_LOADS: Final = frozenset({"LoadCollection", "LoadPartitions"})
"""Reads need them."""
_RELEASES: Final = frozenset({"ReleaseCollection", "ReleasePartitions"})
"""A read-only server forgets them when it ends. On a writable one they would last, and affect its writers."""


class WriteGuard:
    """Refuses writes to all callers if `is_read_only`, and else to those who present `reader_token`."""

    def __init__(self, *, is_read_only: bool, reader_token: str) -> None:
        self._is_read_only = is_read_only
        encoded = b64encode(reader_token.encode()).decode()
        self._readers = (encoded, f"Basic {encoded}", f"Bearer {reader_token}") if reader_token else ()

    def __call__(self, name: str, caller: Caller) -> None:
        """Raise ReadOnlyError unless the caller may make this mutating call."""
        if name in _LOADS or (self._is_read_only and name in _RELEASES):
            return
        if self._is_read_only or caller.authorization in self._readers:
            raise ReadOnlyError(name)
