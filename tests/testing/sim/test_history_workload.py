"""In a cluster under faults, a restore as of a time has exactly the rows of that time."""

from __future__ import annotations

import pytest

from elanus.testing.sim.plan import plan_of
from elanus.testing.sim.run import play


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(1, 13))
def test_restores_have_the_rows_of_their_time(seed: int) -> None:
    outcome = play(plan_of(seed, "history"))
    assert not outcome.failure
    assert outcome.score.acknowledged["restore"] >= 2
