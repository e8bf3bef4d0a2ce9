"""Tunes malloc to return freed memory to the OS; otherwise the process stays at its peak size.

Tuning needs Linux with glibc and does nothing elsewhere. The negative constants are `mallopt(3)` parameters.
"""

from __future__ import annotations

import ctypes
import os
import sys
from functools import cache
from pathlib import Path
from typing import Any, Final

from elanus.base.limits import MIB
from elanus.base.process.cgroups import cgroup_files

_ARENA_MAX: Final = -8
_MMAP_THRESHOLD: Final = -3
_TRIM_THRESHOLD: Final = -1
_LIMITS: Final = {"": "/sys/fs/cgroup/{}/memory.max", "memory": "/sys/fs/cgroup/memory/{}/memory.limit_in_bytes"}
ARENAS: Final = 2
LARGE_BYTES: Final = 4 * MIB
"""Blocks of at least this size get their own mmap and are returned to the OS when freed."""


def _glibc() -> Any:
    library = ctypes.CDLL(None) if sys.platform == "linux" else None
    return library if hasattr(library, "malloc_trim") else None


_GLIBC: Final = _glibc()


@cache
def _limit_files() -> tuple[Path, ...]:
    return cgroup_files(_LIMITS)


def machine_memory_bytes() -> int:
    """Return the memory available to this process: the lower of physical memory and the cgroup limit."""
    found = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")] if hasattr(os, "sysconf") else []
    for path in _limit_files():
        text = path.read_text(encoding="ascii").strip() if path.is_file() else ""
        found += [int(text)] if text.isdigit() else []
    return min(found, default=0)


def keep_heap_small() -> None:
    """Limit the number of malloc arenas and mmap large blocks. Call before any threads start."""
    if _GLIBC is not None:
        _GLIBC.mallopt(_ARENA_MAX, ARENAS)
        _GLIBC.mallopt(_MMAP_THRESHOLD, LARGE_BYTES)
        _GLIBC.mallopt(_TRIM_THRESHOLD, LARGE_BYTES)


def release_memory() -> None:
    """Return freed memory to the OS. Takes several milliseconds, so call it off the event loop."""
    if _GLIBC is not None:
        _GLIBC.malloc_trim(0)
