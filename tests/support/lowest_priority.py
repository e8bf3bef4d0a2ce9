"""Runs a command at the lowest CPU priority, until its parent dies: `python lowest_priority.py PROGRAM ARGUMENT...`.

A `preexec_fn` would make `subprocess` fork, and gRPC's fork handlers sometimes abort the child of a process that has
used a client.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from elanus.base.process.parent_death import end_with_parent

NICENESS: Final = 19
AT_LOWEST_PRIORITY: Final = (sys.executable, "-P", __file__)
"""The words to put before a command."""

if __name__ == "__main__":
    end_with_parent(signal.SIGKILL)()
    os.nice(NICENESS)
    if sys.platform == "linux":  # Linux divides CPU time among sessions first, then among their processes.
        os.setsid()
        with suppress(OSError):
            Path("/proc/self/autogroup").write_text(str(NICENESS))
    os.execv(sys.argv[1], sys.argv[1:])
