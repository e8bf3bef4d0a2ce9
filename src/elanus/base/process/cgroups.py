"""What the control groups of this process say (Linux): those that a container or a service is held to."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Final

_GROUPS: Final = Path("/proc/self/cgroup")


def group_files(names: Mapping[str, str]) -> tuple[Path, ...]:
    """A file of the process's own group, and the same of those around it; not all need be there. `names` has its path
    with `{}` for the group's, by the controller as it stands in a line of `cgroup(7)`: empty for the one hierarchy, a
    name for the older kind. Within a container the own group may be the root, while the process is told a path from
    outside."""
    lines = _GROUPS.read_text(encoding="utf-8").splitlines() if _GROUPS.is_file() else []
    found = []
    for _, kinds, name in (line.split(":", 2) for line in lines):
        own = PurePosixPath(name)
        for path in (names[kind] for kind in kinds.split(",") if kind in names):
            found += [Path(path.format(str(one).strip("/"))) for one in (own, *own.parents)]
    return tuple(found)
