"""Conflicting conditional writes in a cluster under faults are linearizable."""

from __future__ import annotations

import pytest

from elanus.testing.sim.plan import plan_of
from elanus.testing.sim.run import play


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(1, 2), marks=pytest.mark.slow),
        pytest.param(range(2, 4), marks=pytest.mark.extended),
        pytest.param(range(4, 12), marks=[pytest.mark.extended, pytest.mark.soak]),
    ],
    ids=["one", "more", "many"],
)
def test_acknowledged_conditional_writes_are_applied(seeds: range) -> None:
    raised = 0
    for seed in seeds:
        outcome = play(plan_of(seed, "rivals"))
        assert not outcome.failure, (seed, outcome.failure)
        raised += outcome.score.acknowledged["raise"]
    assert raised > 40 * len(seeds)
