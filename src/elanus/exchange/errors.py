"""The error that the readers of tables and of documents share."""

from __future__ import annotations

from elanus.base.errors import ElanusError


class UnreadableError(ElanusError):
    """The file cannot be read. The message says what to do."""
