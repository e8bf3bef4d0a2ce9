"""The memory measure that preceded `base.process.memory_budget`."""

from __future__ import annotations

import os

from elanus.base.process.malloc_tuning import machine_memory_bytes
from elanus.base.process.memory_usage import anonymous_bytes


def memory_share() -> float:
    """Return the fraction of the available memory that this process uses, or 0 if the OS does not report it."""
    return anonymous_bytes(os.getpid()) / max(machine_memory_bytes(), 1)
