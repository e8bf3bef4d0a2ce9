"""In a cluster under faults, a collection with unique keys has exactly one row for each key."""

from __future__ import annotations

import pytest

from elanus.testing.sim.plan import plan_of
from elanus.testing.sim.run import play


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(1, 13))
def test_keys_stay_unique(seed: int) -> None:
    outcome = play(plan_of(seed, "unique"))
    assert not outcome.failure
    assert min(outcome.score.acknowledged[kind] for kind in ("insert unique", "count unique")) > 20
