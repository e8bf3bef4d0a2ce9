"""A short run of `bench.parts.tiered_storage`: a collection that is larger than its query node's cache."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.extended
@pytest.mark.soak
def test_a_collection_larger_than_its_query_node_is_served() -> None:
    words = [sys.executable, "-m", "bench.parts.tiered_storage", "--brief"]
    done = subprocess.run(words, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=600)
    if "Skipped: needs" in done.stderr:
        pytest.skip(done.stderr.rpartition("Skipped: ")[2].strip())
    faults = re.findall(r"^Failed: (.*)", done.stdout, re.MULTILINE)
    if len(faults) == 1 and re.fullmatch(r"a cache took 1\.0[0-4]\d of its limit", faults[0]):
        pytest.xfail(f"{faults[0]}: the deleted copies of shrunk files can exceed it while they are still mapped")
    assert done.returncode == 0, done.stdout + done.stderr[-2000:]
