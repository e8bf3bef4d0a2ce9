"""A per-user cache directory that other users cannot write to."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

_OTHERS_MAY_WRITE: Final = 0o022


def private_cache_directory(name: str, environment: Mapping[str, str] | None = None) -> str | None:
    """Return the absolute path of the cache directory `name`, owned and writable only by this user; create it if
    needed.

    It lives under `$XDG_CACHE_HOME`, or else `~/.cache`. Returns None if there is no home directory, the file system is
    read-only, or another user owns the directory. The cache may contain code, so a shared directory such as /tmp is
    never used.
    """
    given = os.environ if environment is None else environment
    base = given.get("XDG_CACHE_HOME") or _joined(given.get("HOME"), ".cache")
    if base is None or not os.path.isabs(base):
        return None
    folder = Path(base, "elanus", name)
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError:
        return None
    return str(folder) if all(map(_is_ours, (folder, folder.parent))) and os.access(folder, os.W_OK) else None


def _joined(home: str | None, name: str) -> str | None:
    return os.path.join(home, name) if home else None


def _is_ours(folder: Path) -> bool:
    found = folder.stat()
    return found.st_uid == os.geteuid() and not found.st_mode & _OTHERS_MAY_WRITE
