"""Stop signals are handled before the command line is imported."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

SIGNALLED_WHILE_IMPORTING = """
import os, signal, sys
from elanus.app.entry_point import main

class Signaller:
    def find_spec(self, name, path, target=None):
        if name == "elanus.app.cli":
            signal.raise_signal(number)
            sys.exit("the signal was lost")

number, process_id = map(int, sys.argv[1:3])
del sys.argv[1:3]
assert "numpy" not in sys.modules
os.getpid = lambda: process_id
signal.signal(number, signal.SIG_IGN)  # as a container's first process does by default
sys.meta_path.insert(0, Signaller())
main()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "number", "process_id", "code"),
    [("serve", signal.SIGINT, 2, 0), ("run", signal.SIGTERM, 1, 0), ("backup", signal.SIGTERM, 1, 143)],
)
def test_signal_during_the_imports_ends_the_process(command: str, number: int, process_id: int, code: int) -> None:
    words = [sys.executable, "-c", SIGNALLED_WHILE_IMPORTING, str(int(number)), str(process_id), command]
    done = subprocess.run(words, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (code, "")
