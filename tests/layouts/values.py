"""Random rows whose values are rich in edge cases."""

from __future__ import annotations

import random
from collections.abc import Callable
from itertools import accumulate
from typing import Any

Row = dict[str, Any]

STRINGS = (
    *("", " ", "a", "A", "ab", "abc", "a\0", "a\0b", "é", "e\u0301", "😀", "\uffff", "日本"),
    *("a%b", "a_b", "it's", 'q"x', "1", "true", "z" * 300),
)
INTEGERS = (0, 1, -1, 2, 3, 7, 127, 128, 2**31, 2**53 - 1, 2**53, 2**53 + 1, -(2**53) - 1, 2**63 - 1, -(2**63) + 1)
FLOATS = (0.0, -0.0, 1.0, 0.1, 2.5, -1.5, 3.0, 2.0**53, 1e19, 1e-300, 1e300)
BYTES = (-128, -1, 0, 1, 2, 3, 7, 127)
WORDS = [f"w{number}" for number in range(3000)]
ZIPF_WEIGHTS = list(accumulate(1 / (rank + 1) for rank in range(len(WORDS))))
GROUP_COUNT = 40


class Values:
    """Draws values. The ordinary ones have about as many distinct values as the collection has rows."""

    def __init__(self, rng: random.Random, row_count: int) -> None:
        self.rng = rng
        self._row_count = row_count

    def string(self) -> str:
        if self.rng.random() < 0.4:
            return self.rng.choice(STRINGS)
        return self.rng.choice(("k", "é", "k\0")) + str(self.rng.randrange(self._row_count))

    def integer(self) -> int:
        return self.rng.choice(INTEGERS) if self.rng.random() < 0.4 else self.rng.randrange(self._row_count)

    def number(self) -> float:
        half = self.rng.randrange(self._row_count) / 2
        return self.rng.choice((self.integer(), self.integer(), self.rng.choice(FLOATS), half))

    def scalar(self) -> Any:
        return self.rng.choice((self.string, self.number, self.number, lambda: self.rng.random() < 0.5))()

    def json(self, depth: int = 2) -> Any:
        kind = self.rng.choices(("scalar", "null", "unsigned", "list", "object"), (5, 1, 1, depth > 0, depth > 0))[0]
        match kind:
            case "null":
                return None
            case "unsigned":
                return self.rng.choice((2**63, 2**64 - 1))
            case "list":
                return self.several(lambda: self.json(depth - 1))
            case "object":
                return {key: self.json(depth - 1) for key in self.rng.sample("xé", self.rng.randrange(3))}
        return self.scalar()

    def several(self, draw: Callable[[], Any], count_min: int = 0, count_max: int = 4) -> list[Any]:
        return [draw() for _ in range(self.rng.randint(count_min, count_max))]

    def words(self, count: int) -> list[str]:
        return self.rng.choices(WORDS, cum_weights=ZIPF_WEIGHTS, k=count)

    def vector(self) -> list[float]:
        return [float(self.rng.randrange(2000)), float(self.rng.randrange(2000))]

    def row(self, key: int) -> Row:
        """`mark` is random, so the sum of the marks identifies a set of rows."""
        rng = self.rng
        nullable = {
            "s": self.string(),
            "i": self.integer(),
            "long": "".join(self.several(self.string, 0, 15)),
            "ints": self.several(self.integer),
            "strings": self.several(self.string),
            "j": self._document(),
        }
        row = {name: None if rng.random() < 0.1 else value for name, value in nullable.items()}
        row |= {"id": key, "mark": rng.getrandbits(40), "vector": self.vector(), "group": rng.randrange(GROUP_COUNT)}
        row |= {"bytes": self.several(lambda: rng.choice(BYTES)), "text": self._text()}
        if rng.random() < 0.8:
            row["dyn"] = self.json()
        return row

    def _document(self) -> Row:
        members = {
            "a": self.json(),
            "n": self.number(),
            "s": self.string(),
            "l": self.several(lambda: self.json(1)),
            "o": {"x": self.json(1), "é": self.scalar()},
        }
        document = {key: value for key, value in members.items() if self.rng.random() < 0.8}
        if self.rng.random() < 0.01:
            document["rare"] = self.scalar()
        return document

    def _text(self) -> str:
        if self.rng.random() < 0.995:
            return " ".join(self.words(self.rng.randrange(25)))
        frequency = self.rng.choice((15, 16, 255, 256, 700))  # around the widths in which frequencies are stored
        return " ".join(self.words(1) * frequency + self.words(3))
