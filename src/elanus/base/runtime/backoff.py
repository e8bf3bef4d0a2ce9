"""Capped exponential backoff with jitter, so that callers that fail together do not retry together."""

from __future__ import annotations

from elanus.base.runtime.interfaces import Random


class Backoff:
    """A sequence of retry delays that double from `first_s` up to `most_s` seconds."""

    def __init__(self, random: Random, first_s: float, most_s: float) -> None:
        self._random = random
        self._first_s = first_s
        self._most_s = most_s
        self._next_s = first_s

    def next_s(self) -> float:
        """Return the next delay in seconds, randomly between half and all of the nominal delay."""
        due_s, self._next_s = self._next_s, min(2 * self._next_s, self._most_s)
        return due_s * (0.5 + 0.5 * self._random.uniform())

    def reset(self) -> None:
        """Restart from the shortest delay, after a success."""
        self._next_s = self._first_s
