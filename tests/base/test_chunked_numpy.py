"""Chunked NumPy operations match their unchunked counterparts."""

from __future__ import annotations

import numpy as np
import pytest

from elanus.base.chunked_numpy import (
    COMPARED_BYTES_MIN,
    COUNTED_CHARACTERS,
    REPEATED_ENTRIES,
    REPEATED_VALUES,
    distinct,
    repeat_in_chunks,
    weigh_marks,
)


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


@pytest.mark.parametrize("length", [0, 50, COMPARED_BYTES_MIN, COUNTED_CHARACTERS + 50])
def test_marks_weigh_the_same_in_bytes_and_text(length: int) -> None:
    data = np.random.default_rng(length).integers(0, 256, length, np.uint8).tobytes()
    expected = 3 * data.count(b",") + 7 * data.count(b"\xff")
    assert weigh_marks(data, {b",": 3, b"\xff": 7}) == expected
    assert weigh_marks(data.decode("latin-1"), {",": 3, "\xff": 7}) == expected
