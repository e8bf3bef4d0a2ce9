"""The model of a collection at one time. It is immutable, so an earlier state is a snapshot."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any

Row = dict[str, Any]
"""Values by field name, and the row's `partition`."""

DIMENSION = 8
OWNERS = ("ada", "bo", "o'neil", "zoë")
WORDS = ("red", "green", "kite", "hawk", "sea", "oak")
EXPIRED = "2001-01-01T00:00:00Z"
FIELDS = ("id", "vector", "owner", "version", "number", "text", "document", "list", "note")
"""`note` is a dynamic field."""
EXTRA_INPUTS = ("owner", "tags", "document")
"""What a BM25 function reads before `text`. Only a collection with the function has `tags`."""


def random_values(rng: random.Random, serial: int) -> Row:
    """Return a row without a key. `number` rises with `serial`, so that min/max statistics can prune."""
    return {
        "vector": [rng.randrange(-64, 64) / 8 for _ in range(DIMENSION)],  # Their distances are exact in float32.
        "owner": rng.choice(OWNERS),
        "version": rng.randrange(10),
        "number": None if rng.random() < 0.1 else serial // 3,
        "text": None if rng.random() < 0.1 else " ".join(rng.sample(WORDS, 2)),
        "document": {"rank": rng.randrange(10)},
        "list": rng.sample(range(10), rng.randint(1, 3)),
        "note": rng.randrange(10),
    }


@dataclass(frozen=True)
class State:
    """`rows` are unexpired, and in the order of their writes. `added` has the default of each added field."""

    rows: tuple[Row, ...] = ()
    partitions: tuple[str, ...] = ("_default",)
    released: frozenset[str] = frozenset()
    indexed: frozenset[str] = frozenset({"vector"})
    added: dict[str, int] = field(default_factory=dict)
    replaced_keys: frozenset[Any] = frozenset()
    """The automatic keys that an upsert has replaced by new ones."""

    @property
    def field_names(self) -> list[str]:
        return [*FIELDS, *self.added]

    def select(self, matches: Callable[[Row], object], principal: str = "", partition: str = "") -> list[Row]:
        """Return the matching rows of the principal in the partition. An empty name means all."""
        return [
            row
            for row in self.rows
            if principal in ("", row["owner"]) and partition in ("", row["partition"]) and matches(row)
        ]

    def loaded(self) -> State:
        return replace(self, rows=tuple(row for row in self.rows if row["partition"] not in self.released))

    def unloaded(self, partition: str) -> frozenset[str]:
        """Return the released partitions among this one, or among all for an empty name."""
        return self.released & {partition} if partition else self.released

    def insert(self, rows: Iterable[Row]) -> State:
        living = (self.added | row for row in rows if row.get("expires") != EXPIRED)
        return replace(self, rows=(*self.rows, *living))

    def delete(self, rows: Iterable[Row], partition: str = "") -> State:
        """Remove all rows in the partition that have the key of one of these."""
        keys = {row["id"] for row in rows}
        retained = (row for row in self.rows if row["id"] not in keys or partition not in ("", row["partition"]))
        return replace(self, rows=tuple(retained))

    def with_rows(self, rows: Iterable[Row]) -> State:
        """Return this definition with other rows, which get the defaults of the fields that they lack."""
        return replace(self, rows=()).insert(rows)


def newest_by_key(rows: Iterable[Row]) -> list[Row]:
    """Return what a query makes of its matching rows: the newest of each key, in key order."""
    newest = {row["id"]: row for row in rows}
    return [newest[key] for key in sorted(newest)]
