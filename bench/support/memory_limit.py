"""Limits a server's memory, page cache included, with a cgroup. Linux only, and usually only as root."""

from __future__ import annotations

import itertools
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

LIMITS: Final = ("memory.max", "memory.limit_in_bytes")

_GROUP_NUMBERS = itertools.count()
"""A comparison runs two servers at once, each in its own group."""


def create_cgroup(bytes_max: int) -> Path | None:
    """Create a memory cgroup below this process's. Return None if that is not possible."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, kinds, name = line.split(":", 2)
        base = Path("/sys/fs/cgroup") / kinds / name.strip("/")
        group = base / f"elanus-bench-{os.getpid()}-{next(_GROUP_NUMBERS)}"
        if kinds not in ("", "memory") or not base.is_dir():
            continue
        try:
            group.mkdir()
            set_limit(group, bytes_max)
        except OSError, StopIteration:
            if group.is_dir():
                group.rmdir()
            continue
        return group
    return None


def set_limit(group: Path, bytes_max: int) -> None:
    """Set a cgroup's limit. If its processes need more, cgroup v1 raises OSError, and v2 kills one of them."""
    limit = next(group / one for one in LIMITS if (group / one).exists())
    limit.write_text(str(bytes_max))


def in_cgroup(group: Path, command: Sequence[str]) -> list[str]:
    """Return a command that joins the cgroup and then runs this one."""
    return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs"), *command]


def evict_files(directory: Path) -> None:
    """Drop a directory's files from the page cache. A cgroup is not charged for pages that another one has read."""
    for path in filter(Path.is_file, directory.rglob("*")):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
