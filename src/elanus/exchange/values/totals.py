"""Tells a table's row of totals from an ordinary row, by adding up the rows above it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from elanus.exchange.values.value_parsing import DECIMAL_MARKS, QUANTITY, numbers

_LABEL: Final = re.compile(r"(grand |sub)?totals?|sums?|summe|gesamt|insgesamt|total général|totale|average", re.I)
_AMOUNT: Final = rf"{QUANTITY}|^-?[\d.]+[eE][-+]?\d+$|^\d+(?::\d\d)+$"
"""A number that a table may add up, also with its unit, or as hours and minutes."""
_RELATIVE_ERROR_MAX: Final = 1e-9
"""Of adding doubles."""


def is_labelled_total(cells: Sequence[str | None]) -> bool:
    """Return whether a row has an empty cell, and begins with a word such as `Total`."""
    return not all(cells) and bool(_LABEL.fullmatch(next(filter(None, cells), "").rstrip(": ")))


def list_amounts(row: Mapping[str, str | None]) -> dict[str, str]:
    """Return the cells that are numbers."""
    is_amount = pc.match_substring_regex(pa.array(row.values(), pa.large_string()), _AMOUNT).to_pylist()
    return {name: cell for (name, cell), is_kept in zip(row.items(), is_amount, strict=True) if cell and is_kept}


def adds_up(amounts: Mapping[str, str], chunks: Iterable[Mapping[str, pa.Array]]) -> bool:
    """Return whether one of the amounts is the sum or the mean of its column, with either decimal mark."""
    sums = {(name, mark): _Sum(mark) for name in amounts for mark in DECIMAL_MARKS}
    for columns in chunks:
        for (name, _), column_sum in sums.items():
            if name in columns:
                column_sum.add(columns[name])
    return any(column_sum.matches(amounts[name]) for (name, _), column_sum in sums.items())


@dataclass
class _Sum:
    """The sum of a column's numbers. `decimals` is the largest number of digits after their `mark`."""

    mark: str
    total: float = 0.0
    count: int = 0
    decimals: int = 0

    def add(self, texts: pa.Array) -> None:
        amounts = texts.filter(pc.match_substring_regex(texts, _AMOUNT))
        signed = pc.replace_substring_regex(amounts, r"^[^\d-]*[(-]\D*?([.,]?\d)", r"-\1")
        bare = pc.replace_substring_regex(signed, r"^[^\d-]*?([.,]?\d)|[\p{Zs}]|\D+$", r"\1")
        values, is_valid = numbers(bare, self.mark)
        fractions = pc.extract_regex(bare.filter(is_valid), rf"{re.escape(self.mark)}(?P<digits>\d+)$")
        self.total += pc.sum(values, min_count=0).as_py()
        self.count += int(is_valid.sum())
        self.decimals = max(self.decimals, pc.max(pc.binary_length(pc.struct_field(fractions, 0))).as_py() or 0)

    def matches(self, text: str) -> bool:
        """Return whether a number is the sum or the mean. Each fraction may have been rounded to be shown."""
        stated = _Sum(self.mark)
        stated.add(pa.array([text], pa.large_string()))
        if not (stated.count and self.count):
            return False
        own_error = 0.5 * 10.0**-stated.decimals + _RELATIVE_ERROR_MAX * abs(stated.total)
        row_error = 0.5 * 10.0**-self.decimals if self.decimals else 0.0
        is_sum = abs(stated.total - self.total) <= own_error + self.count * row_error
        return is_sum or abs(stated.total - self.total / self.count) <= own_error + row_error
