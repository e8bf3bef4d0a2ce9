"""Chunked NumPy operations match their unchunked counterparts."""

from __future__ import annotations

import numpy as np
import pytest

from elanus.base.chunked_numpy import REPEATED_ENTRIES, REPEATED_VALUES, distinct, repeat_in_chunks


@pytest.mark.parametrize("count", [0, 1, REPEATED_VALUES, REPEATED_VALUES + 1, 3 * REPEATED_VALUES + 5])
@pytest.mark.parametrize("most", [0, 1, 30, 200])
@pytest.mark.parametrize("dtype", [np.int64, np.int32, np.float32])
def test_repeated_matches_numpy_repeat(count: int, most: int, dtype: type[np.generic]) -> None:
    random = np.random.default_rng(count + most)
    values, counts = random.integers(0, 1000, count).astype(dtype), random.integers(0, most + 1, count)
    found = repeat_in_chunks(values, counts)
    assert found.dtype == values.dtype
    assert (found == np.repeat(values, counts)).all()


def test_one_value_may_span_several_chunks() -> None:
    counts = np.array([0, 3 * REPEATED_ENTRIES, 0, 1, 2 * REPEATED_ENTRIES, 0])
    assert (repeat_in_chunks(np.arange(6), counts) == np.repeat(np.arange(6), counts)).all()


def test_distinct_returns_sorted_unique_values() -> None:
    random = np.random.default_rng(3)
    for count in (0, 1, 2, 1000):
        values = random.integers(-20, 20, count)
        assert distinct(values).tolist() == sorted(set(values.tolist()))
