"""Identifies and locks a data directory.

milvus-lite uses the same kind of path for its stores (`./notes.db`). Opening one as an empty Elanus store would make
its data look lost, so Elanus rejects them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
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


def lock_for_reading(directory: str) -> DirectoryLock:
    """Lock an existing store against writers. Raises InUseError if a writer holds it, or StorageError."""
    check_store_exists(directory)
    return _displace_helper(directory, partial(_acquire_for_reading, directory))


def take_lock(directory: str, *, make: bool = False) -> DirectoryLock:
    """Lock a directory like `DirectoryLock.acquire`. An embedded store's helper that has no client gives way."""
    return _displace_helper(directory, partial(_acquire_for_writing, directory, make))


def _acquire_for_reading(directory: str) -> DirectoryLock:
    """Share the lock file. A store that was shipped without it is locked by its catalog file instead."""
    if not (lock := DirectoryLock.acquire_existing(directory, shared=True)).held():
        lock = DirectoryLock.acquire_existing(directory, META_NAME, shared=True)
        with _released_on_error(lock):  # A writer may have come in between.
            DirectoryLock.acquire_existing(directory, shared=True).release()
    return lock


def _acquire_for_writing(directory: str, make: bool) -> DirectoryLock:
    with _released_on_error(lock := DirectoryLock.acquire(directory, make=make)):
        DirectoryLock.acquire_existing(directory, META_NAME, shared=False).release()
    return lock


@contextmanager
def _released_on_error(lock: DirectoryLock) -> Iterator[None]:
    try:
        yield
    except BaseException:
        lock.release()
        raise


def _displace_helper(directory: str, acquire: Callable[[], DirectoryLock]) -> DirectoryLock:
    with suppress(InUseError):
        return acquire()
    with suppress(StorageError):  # Without a usable runtime directory, this user has no helper.
        stop_helper(directory)
    return acquire()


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


def check_store_exists(directory: str) -> None:
    """Raise StorageError unless `directory` is an Elanus data directory that this user can read."""
    check_directory(directory)
    if not os.access(SYSTEM.native_path(f"{directory}/{META_NAME}"), os.R_OK):
        raise StorageError(
            f"cannot open {directory} read-only: it holds no Elanus store, or this user may not read it "
            "(its owner can share it with chmod -R a+rX)"
        )


def _advice(packages: str) -> str:
    return (
        f"Its data is intact, and {packages} open it. Choose another name here; 'elanus import' can copy "
        "the data if these packages are installed."
    )
