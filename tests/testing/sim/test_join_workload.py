"""Joins under all faults of a cluster, beside writes, moves, erasures, snapshots and backups."""

import pytest

from elanus.testing.sim.plan import plan_of
from elanus.testing.sim.run import play


@pytest.mark.extended
def test_joins_are_committed_under_faults() -> None:
    outcome = play(plan_of(10, "joins"))
    assert not outcome.failure
    assert any(event.what == "join.committed" for event in outcome.trace.events)


@pytest.mark.extended
@pytest.mark.soak
@pytest.mark.parametrize("seed", range(40))
def test_no_join_loses_or_revives_a_row(seed: int) -> None:
    assert not play(plan_of(seed, "joins")).failure
