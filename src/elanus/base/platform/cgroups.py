"""Locates and reads the Linux cgroup files that limit this process, for example in a container or service."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path, PurePosixPath
from typing import Final

_GROUPS: Final = Path("/proc/self/cgroup")


def cgroup_files(names: Mapping[str, str]) -> tuple[Path, ...]:
    """Return the candidate paths of a control file in this process's cgroup and its ancestors. Some may not exist.

    `names` maps a controller, as listed in `cgroup(7)` (empty for cgroup v2, a name for v1), to a path template with
    `{}` for the group's path. Inside a container the process's own group may be mounted as the root even though the
    reported path is the host's.
    """
    lines = _GROUPS.read_text(encoding="utf-8").splitlines() if _GROUPS.is_file() else []
    found = []
    for _, kinds, name in (line.split(":", 2) for line in lines):
        own = PurePosixPath(name)
        for path in (names[kind] for kind in kinds.split(",") if kind in names):
            found += [Path(path.format(str(one).strip("/"))) for one in (own, *own.parents)]
    return tuple(found)


def read_counter(path: Path, *names: str) -> int:
    """Return the number that follows one of these names in a file, or 0."""
    return next((int(value) for name, value in pairwise(read_words(path)) if name in names), 0)


def read_words(path: Path) -> list[str]:
    """Return the words of one of the kernel's files, or none."""
    try:
        return path.read_text(encoding="ascii").split()
    except OSError:  # The system has no such file, or this process no descriptor to spare.
        return []
