"""Short runs of the fuzzers; `run.py` and `parsers.py` say how to make long ones."""

import random
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from elanus.base.errors import ElanusError
from tests.fuzz.parsers import NAMES
from tests.fuzz.run import Fuzzer
from tests.fuzz.targets import TARGETS


@pytest.mark.extended
@pytest.mark.parametrize(("seed", "count"), [(0, 1200), pytest.param(1, 50_000, marks=pytest.mark.soak)])
def test_extreme_requests_cause_no_internal_error(tmp_path, seed, count):
    fuzzer = Fuzzer(tmp_path, seed)
    fuzzer.run(count, min(count // 2, 5000))
    assert not fuzzer.findings, fuzzer.report()
    # A fuzzer whose requests are all refused at the door tests nothing.
    assert all(fuzzer.accepted[call] for call in ("entities/insert", "entities/search", "Search", "Query", "Insert"))


@pytest.mark.extended
@pytest.mark.parametrize("name", NAMES)
def test_parsers_accept_their_seeds_and_refuse_changed_bytes_with_typed_errors(name):
    target, rng, accepted = TARGETS[name], random.Random(0), []
    for seed in target.seeds():
        with suppress(ElanusError):
            target.parse(seed)
            accepted.append(seed)
    assert accepted
    for _ in range(100):
        changed = bytearray(rng.choice(accepted))
        changed[rng.randrange(len(changed))] = rng.randrange(256)
        target.run(bytes(changed))


@pytest.mark.extended
@pytest.mark.soak
@pytest.mark.parametrize("name", NAMES)
def test_coverage_guided_fuzzing_finds_nothing(name):
    pytest.importorskip("atheris")
    command = [sys.executable, "-m", "tests.fuzz.parsers", name]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
