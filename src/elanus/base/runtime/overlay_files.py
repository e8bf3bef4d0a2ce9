"""`interfaces.Files` that only reads the file system below it, and keeps every change in memory.

A read-only server recovers on it as any server does: the new head of each WAL, a catalog checkpoint or a removal of
garbage is seen by that process alone, and ends with it.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Sequence
from contextlib import AbstractContextManager
from posixpath import dirname, split
from typing import Any

from elanus.base.errors import StorageError
from elanus.base.runtime.interfaces import UNKNOWN_FREE_BYTES, AppendFile, Files, ReadFile


class _MemoryFile:
    """A file's content, which is also its `AppendFile` and its `ReadFile`."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._lock = threading.Lock()
        self._is_closed = False
        self.chunk_count = 0

    def content(self) -> bytes:
        with self._lock:
            self._parts = [b"".join(self._parts)]  # Joining one part copies nothing.
            return self._parts[0]

    def append(self, data: bytes | memoryview) -> None:
        self.gather((data,))

    def gather(self, parts: Sequence[bytes | memoryview]) -> None:
        self.sync()
        with self._lock:
            self._parts.append(b"".join(parts))

    def sync(self) -> None:
        if self._is_closed:
            raise StorageError("the handle is closed")

    def close(self) -> None:
        self._is_closed = True

    def read_chunks(self, offsets: Sequence[int], into: Sequence[memoryview]) -> None:
        content = memoryview(self.content())
        for offset, buffer in zip(offsets, into, strict=True):
            if offset + len(buffer) > len(content):
                raise StorageError(f"the file ends before offset {offset + len(buffer)}")
            buffer[:] = content[offset : offset + len(buffer)]
        with self._lock:
            self.chunk_count += len(offsets)


class OverlayFiles:
    """A copy-on-write view of `lower`. Thread-safe."""

    def __init__(self, lower: Files) -> None:
        self._lower = lower
        self._lock = threading.RLock()
        self._changes: dict[str, dict[str, _MemoryFile | str | None]] = {}
        """By directory and name: a new file, the lower path that the name stands for, or None if it was removed.
        A new directory stands for its own path."""
        self._named_locks: dict[str, Any] = {}

    def _find(self, path: str) -> _MemoryFile | str:
        """Return the file in memory, or its path in the lower file system. Raises FileNotFoundError if removed."""
        directory, name = split(path)
        found = self._changes.get(directory, {}).get(name, path)
        if found is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        return found

    def _require(self, path: str) -> _MemoryFile | str:
        if not self.exists(path):
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        return self._find(path)

    def _set(self, path: str, entry: _MemoryFile | str | None) -> None:
        directory, name = split(path)
        if entry is None and not self._lower.exists(path):
            self._changes.get(directory, {}).pop(name, None)
        else:
            self._changes.setdefault(directory, {})[name] = entry

    def _add(self, path: str, entry: _MemoryFile | str) -> None:
        with self._lock:
            self._require(dirname(path))
            if self.exists(path):
                raise FileExistsError(errno.EEXIST, "File exists", path)
            self._set(path, entry)

    # --- reading ----------------------------------------------------------------------------------------------------
    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        if isinstance(found := self._find(path), str):
            return self._lower.read(found, offset, length)
        return found.content()[offset : None if length is None else offset + length]

    def open(self, path: str) -> ReadFile:
        return self._lower.open(found) if isinstance(found := self._find(path), str) else found

    def map(self, path: str) -> memoryview:
        return self._lower.map(found) if isinstance(found := self._find(path), str) else memoryview(found.content())

    def size(self, path: str) -> int:
        return self._lower.size(found) if isinstance(found := self._find(path), str) else len(found.content())

    def exists(self, path: str) -> bool:
        directory, name = split(path)
        with self._lock:
            changes = self._changes.get(directory, {})
            return changes[name] is not None if name in changes else self._lower.exists(path)

    def list(self, path: str) -> list[str]:
        names = set(self._lower.list(path))
        with self._lock:
            changes = self._changes.get(path, {})
            return sorted(name for name in names | changes.keys() if changes.get(name, name) is not None)

    def free_bytes(self, path: str) -> int:
        return UNKNOWN_FREE_BYTES

    # --- changing ---------------------------------------------------------------------------------------------------
    def create(self, path: str) -> AppendFile:
        self._add(path, file := _MemoryFile())
        return file

    def link(self, source: str, target: str) -> None:
        self._add(target, self._require(source))

    def rename(self, source: str, target: str) -> None:
        with self._lock:
            entry = self._require(source)
            self._require(dirname(target))
            self._set(source, None)
            self._set(target, entry)

    def remove(self, path: str) -> None:
        with self._lock:
            self._set(path, None)

    def make_directory(self, path: str) -> None:
        with self._lock:
            while not self.exists(path) and dirname(path) != path:
                self._set(path, path)
                path = dirname(path)

    def remove_directory(self, path: str) -> bool:
        with self._lock:
            if is_removed := self.exists(path) and not self.list(path):
                self._set(path, None)
            return is_removed

    def sync_directory(self, path: str) -> None:
        self._require(path)

    def locked(self, path: str) -> AbstractContextManager[Any]:
        with self._lock:
            lock: AbstractContextManager[Any] = self._named_locks.setdefault(path, threading.Lock())
            return lock
