"""A per-user cache directory that other users cannot write to."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping
from contextlib import suppress

from elanus.base.platform import SYSTEM


def private_cache_directory(name: str, environment: Mapping[str, str] | None = None) -> str | None:
    """Return the absolute path of the cache directory `name`, owned and writable only by this user; create it if
    needed.

    It lives under `$XDG_CACHE_HOME`, or else `~/.cache` (`%LOCALAPPDATA%` on Windows). Returns None if there is no home
    directory, the file system is read-only, or another user owns the directory. The cache may contain code, so it must
    not be shared.
    """
    variables = os.environ if environment is None else environment
    base = variables.get("XDG_CACHE_HOME") or SYSTEM.cache_home(variables)
    if not os.path.isabs(base):
        return None
    parent = SYSTEM.absolute_path(f"{base}/elanus")
    directory = f"{parent}/{name}"
    try:
        os.makedirs(base, exist_ok=True)
        for path in (parent, directory):
            with suppress(FileExistsError):
                SYSTEM.make_private_directory(path)
            if not SYSTEM.is_private_directory(SYSTEM.canonical_path(path), others_may_read=True):
                return None
    except OSError:
        return None
    return directory if os.access(directory, os.W_OK) else None


def private_temporary_directory(name: str, shared: str = "") -> str | None:
    """Return a directory like `private_cache_directory`, but within `shared`, by default the temporary directory.

    Any user can take a name there first, so the parent must be a real directory that only this user can enter.
    """
    try:
        shared = shared or tempfile.gettempdir()
        os.makedirs(shared, exist_ok=True)
        parent = SYSTEM.absolute_path(f"{shared}/{os.path.basename(SYSTEM.runtime_home())}")
        for path in (parent, f"{parent}/{name}"):
            with suppress(FileExistsError):
                SYSTEM.make_private_directory(path)
            if not SYSTEM.is_private_directory(path):
                return None
    except OSError:
        return None
    return path if os.access(path, os.W_OK) else None
