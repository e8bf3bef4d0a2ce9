"""Tunes malloc to return freed memory to the OS; otherwise the process stays at its peak size.

Tuning needs Linux with glibc and does nothing elsewhere.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Final

from elanus.base.limits import MIB
from elanus.base.platform import SYSTEM
from elanus.base.platform.cgroups import cgroup_files

_LIMITS: Final = {"": "/sys/fs/cgroup/{}/memory.max", "memory": "/sys/fs/cgroup/memory/{}/memory.limit_in_bytes"}
_SOFT_LIMITS: Final = {"": "/sys/fs/cgroup/{}/memory.high"}
"""Above this, the kernel throttles a process instead of killing it. systemd sets it as `MemoryHigh`."""
ARENAS: Final = 2
LARGE_BYTES: Final = 4 * MIB
"""Blocks of at least this size get their own mmap and are returned to the OS when freed."""


@cache
def _limit_files() -> tuple[Path, ...]:
    return cgroup_files(_LIMITS) + cgroup_files(_SOFT_LIMITS)


def machine_memory_bytes() -> int:
    """Return the memory available to this process: the lower of physical memory and the cgroup limit."""
    found = [SYSTEM.physical_memory_bytes()]
    for path in _limit_files():
        text = path.read_text(encoding="ascii").strip() if path.is_file() else ""
        found += [int(text)] if text.isdigit() else []
    return min(found)


def keep_heap_small() -> None:
    """Limit the number of malloc arenas and mmap large blocks. Call before any threads start."""
    SYSTEM.limit_heap(ARENAS, LARGE_BYTES)


def release_memory() -> None:
    """Return freed memory to the OS. Takes several milliseconds, so call it off the event loop."""
    SYSTEM.trim_heap()
