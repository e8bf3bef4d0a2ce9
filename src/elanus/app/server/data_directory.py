"""Identifies and locks a data directory.

milvus-lite uses the same kind of path for its stores (`./notes.db`). Opening one as an empty Elanus store would make
its data look lost, so Elanus rejects them.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from elanus.app.embedded_endpoint import stop_helper
from elanus.base.errors import InUseError, StorageError
from elanus.base.platform import SYSTEM
from elanus.base.process.directory_lock import DirectoryLock

META_NAME: Final = "meta.db"
"""The catalog file, which identifies an Elanus data directory."""
_LITE_DIRECTORY: Final = "collections"
_SQLITE_MAGIC: Final = b"SQLite format 3\0"


def lock_directory(directory: str) -> DirectoryLock:
    """Lock a data directory, creating it if missing. Raises InUseError, or StorageError as `check_directory` does."""
    check_directory(directory)
    return take_lock(directory, make=True)


def take_lock(directory: str, *, make: bool = False) -> DirectoryLock:
    """Lock a directory like `DirectoryLock.acquire`. An embedded store's helper that has no client gives way."""
    with suppress(InUseError):
        return DirectoryLock.acquire(directory, make=make)
    with suppress(StorageError):  # Without a usable runtime directory, this user has no helper.
        stop_helper(directory)
    return DirectoryLock.acquire(directory, make=make)


def is_of_milvus_lite(path: str) -> bool:
    """Return whether the path is a milvus-lite store, in either of its two formats."""
    path = SYSTEM.native_path(path)
    if os.path.isfile(path):
        with open(path, "rb") as file:
            return file.read(len(_SQLITE_MAGIC)) == _SQLITE_MAGIC
    return os.path.isdir(os.path.join(path, _LITE_DIRECTORY)) and not os.path.exists(os.path.join(path, META_NAME))


def check_directory(directory: str) -> None:
    """Raise StorageError, with advice, unless `directory` is or can become an Elanus data directory."""
    if os.path.isfile(SYSTEM.native_path(directory)):
        is_sqlite = is_of_milvus_lite(directory)
        whose = "an SQLite file, as milvus-lite 2 leaves" if is_sqlite else "a file"
        advice = _advice("pymilvus and 'milvus-lite<3'") if is_sqlite else "Choose a name that is not taken."
        raise StorageError(f"{directory} is {whose}, and Elanus keeps a store in a folder. {advice}")
    if is_of_milvus_lite(directory):
        advice = _advice("pymilvus and 'milvus-lite>=3'")
        raise StorageError(f"{directory} is a store of milvus-lite, which Elanus cannot read. {advice}")


def _advice(packages: str) -> str:
    return (
        f"Its data is intact, and {packages} open it. Choose another name here; 'elanus import' can copy "
        "the data if these packages are installed."
    )
