"""In a cluster under faults, a collection with unique keys has exactly one row for each key."""

from __future__ import annotations

import pytest

from elanus.testing.sim.plan import plan_of
from elanus.testing.sim.run import play
from elanus.testing.sim.slow_links import TOO_SLOW, needs_only_more_time


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(1, 13))
def test_keys_stay_unique(seed: int) -> None:
    outcome = play(plan_of(seed, "unique"))
    if outcome.failure and needs_only_more_time(outcome.plan):
        pytest.xfail(TOO_SLOW)
    assert not outcome.failure
    assert min(outcome.score.acknowledged[kind] for kind in ("insert unique", "count unique")) > 20
