"""The standalone server under the simulator: seeds pass and are reproducible byte for byte."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import cache

import pytest

from elanus.testing.sim.plan import OFFLOADED_EVERY, plan_of, plan_standalone
from elanus.testing.sim.run import Outcome, play

SEEDS = range(100, 108)
DIGEST = f"""
from elanus.testing.sim.plan import plan_standalone
from elanus.testing.sim.run import play
print(play(plan_standalone({SEEDS[0]})).digest)
"""


@cache
def played(seed: int) -> Outcome:
    """Return the outcome of a seed, cached for all tests of this module."""
    return play(plan_standalone(seed))


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", [*SEEDS[:2], *(pytest.param(seed, marks=pytest.mark.extended) for seed in SEEDS[2:])])
def test_nothing_is_lost(seed: int) -> None:
    outcome = played(seed)
    assert not outcome.failure, outcome.failure
    assert sum(outcome.score.calls.values()) >= 300
    assert outcome.score.acknowledged["query"] > 20


@pytest.mark.slow
def test_both_drivers_of_the_read_plan_are_simulated() -> None:
    outcome = play(plan_of(OFFLOADED_EVERY, "standalone"))  # With the default budget, such small reads never wait.
    assert outcome.inline_reads >= 0.4 * (outcome.inline_reads + outcome.awaited_reads) and outcome.awaited_reads > 10


@pytest.mark.slow
def test_a_third_of_the_searches_reuse_a_plan() -> None:
    outcome = played(1)
    assert 2 * outcome.cached_search_plans >= outcome.new_search_plans > 0


@pytest.mark.extended
def test_run_is_independent_of_python_hash_seed() -> None:
    other = "1" if os.environ.get("PYTHONHASHSEED") != "1" else "2"
    environment = {**os.environ, "PYTHONHASHSEED": other}
    done = subprocess.run([sys.executable, "-c", DIGEST], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == played(SEEDS[0]).digest


@pytest.mark.slow
def test_another_seed_gives_another_run() -> None:
    assert played(SEEDS[0]).digest != played(SEEDS[1]).digest
