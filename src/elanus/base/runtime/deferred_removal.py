"""POSIX removal on a file system that cannot remove or replace a file while it is open or mapped, as on Windows.

A file can be busy in two ways:

1. Elanus has it open or mapped, possibly for as long as a search runs. Such a file can still be renamed. So `remove`
   first renames every file to a tombstone, which frees its name at once, and deletes the tombstone when it can.
   Listings hide tombstones and adopt those of an earlier process, so their space comes back after a crash too.
2. Another program, such as a virus scanner or an indexer, holds it for a moment and allows no renaming. `remove` then
   only hides the name, and retries later. Like any removal that was not synced, a crash may undo this one.

`remove` never waits, so a busy file holds up no other. A call that needs the busy file itself waits for it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Final

from elanus.base.errors import DiskFullError, FileBusyError, StorageError
from elanus.base.runtime.interfaces import AppendFile, Files, ReadFile, Runtime, modified_ns
from elanus.base.runtime.periodic import Loop, LoopSchedule

TOMBSTONE_PREFIX: Final = ".removed-"
RETRY_INTERVAL_S: Final = 2.0
BUSY_ATTEMPTS_MAX: Final = 20
BUSY_PAUSE_S: Final = 0.025
"""Each pause is longer than the last by this much, so that a call waits for about five seconds in all."""
PENDING_MAX: Final = 65536
"""Beyond this, further tombstones wait for a listing, and further names cannot be hidden."""

_Names = list[str]
"""Alias needed because the method `list` shadows the builtin inside the class."""


class DeferredRemovalFiles:
    """`interfaces.Files` over files that raise FileBusyError. A server also calls `keep_removing`."""

    def __init__(self, files: Files, token: Callable[[], str], pause: Callable[[float], None]) -> None:
        """`token` returns a unique name, and `pause` blocks for some seconds."""
        self._files = files
        self._token = token
        self._pause = pause
        self._tombstones: set[str] = set()
        self._hidden: set[str] = set()
        self._hidden_lock = threading.Lock()
        """Held while a hidden name is removed, so that a late retry cannot remove a new file of that name."""

    @property
    def pending_count(self) -> int:
        """The number of removed files that still take space."""
        return len(self._tombstones) + len(self._hidden)

    def retry_removals(self) -> None:
        """Try once more to delete each file that was busy."""
        for path in sorted(self._hidden):
            with suppress(StorageError, DiskFullError):
                self._free_name(path)
        for tombstone in sorted(self._tombstones):
            self._delete_tombstone(tombstone)

    # --- removing ---------------------------------------------------------------------------------------------------
    def remove(self, path: str) -> None:
        if path in self._hidden:
            return
        try:
            self._move_aside(path)
        except FileBusyError:
            if len(self._hidden) >= PENDING_MAX:
                raise
            self._hidden.add(path)

    def _move_aside(self, path: str) -> None:
        """Free a name. Raises FileBusyError if another program holds the file."""
        tombstone = f"{path.rpartition('/')[0]}/{TOMBSTONE_PREFIX}{self._token()}"
        try:
            self._files.rename(path, tombstone)
        except FileNotFoundError:
            return
        except DiskFullError:
            self._files.remove(path)
        else:
            self._delete_tombstone(tombstone)

    def _delete_tombstone(self, tombstone: str) -> None:
        try:
            self._files.remove(tombstone)
        except StorageError:
            if len(self._tombstones) < PENDING_MAX:
                self._tombstones.add(tombstone)
        else:
            self._tombstones.discard(tombstone)

    def _free_name(self, path: str) -> None:
        """Finish the removal of `path`, if it is hidden. Raises FileBusyError."""
        if path in self._hidden:
            with self._hidden_lock:
                if path in self._hidden:
                    self._move_aside(path)
                    self._hidden.discard(path)

    def _when_free[T](self, call: Callable[[], T], *, new_name: str = "") -> T:
        """Repeat `call` while a file is busy, freeing `new_name` first. Raises FileBusyError if it stays busy."""
        for attempt in range(1, BUSY_ATTEMPTS_MAX):
            with suppress(FileBusyError):
                self._free_name(new_name)
                return call()
            self._pause(attempt * BUSY_PAUSE_S)
        self._free_name(new_name)
        return call()

    def _visible(self, path: str) -> str:
        if path in self._hidden:
            raise FileNotFoundError(path)
        return path

    # --- naming -----------------------------------------------------------------------------------------------------
    def create(self, path: str) -> AppendFile:
        return self._when_free(lambda: self._files.create(path), new_name=path)

    def link(self, source: str, target: str) -> None:
        self._when_free(lambda: self._files.link(self._visible(source), target), new_name=target)

    def rename(self, source: str, target: str) -> None:
        """Rename a file. A busy target is removed first, so a reader may find neither file."""

        def replace() -> None:
            try:
                self._files.rename(self._visible(source), target)
            except FileBusyError:
                self._move_aside(target)
                self._files.rename(source, target)

        self._when_free(replace, new_name=target)

    def make_directory(self, path: str) -> None:
        self._when_free(lambda: self._files.make_directory(path))

    def remove_directory(self, path: str) -> bool:
        """Remove a directory, unless it has files or busy remains of files."""
        return self._files.remove_directory(path)

    def sync_directory(self, path: str) -> None:
        self._files.sync_directory(path)

    # --- reading ----------------------------------------------------------------------------------------------------
    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        return self._when_free(lambda: self._files.read(self._visible(path), offset, length))

    def open(self, path: str) -> ReadFile:
        return self._when_free(lambda: self._files.open(self._visible(path)))

    def map(self, path: str) -> memoryview:
        return self._when_free(lambda: self._files.map(self._visible(path)))

    def size(self, path: str) -> int:
        return self._when_free(lambda: self._files.size(self._visible(path)))

    def modified_ns(self, path: str) -> int:
        return self._when_free(lambda: modified_ns(self._files, self._visible(path)))

    def exists(self, path: str) -> bool:
        return path not in self._hidden and self._files.exists(path)

    def list(self, path: str) -> _Names:
        hidden = set(self._hidden)  # Copied first: a name may be freed during the listing.
        names, prefix = [], f"{path.rstrip('/')}/"
        for name in self._when_free(lambda: self._files.list(path)):
            if name.startswith(TOMBSTONE_PREFIX):
                self._delete_tombstone(prefix + name)
            elif prefix + name not in hidden:
                names.append(name)
        return names

    def locked(self, path: str) -> AbstractContextManager[None]:
        return self._files.locked(path)

    def free_bytes(self, path: str) -> int:
        return self._files.free_bytes(path)


def keep_removing(runtime: Runtime) -> None:
    """Retry the runtime's deferred removals in the background, if its files defer any."""
    if isinstance(runtime.files, DeferredRemovalFiles):
        retry = partial(runtime.compute.run_io, runtime.files.retry_removals)
        Loop(runtime, "deferred removals", retry, LoopSchedule(RETRY_INTERVAL_S)).start()
