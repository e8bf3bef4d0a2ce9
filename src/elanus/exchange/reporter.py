"""How an import talks to its front end."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol

type Progress = Callable[[int], None]
"""Receives the count that a step has reached."""


class Reporter(Protocol):
    """Shows or records what an import does."""

    def note(self, text: str) -> None:
        """Report a `Note` or a plain string."""

    def progress(self, title: str, total: int | None = None, unit: str = "rows") -> AbstractContextManager[Progress]:
        """Show the progress of a step while the context is open."""
