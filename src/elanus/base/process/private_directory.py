"""A per-user cache directory that other users cannot write to."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

from elanus.base.platform import SYSTEM


def private_cache_directory(name: str, environment: Mapping[str, str] | None = None) -> str | None:
    """Return the absolute path of the cache directory `name`, owned and writable only by this user; create it if
    needed.

    It lives under `$XDG_CACHE_HOME`, or else `~/.cache` (`%LOCALAPPDATA%` on Windows). Returns None if there is no home
    directory, the file system is read-only, or another user owns the directory. The cache may contain code, so a shared
    directory such as /tmp is never used.
    """
    given = os.environ if environment is None else environment
    base = given.get("XDG_CACHE_HOME") or SYSTEM.cache_home(given)
    if not os.path.isabs(base):
        return None
    parent = SYSTEM.absolute_path(f"{base}/elanus")
    folder = f"{parent}/{name}"
    try:
        os.makedirs(base, exist_ok=True)
        for path in (parent, folder):
            with suppress(FileExistsError):
                SYSTEM.make_private_directory(path)
            if not SYSTEM.is_private_directory(SYSTEM.canonical_path(path), others_may_read=True):
                return None
    except OSError:
        return None
    return folder if os.access(folder, os.W_OK) else None
