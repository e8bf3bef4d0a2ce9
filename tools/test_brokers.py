"""Run the tests that need message brokers: `make test-brokers`.

Arguments go to pytest. `--clusters` runs two fault tests of a real cluster on each broker instead."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from tests.support.services import Broker, free_port

ROOT = Path(__file__).resolve().parents[1]
BROKERS = {"ELANUS_KAFKA": "kafka.sh", "ELANUS_PULSAR": "pulsar.sh"}
"""The script that starts each broker, by the variable that gives its address to the tests."""
LOGS = ("kafka", "pulsar")
CLUSTER_TESTS = ("test_late_writes_of_fenced_owner_are_ignored", "test_brokers_are_killed_during_writes")


def run_tests(*arguments: str, **variables: str) -> int:
    """Run the broker tests and return the exit code of pytest."""
    words = [sys.executable, "-m", "pytest", "-m", "broker", *arguments]
    return subprocess.call(words, cwd=ROOT, env={**os.environ, **variables})


def test_the_log(*arguments: str) -> int:
    """Run the WAL tests on one broker of each kind."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory, ExitStack() as stack:
        brokers = {}
        for variable, script in BROKERS.items():
            brokers[variable] = Broker(script, Path(directory) / script, free_port(Broker.PORTS_EACH))
            stack.callback(brokers[variable].kill)
        for broker in brokers.values():
            broker.wait_ready()
        return run_tests("tests/wal", *arguments, **{variable: broker.said for variable, broker in brokers.items()})


def test_clusters() -> int:
    """Run two fault tests of a cluster on each broker; `make test-cluster LOG=kafka` runs all of them."""
    tests = [f"tests/cluster/test_faults.py::{name}" for name in CLUSTER_TESTS]
    return max(run_tests("-s", *tests, TEST_LOG=log) for log in LOGS)


if __name__ == "__main__":
    sys.exit(test_clusters() if sys.argv[1:] == ["--clusters"] else test_the_log(*sys.argv[1:]))
