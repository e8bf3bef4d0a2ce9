"""The cache directory of a query node that was started without `cluster.cache`.

It is `query-<cluster id>/<number>` in the user's cache directory. A node locks the first free number, so nodes on one
machine never share a directory, and one that restarts finds the files of a predecessor. The directories of stopped
nodes are left for such successors, except for the files that may hold erased rows.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from elanus.base.errors import InUseError, StorageError
from elanus.base.process.directory_lock import DirectoryLock
from elanus.base.process.private_directory import private_cache_directory
from elanus.base.runtime.interfaces import Files

NODES_PER_MACHINE_MAX: Final = 256


class DefaultCache:
    """A locked `directory`, with the cached objects in `objects_directory`."""

    def __init__(self, files: Files, cluster_id: str) -> None:
        """Lock a directory. Raises StorageError if there is none that this process can write to. Blocking."""
        root = private_cache_directory(f"query-{cluster_id}")
        if root is None:
            raise StorageError("this user has no writable cache directory")
        self._files = files
        self._directories = [f"{root}/{number}" for number in range(NODES_PER_MACHINE_MAX)]
        for directory in self._directories:
            with suppress(InUseError):
                self._lock = DirectoryLock.acquire(directory, make=True)
                self.directory = directory
                self.objects_directory = f"{directory}/objects"
                return
        raise StorageError(f"{NODES_PER_MACHINE_MAX} query nodes use {root} already")

    def release(self) -> None:
        """Leave the directory to a successor."""
        self._lock.release()

    def list_abandoned(self) -> list[str]:
        """Return the paths of the cached files in the directories that no node has locked. Blocking."""
        paths: list[str] = []
        for directory in self._directories:
            objects = f"{directory}/objects"
            if directory != self.directory and self._files.exists(objects):
                # Listed before the lock, which is thus too brief to turn a starting node away.
                names = self._files.list(objects)
                with suppress(InUseError):
                    DirectoryLock.acquire_existing(directory, shared=True).release()
                    paths += [f"{objects}/{name}" for name in names]
        return paths
