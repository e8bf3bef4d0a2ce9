"""Primary key lookup with few and many probes."""

from __future__ import annotations

import numpy as np
import pytest

from elanus.segment.pk_index import find_rows


@pytest.mark.parametrize("count", [3, 1000])
@pytest.mark.parametrize("spread", [10, 5000])
def test_every_pair_of_equal_keys_is_found(count: int, spread: int) -> None:
    """Most probes may lie outside the stored key range."""
    random = np.random.default_rng(count + spread)
    keys, probes = np.sort(random.integers(0, 50, 80)), random.integers(-spread, spread, count)
    wanted, rows = find_rows(keys, probes)
    pairs = {(probe, row) for probe, one in enumerate(probes.tolist()) for row in np.flatnonzero(keys == one).tolist()}
    assert set(zip(wanted.tolist(), rows.tolist(), strict=True)) == pairs
    assert len(wanted) == len(pairs)
