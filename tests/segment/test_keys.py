"""Primary key lookup with few and many probes."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

from elanus.model.columns import STRING, Values
from elanus.segment.pk_index import KeyRuns, find_rows


@pytest.mark.parametrize("count", [3, 1000])
@pytest.mark.parametrize("spread", [10, 5000])
def test_every_pair_of_equal_keys_is_found(count: int, spread: int) -> None:
    """Most probes may lie outside the stored key range."""
    random = np.random.default_rng(count + spread)
    keys, probes = np.sort(random.integers(0, 50, 80)), random.integers(-spread, spread, count)
    requested, rows = find_rows(keys, probes)
    pairs = {(probe, row) for probe, one in enumerate(probes.tolist()) for row in np.flatnonzero(keys == one).tolist()}
    assert set(zip(requested.tolist(), rows.tolist(), strict=True)) == pairs
    assert len(requested) == len(pairs)


@pytest.mark.parametrize("are_strings", [False, True])
def test_keys_of_small_and_large_writes_are_found(are_strings: bool) -> None:
    """Small writes fill the dictionary several times, and large probes see it as a run."""
    random = np.random.default_rng(3)

    def keys_of(count: int) -> Values:
        numbers = random.integers(0, 400, count)
        return pa.array([f"é{one}" for one in numbers], STRING) if are_strings else numbers

    runs, every = KeyRuns(), []
    for turn in range(150):
        keys = keys_of(int(random.choice([1, 1, 9, 16, 17])))
        runs.add(keys, len(every))
        every += keys.tolist()
        if turn % 15 == 0:
            for probes in keys_of(1), keys_of(20), keys_of(260):
                positions, rows = np.nonzero(np.array(probes.tolist())[:, None] == np.array(every))
                assert sorted(zip(*runs.find(probes), strict=True)) == list(zip(positions, rows, strict=True))
            rows, last = runs.rows_by_key(None, 30)
            assert sorted(rows) == [row for row, key in enumerate(every) if last is None or key <= last]
