"""A failing run is shrunk, and the generated test fails with the fault and passes without it."""

from __future__ import annotations

from functools import partial

import pytest

from elanus.base.thresholds import Thresholds
from elanus.testing.sim.faults import Fault
from elanus.testing.sim.plan import Plan
from elanus.testing.sim.run import play
from elanus.testing.sim.seed_search import Shrinker, kind_of, regression_test
from elanus.testing.sim.workload import Load
from tests.testing.sim.mutants import MUTANTS

RUNS_MAX = 30


@pytest.mark.extended
def test_failing_run_is_shrunk_into_a_test() -> None:
    mutant = MUTANTS["collected-by-age-alone"]
    broken = partial(play, make=mutant.make)
    failed = next(one for one in (broken(mutant.plan(seed)) for seed in range(1, 5)) if one.failure)
    small = Shrinker(broken, RUNS_MAX).shrink(failed)
    assert kind_of(small.failure) == kind_of(failed.failure) == "T9"
    assert len(small.plan.faults) < len(failed.plan.faults) // 2
    print(f"\n{len(failed.plan.faults)} faults became {len(small.plan.faults)}, {failed.steps} steps {small.steps}")

    written = regression_test(small)
    scope = {"Fault": Fault, "Load": Load, "Plan": Plan, "Thresholds": Thresholds, "play": broken}
    exec(written, scope)
    name = next(one for one in scope if one.startswith("test_"))
    with pytest.raises(AssertionError, match="T9"):
        scope[name]()  # type: ignore[operator]
    scope["play"] = play
    scope[name]()  # type: ignore[operator]
