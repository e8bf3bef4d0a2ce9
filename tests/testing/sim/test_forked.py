"""A simulation in a forked process is identical to the one that `make sim` runs."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

DIGESTS = """
from msgspec.structs import replace
from elanus.testing.sim.forked import run_forked, settle
from elanus.testing.sim.plan import plan_cluster
from elanus.testing.sim.run import play

plan = plan_cluster(4)
plan = replace(plan, load=replace(plan.load, operations=15))

def digest():
    return play(plan).digest.encode()

cold = digest()
settle()
print(cold, run_forked(digest)[0], run_forked(digest)[0], sep="\\n")
"""
FAILING = """
from elanus.testing.sim.forked import run_forked

try:
    run_forked(lambda: {}["missing"])
except RuntimeError as error:
    print(error)
"""


def run(script: str) -> subprocess.CompletedProcess[str]:
    """Run a script in a single-threaded process, which can fork safely."""
    environment = {**os.environ, "PYTHONHASHSEED": "1"}
    return subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=True)


@pytest.mark.extended
def test_a_seed_gives_the_same_run_in_a_forked_process() -> None:
    digests = run(DIGESTS).stdout.split()
    assert len(digests) == 3
    assert len(set(digests)) == 1


@pytest.mark.slow
def test_failure_in_forked_process_is_reported() -> None:
    done = run(FAILING)
    assert "status 1" in done.stdout
    assert "KeyError: 'missing'" in done.stderr
