"""A process that ends with the one that started it, however that one ends. Linux sees to it, no other system does."""

from __future__ import annotations

import ctypes
import signal
import sys
from collections.abc import Callable

PR_SET_PDEATHSIG = 1  # of Linux's prctl


def end_with_parent(number: signal.Signals = signal.SIGTERM) -> Callable[[], None]:
    """For a child to call before anything else: this signal reaches it when its parent dies."""
    if sys.platform != "linux":
        return lambda: None
    system = ctypes.CDLL(None)
    return lambda: system.prctl(PR_SET_PDEATHSIG, number)
