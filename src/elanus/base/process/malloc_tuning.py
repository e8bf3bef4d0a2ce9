"""Tunes malloc to return freed memory to the OS; otherwise the process stays at its peak size.

Tuning needs Linux with glibc and does nothing elsewhere.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Final

from elanus.base.limits import MIB
from elanus.base.platform import SYSTEM
from elanus.base.platform.cgroups import cgroup_files, read_counter, read_words
from elanus.base.process.memory_usage import server_memory_bytes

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
    return min([SYSTEM.physical_memory_bytes(), *_read_limits().values()])


def page_cache_bytes() -> int:
    """Return the memory that the page cache can have: the machine's or a cgroup's, less what its processes hold.

    That includes shared memory, which the kernel counts as page cache although it cannot evict it.
    Where the system does not tell that, only this server's processes count.
    """
    physical_bytes = SYSTEM.physical_memory_bytes()
    sizes = [physical_bytes - (SYSTEM.total_anonymous_bytes() or server_memory_bytes())]
    for path, limit_bytes in _read_limits().items():
        if limit_bytes < physical_bytes:
            counters = path.with_name("memory.stat")
            held_bytes = read_counter(counters, "anon", "total_rss") or server_memory_bytes()  # cgroup v2, v1
            shared_bytes = read_counter(counters, "total_shmem") or read_counter(counters, "shmem")  # v1, v2
            sizes.append(limit_bytes - held_bytes - shared_bytes)
    return max(0, min(sizes))


def _read_limits() -> dict[Path, int]:
    """Return the limits of this process's cgroups, by their files."""
    limits = {path: int(words[0]) for path in _limit_files() if (words := read_words(path)) and words[0].isdigit()}
    for path, limit_bytes in limits.items():
        # A container does not see its parent groups, as in an ECS task. Only cgroup v1 reports their limit.
        inherited_bytes = read_counter(path.with_name("memory.stat"), "hierarchical_memory_limit")
        limits[path] = min(limit_bytes, inherited_bytes or limit_bytes)
    return limits


def keep_heap_small() -> None:
    """Limit the number of malloc arenas and mmap large blocks. Call before any threads start."""
    SYSTEM.limit_heap(ARENAS, LARGE_BYTES)


def release_memory() -> None:
    """Return freed memory to the OS. Takes several milliseconds, so call it off the event loop."""
    SYSTEM.trim_heap()
