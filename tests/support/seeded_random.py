"""Strategies that draw one number for many values. Hypothesis takes longer for each draw than most tests do for what
they try with it, and it makes a number smaller as well as a list."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final, TypeVar

from hypothesis import strategies as st

K = TypeVar("K")
T = TypeVar("T")

NUMBERS_MAX: Final = 1 << 24
"""Up to here Hypothesis draws all numbers alike; of a larger range mostly the first ones."""


def short_lists(values: Sequence[T], size_min: int, size_max: int) -> st.SearchStrategy[list[T]]:
    """Lists of some of the values, of every length alike."""
    sizes = range(size_min, size_max + 1)

    def list_of(number: int) -> list[T]:
        number, place = divmod(number, len(sizes))
        return [values[number // len(values) ** at % len(values)] for at in range(sizes[place])]

    return _numbers(len(sizes) * len(values) ** size_max).map(list_of)


def choices(values: Mapping[K, Sequence[Any]]) -> st.SearchStrategy[dict[K, Any]]:
    """One of the values for each name."""

    def chosen(number: int) -> dict[K, Any]:
        found = {}
        for name, some in values.items():
            number, place = divmod(number, len(some))
            found[name] = some[place]
        return found

    return _numbers(math.prod(map(len, values.values()))).map(chosen)


def _numbers(count: int) -> st.SearchStrategy[int]:
    assert count <= NUMBERS_MAX, "too many choices for one number"
    return st.integers(0, count - 1)
