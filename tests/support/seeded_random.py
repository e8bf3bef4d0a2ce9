"""Hypothesis strategies that derive many values from one drawn integer.

A draw costs more than most tests spend on the value, and an integer shrinks as well as a list does.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

from hypothesis import strategies as st

NUMBERS_MAX: Final = 1 << 24
"""Hypothesis draws uniformly up to this size; in larger ranges it favours small values."""


def short_lists[T](values: Sequence[T], size_min: int, size_max: int) -> st.SearchStrategy[list[T]]:
    """Draw lists of `values`, with uniformly distributed length."""
    sizes = range(size_min, size_max + 1)

    def list_of(number: int) -> list[T]:
        number, position = divmod(number, len(sizes))
        return [values[number // len(values) ** at % len(values)] for at in range(sizes[position])]

    return _numbers(len(sizes) * len(values) ** size_max).map(list_of)


def choices[K](values: Mapping[K, Sequence[Any]]) -> st.SearchStrategy[dict[K, Any]]:
    """Draw one value for each name."""

    def chosen(number: int) -> dict[K, Any]:
        found = {}
        for name, some in values.items():
            number, position = divmod(number, len(some))
            found[name] = some[position]
        return found

    return _numbers(math.prod(map(len, values.values()))).map(chosen)


def _numbers(count: int) -> st.SearchStrategy[int]:
    assert count <= NUMBERS_MAX, "too many choices for one number"
    return st.integers(0, count - 1)
