"""Terminates a child process when its parent dies for any reason. Linux only."""

from __future__ import annotations

import ctypes
import signal
import sys
from collections.abc import Callable

PR_SET_PDEATHSIG = 1  # Linux prctl option


def end_with_parent(number: signal.Signals = signal.SIGTERM) -> Callable[[], None]:
    """Return a function that a child calls first, in order to receive signal `number` when its parent dies."""
    if sys.platform != "linux":
        return lambda: None
    system = ctypes.CDLL(None)
    return lambda: system.prctl(PR_SET_PDEATHSIG, number)
