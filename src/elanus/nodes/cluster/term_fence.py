"""Fences former coordinators: each command carries its sender's term, and a node rejects terms below the
highest seen."""

from __future__ import annotations

from elanus.base.errors import FencedError


class HighestTerm:
    """The highest coordinator term that a node has seen since it started."""

    def __init__(self) -> None:
        self._highest = 0

    def accept(self, term: int) -> None:
        """Record a command's term (0: not from a coordinator). Raises FencedError if a higher term was seen."""
        if term and term < self._highest:
            raise FencedError(f"coordinator term {term} was superseded by {self._highest}")
        self._highest = max(self._highest, term)
