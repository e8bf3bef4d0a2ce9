"""Finds the values that reading a column of strings as another type would change, merge or guess at."""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.exchange.values.value_parsing import ABSENT, ParseConventions, ParsedColumn, first_rounded
from elanus.model.types import DataType

FRACTIONS_MAX: Final = 50_000
"""Distinct short decimals that are compared with each other. A column with more holds measurements, not versions."""
_AMOUNT_NAME: Final = re.compile(r"price|cost|amount|total|fee|salary|preis|betrag|prix|precio|[$€£]", re.IGNORECASE)
"""Names of columns in which 9.9 and 9.90 are the same value."""


class AmbiguousValue(NamedTuple):
    """A value that needs the user's attention, and its line."""

    line: int
    value: str

    def __str__(self) -> str:
        return f"line {self.line} has {self.value[:40]!r}"


class Sign(Enum):
    """A kind of value that matters for the choice of a type."""

    EXPONENT_CODE = auto()
    LARGE_ELEMENT = auto()  # Unused. It was released, and no alias can add a member to an Enum.
    NANOSECONDS = auto()
    CLEAR_BOOLEAN = auto()
    NULL_WORD = auto()


_PATTERNS: Final = {
    DataType.BOOL: (Sign.CLEAR_BOOLEAN, r"(?i)^(true|false|yes)$"),
    DataType.DOUBLE: (Sign.EXPONENT_CODE, r"^\d+[eE]\d+$"),  # Programs write a point or a sign: 1.2E4, 1e+16.
    DataType.TIMESTAMPTZ: (Sign.NANOSECONDS, r":\d\d[.,]\d{6}0*[1-9]"),
}


class LossyValues:
    """Collects the first example of each `Sign` in one column."""

    def __init__(self, name: str) -> None:
        self._first: dict[Sign, AmbiguousValue] = {}
        self._rounded: dict[str, AmbiguousValue] = {}
        self._fractions: pa.Array | None = None if _AMOUNT_NAME.search(name) else pa.array([], pa.large_string())

    def see(
        self, texts: pa.Array, lines: npt.NDArray[np.int64], way: tuple[DataType, ParseConventions], found: ParsedColumn
    ) -> None:
        """Examine strings that all converted to `found` in this way."""
        kind, spelling = way

        def keep(sign: Sign, matches: pa.Array) -> None:
            if sign not in self._first and (position := pc.index(matches, True).as_py()) >= 0:
                self._first[sign] = AmbiguousValue(int(lines[position]), texts[position].as_py())

        if kind in _PATTERNS:
            sign, pattern = _PATTERNS[kind]
            keep(sign, pc.match_substring_regex(texts, pattern))
        if found.values.null_count:
            keep(Sign.NULL_WORD, pc.is_in(pc.utf8_lower(texts), value_set=pa.array(filter(None, ABSENT), texts.type)))
        if kind is DataType.DOUBLE:
            if spelling.decimal not in self._rounded:
                position = first_rounded(texts, found.values, spelling.decimal)
                if position is not None:
                    self._rounded[spelling.decimal] = AmbiguousValue(int(lines[position]), texts[position].as_py())
            self._see_fractions(texts)

    def _see_fractions(self, texts: pa.Array) -> None:
        if self._fractions is not None:
            short = texts.filter(pc.match_substring_regex(texts, r"^\d{1,4}[.,]\d{0,2}[1-9]0{0,2}$"))
            distinct = pc.unique(pa.concat_arrays([self._fractions, short]))
            self._fractions = distinct if len(distinct) <= FRACTIONS_MAX else None

    def loss(self, kind: DataType, spelling: ParseConventions) -> str:
        """Return why the column must not have this type, which all its values fit, or "" if it may."""
        first = self._first
        if kind is DataType.BOOL and Sign.CLEAR_BOOLEAN not in first:
            return "'no' is its only word, and may be a code"
        if kind.is_number and Sign.EXPONENT_CODE in first:
            return f"{first[Sign.EXPONENT_CODE]}, which looks like a code"
        if kind is DataType.DOUBLE and spelling.decimal in self._rounded:
            return f"{self._rounded[spelling.decimal]}, which has more digits than a number can hold"
        return self._merged(spelling.decimal) if kind is DataType.DOUBLE else ""

    def _merged(self, decimal: str) -> str:
        """Describe two strings that are the same number, such as the versions 1.1 and 1.10."""
        seen: dict[str, str] = {}
        for text in () if self._fractions is None else self._fractions.to_pylist():
            other = seen.setdefault(text.rstrip("0"), text)
            if other != text and decimal in text:
                return f"{other} and {text} would become the same number"
        return ""

    def guesses(self, kind: DataType) -> list[str]:
        """Describe what reading the column as this type changes."""
        first, found = self._first, []
        if Sign.NULL_WORD in first:
            found.append(f"{first[Sign.NULL_WORD]}, which is read as null")
        if kind is DataType.TIMESTAMPTZ and Sign.NANOSECONDS in first:
            found.append(f"{first[Sign.NANOSECONDS]}, which is cut to microseconds")
        return found
