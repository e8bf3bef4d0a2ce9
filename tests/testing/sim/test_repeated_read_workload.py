"""In a cluster under faults, a query that is repeated at its timestamp returns the same rows."""

from __future__ import annotations

import pytest

from elanus.testing.sim.plan import plan_of
from elanus.testing.sim.run import play


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(1, 201))
def test_a_repeated_query_returns_the_same_rows(seed: int) -> None:
    outcome = play(plan_of(seed, "timeline"))
    assert not outcome.failure
    assert outcome.score.acknowledged["repeat"] >= outcome.score.acknowledged["first page"] > 0
