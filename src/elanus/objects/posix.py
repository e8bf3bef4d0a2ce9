"""The ObjectStore of a local directory.

An object is written to a temporary file on the same volume, synced, and then hard-linked to its name. Unlike rename,
link fails if the name exists, so exactly one of several writers wins and no object is replaced. `put` returns only
after syncing the directory has made the name durable. At worst a crash leaves a temporary file, which the next open
removes, or an object whose put was never acknowledged.

Each object is a file and each key prefix a directory. Names with a dot are files and names without are directories; an
object whose last component has no dot gets the suffix `.object` on disk. So listing needs no stat call per entry.

Three cases need care:

1. Two writers put the same bytes. The first has linked but not yet synced the directory when the second finds its bytes
   there. So the second also syncs the directory before it returns.
2. A sync fails. The kernel may have marked the pages clean, so a retry could succeed without writing anything. The
   store therefore rejects all further puts; reads continue.
3. A directory under `collection/` is removed with its last object, so a writer may find that its directory is gone or
   was recreated. It creates the directory again, and makes the path durable only after the link, when the directory
   can no longer be removed.

On file systems without hard links, the temporary file is renamed after checking that the name is unused. A machine-wide
file lock makes the two steps atomic.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from elanus.base.errors import DiskFullError, NoHardLinksError, StorageError, UnavailableError, check
from elanus.base.limits import KIB, MIB
from elanus.base.lru import LruCache
from elanus.base.runtime.interfaces import AppendFile, Files, Runtime, is_absolute, modified_ns
from elanus.base.runtime.thread_pools import thread_lock
from elanus.model.segment import FileRef
from elanus.objects.paths import COLLECTIONS_PREFIX
from elanus.objects.store import (
    KEY_LENGTH_MAX,
    Content,
    FileVersion,
    ObjectExistsError,
    ObjectInfo,
    ObjectNotFoundError,
    ReadChunks,
    UserKey,
    buffers,
    check_key,
    check_readable_key,
    is_key,
    size_of,
)

TEMPORARY_DIRECTORY: Final = ".temporary"
_NAMING: Final = "naming"
"""Lock file for publishing by rename. The name cannot collide with a writer token."""
_PLAIN_ENDING: Final = ".object"
_COMPARE_BYTES: Final = 4 * MIB
LARGE_OBJECT_BYTES: Final = 128 * KIB
"""An object of this size or more is refused if it would cut into the store's `headroom_bytes`."""
KNOWN_DIRECTORIES_MAX: Final = 65536
NAMING_ATTEMPTS_MAX: Final = 16
"""Attempts to link an object into a directory that concurrent deletes keep removing."""


_Keys = list[str]
"""Alias needed because the method `list` shadows the builtin inside the class."""


OnFailure = Callable[[StorageError], None]


async def open_posix(
    runtime: Runtime,
    root: str,
    on_failure: OnFailure | None = None,
    *,
    shared: bool = False,
    headroom_bytes: int = 0,
) -> PosixObjectStore:
    """Open the store in the absolute directory `root` and remove leftover temporary files.

    `on_failure` is called once, on the event loop, when the store starts rejecting puts. One process owns the directory
    unless `shared` is set; temporary files may then be in use by other processes and are left alone.

    Large objects must leave `headroom_bytes` free: a compaction that filled the disk could not write the manifest that
    releases its inputs.
    """
    store = PosixObjectStore(runtime, root, on_failure, headroom_bytes)
    await runtime.compute.run_io(store.prepare, shared)
    return store


class _TemporaryFile:
    """The file of a stream. All methods block. `remove` waits for a call whose caller was cancelled, and ends all."""

    def __init__(self, files: Files, path: str) -> None:
        self._files = files
        self._path = path
        self._lock = thread_lock()
        self._file: AppendFile | None = None
        self._is_removed = False

    def append(self, chunk: memoryview) -> None:
        with self._lock:
            if not self._is_removed:
                self._open().append(chunk)

    def finish(self, publish: Callable[[str], None]) -> None:
        """Make the content durable, and call `publish` with the file's path."""
        with self._lock:
            if not self._is_removed:
                self._open().sync()
                self._open().close()
                publish(self._path)

    def remove(self) -> None:
        with self._lock:
            self._is_removed = True
            if self._file is not None:
                self._file.close()
            self._files.remove(self._path)

    def _open(self) -> AppendFile:
        self._file = self._file or self._files.create(self._path)
        return self._file


