"""The long tests run Ray without a network, and a time-out leaves none of its processes behind."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest
from tools.check_environments import ISOLATED, ROOT

PROGRAM = """
import subprocess, run_pipelines
run_pipelines.start_loopback()
daemon = subprocess.Popen(["sleep", "600"], start_new_session=True)
print(len(open("/proc/net/route").readlines()[1:]), "routes", flush=True)
try:
    run_pipelines.start_loopback()
except SystemExit as refusal:
    print(refusal, flush=True)
daemon.wait()
"""


@pytest.mark.extended
def test_an_isolated_program_has_no_network_and_ends_with_all_its_processes() -> None:
    if not shutil.which(ISOLATED[0]) or subprocess.run([*ISOLATED, "true"], capture_output=True).returncode:
        pytest.skip("needs util-linux and user namespaces")
    command = [*ISOLATED, sys.executable, "-c", PROGRAM]
    with subprocess.Popen(command, cwd=ROOT / "tools", stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "0 routes\n"
            assert "lo is up" in process.stdout.readline(), "only a new namespace is accepted"
        finally:
            process.kill()  # as `subprocess.run` does at its time-out
        process.communicate(timeout=60)  # The daemon shares the pipe, so it stays open while that lives.
