"""Binary search in Arrow arrays."""

from __future__ import annotations

import bisect
import random

import pyarrow as pa
import pytest

from elanus.base import sorted_search


@pytest.mark.parametrize("size", [0, 1, 2, 7, 64, 300])
@pytest.mark.parametrize("count", [0, 3, 50])
def test_agrees_with_bisect(size: int, count: int) -> None:
    rng = random.Random(size)
    texts = ["".join(rng.choices("aé\uffff😀", k=rng.randrange(4))) for _ in range(size + count)]
    values, needles = sorted(texts[:size]), texts[size:]
    for kind in (pa.large_string(), pa.large_binary()):
        arrays = pa.array(values, kind), pa.array(needles, kind)
        assert sorted_search.search_sorted(*arrays).tolist() == [bisect.bisect_left(values, one) for one in needles]
        after = [bisect.bisect_right(values, one) for one in needles]
        assert sorted_search.search_sorted(*arrays, "right").tolist() == after
