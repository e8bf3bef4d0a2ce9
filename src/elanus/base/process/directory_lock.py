"""A writer's exclusive lock on a directory, or a reader's shared one: a lock on a file that is never unlinked.

The design avoids these failures, each observed on Linux:

1. The lock belongs to the open file, which a forked child shares. The child would believe it owns the store, and an
   idle child would hold the lock after its parent exits. So every append compares the pid (`held`), the child closes
   its descriptor at fork, and `release` unlocks before closing.
2. A lock file that is unlinked and re-created grants a second lock. So it is never unlinked, and the inode behind the
   path is verified after locking.
3. A file system without locks, such as a network share mounted without them, is rejected. There is no safe fallback:
   record locks are missing wherever flock is, and a plain marker file either outlives its process or is stolen from a
   live one.
"""

from __future__ import annotations

import os
import weakref
from contextlib import ExitStack, suppress
from typing import Final

from elanus.base.errors import InUseError, StorageError
from elanus.base.platform import SYSTEM

LOCK_FILE_NAME: Final = "LOCK"
_PID_BYTES_MAX: Final = 32


class DirectoryLock:
    """This process's lock on a directory, held until `release` or process exit."""

    __slots__ = ("__weakref__", "_descriptor", "_directory", "_pid")

    def __init__(self, descriptor: int, directory: str) -> None:
        self._descriptor = descriptor
        self._directory = directory
        self._pid = os.getpid()
        _live.add(self)

    @classmethod
    def acquire(cls, directory: str, *, make: bool = False) -> DirectoryLock:
        """Lock a directory, creating it first, for its owner alone, if `make` is set.

        Raises InUseError, naming the holder's pid, if a live process holds the lock. Raises StorageError if the
        directory is not writable or its file system does not support locks.
        """
        path = f"{directory}/{LOCK_FILE_NAME}"
        try:
            if make:
                os.makedirs(SYSTEM.native_path(directory), 0o700, exist_ok=True)
            while True:
                descriptor = SYSTEM.open(path, os.O_RDWR | os.O_CREAT)
                try:
                    _lock(descriptor, directory)
                    if _same_file(descriptor, path):
                        os.ftruncate(descriptor, 0)
                        os.write(descriptor, f"{os.getpid()}\n".encode())
                        return cls(descriptor, directory)
                except BaseException:
                    os.close(descriptor)
                    raise
                os.close(descriptor)
        except OSError as error:
            raise StorageError(
                f"cannot write to the directory {directory} ({error.strerror}): choose another directory, or "
                "grant this process write access"
            ) from error

    @classmethod
    def acquire_existing(cls, directory: str, name: str = LOCK_FILE_NAME, *, shared: bool) -> DirectoryLock:
        """Lock a directory by one of its files, without changing anything. Raises InUseError.

        The result is not `held` if the file is missing or unreadable, or its file system has no locks.
        """
        with ExitStack() as unless_locked, suppress(OSError, StorageError):
            # NFS grants an exclusive lock only on a file that is open for writing.
            descriptor = SYSTEM.open(f"{directory}/{name}", os.O_RDONLY if shared else os.O_RDWR)
            unless_locked.callback(os.close, descriptor)
            _lock(descriptor, directory, shared=shared)
            unless_locked.pop_all()
            return cls(descriptor, directory)
        return cls(-1, directory)

    def held(self) -> bool:
        """Return whether this process holds the lock: false after release and in a forked child. Takes under 0.2 us."""
        return self._descriptor >= 0 and os.getpid() == self._pid

    def check(self) -> None:
        """Raise InUseError unless `held`. Called before every append."""
        if not self.held():
            raise InUseError(f"{self._directory}: this process (pid {os.getpid()}) does not hold the directory's lock")

    def release(self) -> None:
        """Release the lock. Idempotent; in a forked child it only closes the inherited descriptor."""
        if self._descriptor >= 0:
            if os.getpid() == self._pid:
                SYSTEM.unlock(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1


def _lock(descriptor: int, directory: str, *, shared: bool = False) -> None:
    """Take the lock. Raises InUseError if another process holds it, StorageError if locks are unsupported."""
    try:
        SYSTEM.lock(descriptor, wait=False, shared=shared)
    except BlockingIOError:
        with suppress(BlockingIOError):
            SYSTEM.lock(descriptor, wait=False, shared=True)
            SYSTEM.unlock(descriptor)
            raise InUseError(
                f"{directory} is in use by a process that has opened it read-only: close it first"
            ) from None
        holder = SYSTEM.read_at(descriptor, _PID_BYTES_MAX, 0).decode(errors="replace").strip() or "unknown"
        raise InUseError(f"{directory} is in use by process {holder}") from None
    except OSError as error:
        raise locks_unsupported_error(directory, error) from error


def locks_unsupported_error(location: str, error: OSError) -> StorageError:
    """Return the error for a file system that does not support locks."""
    return StorageError(
        f"the file system of {location} cannot lock files ({error.strerror}), so two processes could write there at"
        " once: keep the data on a local disk, or mount the share with locks (NFS) or with nobrl (SMB)"
    )


def _same_file(descriptor: int, path: str) -> bool:
    try:
        named = os.stat(SYSTEM.native_path(path))
    except FileNotFoundError:
        return False
    mine = os.fstat(descriptor)
    return (mine.st_dev, mine.st_ino) == (named.st_dev, named.st_ino)


_live: weakref.WeakSet[DirectoryLock] = weakref.WeakSet()


def _drop_in_child() -> None:
    for lock in list(_live):
        lock.release()


SYSTEM.after_fork(_drop_in_child)
