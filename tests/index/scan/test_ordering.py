"""The packed sorts against `np.lexsort`."""

from __future__ import annotations

import numpy as np
import pytest

from elanus.index.scan.ordering import PACKED_COUNT_MIN, order_hits, order_rows

SPECIAL = np.array([-np.inf, -2.5, -1e-40, -0.0, 0.0, 1e-40, 3, np.inf, np.nan, -np.nan], np.float32)


@pytest.mark.parametrize("count", [0, 1, PACKED_COUNT_MIN - 1, PACKED_COUNT_MIN, 3000])
@pytest.mark.parametrize("special_share", [0.0, 0.1, 1.0])
def test_orders_equal_those_of_lexsort(count: int, special_share: float) -> None:
    random = np.random.default_rng(count)
    costs = random.standard_normal(count, np.float32)
    costs = np.where(random.random(count) < special_share, random.choice(SPECIAL, count), costs)
    queries = random.choice([0, 1, 2, 16_383], count)
    ties = random.choice([-(2**63), -1, 0, 5, 2**63 - 1], count)
    for typed in (costs, costs + 1e-12 * random.random(count)):
        assert order_hits(queries, typed, ties).tolist() == np.lexsort((ties, typed, queries)).tolist()
    rows = random.permutation(count)
    assert order_rows(costs, rows).tolist() == np.lexsort((rows, costs)).tolist()
