"""Terminates a child process when its parent dies for any reason. Linux only."""

from __future__ import annotations

import signal
from collections.abc import Callable

from elanus.base.platform import SYSTEM


def end_with_parent(number: signal.Signals = signal.SIGTERM) -> Callable[[], None]:
    """Return a function that a child calls first, in order to receive signal `number` when its parent dies."""
    return SYSTEM.end_with_parent(number)
