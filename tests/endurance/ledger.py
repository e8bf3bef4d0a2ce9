"""The clients' view of a store: for each key, the set of outcomes that are still possible.

A write in flight adds its outcome to the set; an acknowledgement leaves only that outcome; a rejection removes it. A
write with an unknown outcome leaves both, and may apply as late as the next restart. A delete by filter acknowledged in
between removes only the rows it saw, so such a row stays possible. (A delete by key follows it in the WAL and hides
it.) A read after a restart narrows each key to the observed outcome. Each key has one writer at a time, so its writes
are ordered.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import numpy as np

DIM = 8
SHELVES = 16

Outcome = int | None  # the version of the row, or no row


def vectors(keys: np.ndarray, versions: np.ndarray) -> np.ndarray:
    """Return a unique vector for each (key, version), as float32 of shape (n, DIM)."""
    phase = np.arange(1, DIM + 1, dtype=np.float64)
    angles = np.asarray(keys, np.float64)[:, None] * (0.7310 * phase) + np.asarray(versions, np.float64)[:, None] * (
        1.9173 * phase**1.5
    )
    return (np.sin(angles) * 10.0).astype(np.float32)


def text_of(key: int, version: int) -> str:
    """Return the text of a row."""
    return f"{key}:{version}:" + "x" * (key % 40)


@dataclass
class Counts:
    """Operation counts over all writers of a ledger."""

    acknowledged: int = 0
    refused: int = 0
    unknown: int = 0
    rows: int = 0
    reads: int = 0


@dataclass
class Ledger:
    """The keys of one writer in one collection."""

    possible: dict[int, frozenset[Outcome]] = field(default_factory=dict)
    counts: Counts = field(default_factory=Counts)

    def of(self, key: int) -> frozenset[Outcome]:
        """Return the possible outcomes of a key."""
        return self.possible.get(key, frozenset((None,)))

    def begin(self, outcomes: Mapping[int, Outcome]) -> dict[int, frozenset[Outcome]]:
        """Record that a write was sent, and return the state that `take_back` needs."""
        before = {key: self.of(key) for key in outcomes}
        for key, outcome in outcomes.items():
            self.possible[key] = before[key] | {outcome}
        return before

    def acknowledge(self, outcomes: Mapping[int, Outcome]) -> None:
        """Record that a write succeeded."""
        for key, outcome in outcomes.items():
            self.possible[key] = frozenset((outcome,))
        self.counts.acknowledged += 1
        self.counts.rows += len(outcomes)

    def acknowledge_filter(self, before: Mapping[int, frozenset[Outcome]]) -> None:
        """Record a successful delete by filter that started in state `before`."""
        self.acknowledge(dict.fromkeys(before))
        self.possible.update({key: outcomes for key, outcomes in before.items() if None in outcomes})

    def take_back(self, before: Mapping[int, frozenset[Outcome]]) -> None:
        """Record that a write was rejected without effect."""
        self.possible.update(before)
        self.counts.refused += 1

    def living(self) -> list[int]:
        """Keys that may hold a row."""
        return [key for key, outcomes in self.possible.items() if outcomes != {None}]

    def differences(self, seen: Mapping[int, int], request: Iterable[int]) -> list[str]:
        """Describe every key in `request` or `seen` whose observed outcome is impossible."""
        keys = set(request) | set(seen)
        return [
            f"key {key}: seen {seen.get(key)}, possible {sorted(map(str, self.of(key)))}"
            for key in sorted(keys)
            if seen.get(key) not in self.of(key)
        ]

    def settle(self, seen: Mapping[int, int]) -> None:
        """Narrow every key to its observed outcome."""
        self.possible = {key: frozenset((version,)) for key, version in seen.items()}
