"""The process pool replaces a process that exits cleanly, even while no other one is running."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.platforms import needs_shared_ports

SCRIPT = """
import os, signal, sys, time
from pathlib import Path
from elanus.app.prefork.process_pool import ProcessPool, SupervisedProcess

ended = Path(sys.argv[1])

def first():
    keeper.announce_ready(b"it serves")
    if ended.exists():
        os._exit(5)
    while not ended.with_name("killed").exists():
        time.sleep(0.01)
    time.sleep(0.1)
    ended.touch()
    os._exit(0)

def second():
    ended.with_name("killed").touch()
    os.kill(os.getpid(), signal.SIGKILL)

keeper = ProcessPool(lambda _: [SupervisedProcess("2", second)])
keeper.run(SupervisedProcess("1", first))
"""


@pytest.mark.extended
@needs_shared_ports
def test_cleanly_exited_process_is_replaced_while_other_is_down(tmp_path: Path) -> None:
    command = [sys.executable, "-c", SCRIPT, str(tmp_path / "ended")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert "process 1 ended with code 0; starting it again" in done.stderr
    assert done.returncode == 5, "that one has said why"