class PosixObjectStore:
    """An ObjectStore in a local directory. Create it with `open_posix`."""

    def __init__(
        self,
        runtime: Runtime,
        root: str,
        on_failure: OnFailure | None = None,
        headroom_bytes: int = 0,
    ) -> None:
        check(is_absolute(root), f"{root!r} is not an absolute path")
        self._runtime = runtime
        self._files = runtime.files
        self._root = root.rstrip("/")
        self._temporary = f"{self._root}/{TEMPORARY_DIRECTORY}"
        self._pruned_below = f"{self._root}/{COLLECTIONS_PREFIX}"
        self._directories: LruCache[str, None] = LruCache(KNOWN_DIRECTORIES_MAX)
        """Directories whose paths are known to be durable."""
        self._removing: list[str] = []
        """Directories that a thread may have removed without yet taking them out of `_directories`."""
        self._is_sole_writer = False
        self._failure: str | None = None
        self._on_failure = on_failure
        self._headroom_bytes = headroom_bytes

    def prepare(self, shared: bool) -> None:
        """Create the directories and, unless `shared`, remove temporary files left by a crash. Blocking."""
        self._is_sole_writer = not shared
        self._files.make_directory(self._temporary)
        self._files.sync_directory(self._root.rpartition("/")[0] or "/")
        for name in () if shared else self._files.list(self._temporary):
            with suppress(StorageError):  # It only takes space, and may be another program's directory.
                self._files.remove(f"{self._temporary}/{name}")

    # --- operations -------------------------------------------------------------------------------------------------
    async def put(self, key: str, data: Content) -> None:
        await self._write(partial(self._put, key, data))

    async def put_stream(self, key: str, size_bytes: int, read_chunks: ReadChunks) -> None:
        """Implement `StreamingStore`."""
        check_key(key)
        file = _TemporaryFile(self._files, f"{self._temporary}/{self._runtime.random.token()}")
        try:
            await self._write(partial(self._check_headroom, size_bytes))
            async for chunk in read_chunks():
                await self._write(partial(file.append, memoryview(chunk)))
            await self._write(partial(file.finish, partial(self._publish_stream, key)))
        finally:
            await self._runtime.compute.run_io(file.remove)

    async def try_copy(self, file: FileRef, key: str) -> bool:
        """Add a hard link."""
        return self._failure is None and await self._write(partial(self._link, file, key))

    async def _write[T](self, blocking_call: Callable[[], T]) -> T:
        try:
            return await self._runtime.compute.run_io(self._guard, blocking_call)
        except StorageError as error:
            if self._on_failure is not None:
                notify, self._on_failure = self._on_failure, None
                notify(error)
            raise

    async def get(self, key: str) -> bytes:
        return await self._runtime.compute.run_io(self._read, key, 0, None)

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        return await self._runtime.compute.run_io(self._read, key, offset, length)

    async def list(self, prefix: str) -> list[str]:
        return await self._runtime.compute.run_io(self._list, prefix)

    async def delete(self, key: str) -> None:
        check_key(key)
        await self._runtime.compute.run_io(self._delete, self._path(key))

    async def stat(self, key: str) -> ObjectInfo | None:
        return await self._runtime.compute.run_io(self._stat, key)

    async def read_version(self, key: str) -> FileVersion | None:
        return await self._runtime.compute.run_io(self._read_version, key)

    async def list_versions(self, directory: str, count_max: int) -> dict[str, FileVersion]:
        return await self._runtime.compute.run_io(self._list_versions, directory, count_max)

    async def map(self, key: str) -> memoryview:
        return await self._runtime.compute.run_io(self._map, key)

    def local_path(self, key: str) -> str | None:
        return self._path(key)

    # --- blocking implementations -----------------------------------------------------------------------------------
    def _guard[T](self, write: Callable[[], T]) -> T:
        """Run a write, unless an earlier one has failed."""
        if self._failure is not None:
            raise StorageError(f"the object store takes no more writes: {self._failure}")
        try:
            return write()
        except StorageError as error:
            self._failure = error.message
            raise

    def _put(self, key: str, data: Content) -> None:
        check_key(key)
        path = self._path(key)
        taken = self._files.exists(path) or not self._write_and_name(path, data)
        if taken and not self._same_bytes(path, data):
            raise ObjectExistsError(f"object {key} exists with other bytes")
        self._sync_name(path.rpartition("/")[0])

    def _publish_stream(self, key: str, temporary: str) -> None:
        path = self._path(key)
        try:
            self._name_in_directory(temporary, path)
        except FileExistsError:
            if not self._same_bytes(path, self._files.map(temporary)):
                raise ObjectExistsError(f"object {key} exists with other bytes") from None
        self._sync_name(path.rpartition("/")[0])

    def _link(self, file: FileRef, key: str) -> bool:
        check_key(key)
        path, temporary = self._path(key), f"{self._temporary}/{self._runtime.random.token()}"
        if self._stat(file.key) != ObjectInfo(file.key, file.size_bytes):
            return False
        try:
            self._files.link(self._path(file.key), temporary)
            self._name_in_directory(temporary, path)
        except NoHardLinksError, FileNotFoundError, FileExistsError, StorageError:
            return False  # A put explains the failure, or finds that an earlier attempt stored these bytes.
        finally:
            self._files.remove(temporary)
        self._sync_name(path.rpartition("/")[0])
        return True

    def _write_and_name(self, path: str, data: Content) -> bool:
        """Write the file and return whether its name was unused. The content is then durable, the name not yet."""
        self._check_headroom(size_of(data))
        temporary = f"{self._temporary}/{self._runtime.random.token()}"
        try:
            file = self._files.create(temporary)
            try:
                file.gather(list(buffers(data)))
                file.sync()
            finally:
                file.close()
            self._name_in_directory(temporary, path)
        except FileExistsError:
            return False
        finally:
            self._files.remove(temporary)
        return True

    def _check_headroom(self, size_bytes: int) -> None:
        is_checked = self._headroom_bytes and size_bytes >= LARGE_OBJECT_BYTES
        if is_checked and self._files.free_bytes(self._root) < size_bytes + self._headroom_bytes:
            raise DiskFullError(f"no space left on the disk for a file of {size_bytes} bytes")

    def _name_in_directory(self, temporary: str, path: str) -> None:
        """Name the file, creating its directory if needed. Raises FileExistsError if the name is taken."""
        directory = path.rpartition("/")[0]
        for attempt in range(NAMING_ATTEMPTS_MAX):
            if attempt or directory not in self._directories:
                with suppress(FileNotFoundError, FileExistsError):  # A parent was removed meanwhile.
                    self._files.make_directory(directory)
            with suppress(FileNotFoundError):
                return self._take_name(temporary, path)
        raise UnavailableError(f"the directory {directory} is removed whenever it is created")

    def _take_name(self, temporary: str, path: str) -> None:
        """Publish the temporary file under `path`. Raises FileExistsError if the name exists."""
        try:
            self._files.link(temporary, path)
        except NoHardLinksError:
            with self._files.locked(f"{self._temporary}/{_NAMING}"):
                if self._files.exists(path):
                    raise FileExistsError(path) from None
                self._files.rename(temporary, path)

    def _same_bytes(self, path: str, data: Content) -> bool:
        """Return whether the file holds exactly these bytes; False if it was just deleted."""
        try:
            if self._files.size(path) != size_of(data):
                return False
            offset = 0
            for view in buffers(data):
                for start in range(0, view.nbytes, _COMPARE_BYTES):
                    chunk = view[start : start + _COMPARE_BYTES]
                    if self._files.read(path, offset, chunk.nbytes) != chunk:
                        return False
                    offset += chunk.nbytes
        except FileNotFoundError:
            return False
        return True

    def _sync_name(self, directory: str) -> None:
        """Make the entries of a directory, and the path to it, durable."""
        try:
            self._sync_path(directory)
            self._files.sync_directory(directory)
        except FileNotFoundError:
            return  # The object was deleted already, and its directory with it.
        except DiskFullError as error:
            raise StorageError(f"the object's name may not be durable: {error.message}") from error

    def _sync_path(self, directory: str) -> None:
        """Sync the parents of a directory, once per process: it may have been created just before a crash.

        A directory that another process may remove and recreate is never assumed to be durable."""
        if directory not in self._removing and directory in self._directories:
            return
        parent = directory
        while len(parent) > len(self._root):
            parent = parent.rpartition("/")[0]
            self._files.sync_directory(parent)
        if self._is_sole_writer or not directory.startswith(self._pruned_below):
            self._directories.put(directory, None)

    def _delete(self, path: str) -> None:
        self._files.remove(path)
        self._prune(path.rpartition("/")[0])

    def _prune(self, directory: str) -> None:
        """Remove a directory under `collection/` if it is empty, and then each parent that becomes empty."""
        while directory.startswith(self._pruned_below):
            self._removing.append(directory)
            try:
                if not self._files.remove_directory(directory):
                    return
                self._directories.pop(directory)
            finally:
                self._removing.remove(directory)
            directory = directory.rpartition("/")[0]

    def _read(self, key: str, offset: int, length: int | None) -> bytes:
        path = self._path(key)
        try:
            return self._files.read(path, offset, length)
        except FileNotFoundError:
            raise ObjectNotFoundError(f"object {key} not found") from None

    def _map(self, key: str) -> memoryview:
        path = self._path(key)
        try:
            return self._files.map(path)
        except FileNotFoundError:
            raise ObjectNotFoundError(f"object {key} not found") from None

    def _stat(self, key: str) -> ObjectInfo | None:
        try:
            return ObjectInfo(key, self._files.size(self._path(key)))
        except FileNotFoundError:
            return None

    def _read_version(self, key: str) -> FileVersion | None:
        path = self._path(key)
        try:
            return FileVersion(self._files.size(path), str(modified_ns(self._files, path)))
        except FileNotFoundError:
            return None

    def _list_versions(self, directory: str, count_max: int) -> dict[str, FileVersion]:
        versions: dict[str, FileVersion] = {}
        pending = [directory + name for name in self._files.list(f"{self._root}/{directory}".rstrip("/"))]
        while pending and len(versions) <= count_max:
            key = pending.pop()
            path = f"{self._root}/{key}"
            if len(key) <= KEY_LENGTH_MAX and (names := self._files.list(path)):
                pending += (f"{key}/{name}" for name in names)
            elif os.path.isdir(path):
                versions[f"{key}/"] = FileVersion(0)
            else:
                with suppress(FileNotFoundError):
                    versions[key] = FileVersion(self._files.size(path), str(modified_ns(self._files, path)))
        return versions

    def _list(self, prefix: str) -> _Keys:
        directory, _, start = prefix.rpartition("/")
        if "." in directory:
            return []
        found: _Keys = []
        self._walk(f"{directory}/" if directory else "", start, found)
        return sorted(found)

    def _walk(self, directory: str, start: str, found: _Keys) -> None:
        """Collect the keys below `directory` ('' or ending in '/') whose rest starts with `start`."""
        path = f"{self._root}/{directory}".rstrip("/")
        names = self._files.list(path)
        if not names and self._is_sole_writer:
            self._prune(path)  # Left by a crash or by an earlier release.
        for name in names:
            if name.startswith("."):
                continue
            if "." in name:
                rest = name.removesuffix(_PLAIN_ENDING)
                if rest.startswith(start) and is_key(directory + rest):  # Any other file is another program's.
                    found.append(directory + rest)
            elif name.startswith(start):
                self._walk(f"{directory}{name}/", "", found)

    def _path(self, key: str) -> str:
        check_readable_key(key)
        if isinstance(key, UserKey):
            return f"{self._root}/{key}"
        check(not key.endswith(_PLAIN_ENDING), f"object keys do not end in {_PLAIN_ENDING}: {key!r}")
        ending = "" if "." in key.rpartition("/")[2] else _PLAIN_ENDING
        return f"{self._root}/{key}{ending}"
