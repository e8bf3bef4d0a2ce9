"""The standalone server under the simulator: seeds hold, and are repeated byte for byte."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import cache

import pytest

from elanus.testing.sim.plan import plan_standalone
from elanus.testing.sim.run import Outcome, play

SEEDS = range(100, 108)
DIGEST = f"""
from elanus.testing.sim.plan import plan_standalone
from elanus.testing.sim.run import play
print(play(plan_standalone({SEEDS[0]})).digest)
"""


@cache
def played(seed: int) -> Outcome:
    """What comes of a seed, played once for all tests here."""
    return play(plan_standalone(seed))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_nothing_is_lost(seed: int) -> None:
    outcome = played(seed)
    assert not outcome.failure, outcome.failure
    assert sum(outcome.score.calls.values()) >= 300
    assert outcome.score.acknowledged["query"] > 20


@pytest.mark.slow
def test_a_seed_gives_the_same_run_whatever_hashes_are() -> None:
    other = "1" if os.environ.get("PYTHONHASHSEED") != "1" else "2"
    environment = {**os.environ, "PYTHONHASHSEED": other}
    done = subprocess.run([sys.executable, "-c", DIGEST], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == played(SEEDS[0]).digest


@pytest.mark.slow
def test_another_seed_gives_another_run() -> None:
    assert played(SEEDS[0]).digest != played(SEEDS[1]).digest
