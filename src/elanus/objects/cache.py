"""A size-limited local disk cache in front of a remote object store.

Objects are immutable, so a cached copy is either correct or damaged, and nothing needs invalidation. An object that is
read or mapped whole is downloaded once, concurrent readers wait for the same download, and the file is then mapped, so
all readers share one copy in the OS page cache. The least recently used files are evicted when a new one would exceed
the limit.

A mapping outlives the unlinking of its file, and the disk space is freed only with the last mapping. So long-term users
pin their files (`PinningStore`): a pinned copy stays, and counts towards the limit, until it is unmapped and unpinned.
For unpinned mappings the limit covers only linked files, so the volume should have spare capacity.

The directory can be wiped at any time, even while in use, and is then refilled. Each file name includes the checksum of
its content, which is verified on first use after a start. A damaged or partial copy is downloaded again and never
served.

An object that another process deletes stays readable here until it is evicted or purged. That is fine for files that a
manifest lists, but not for the WAL, which therefore reads the remote store directly.

Small objects are also cached in memory, up to `memory_bytes_max`. Puts, deletes, lists and stats go to the remote
store. A put does not populate the cache, because writers rarely read their own objects.

A cached object is the file `<root>/<hash of the key>-<length>-<CRC-32>.copy`, which holds exactly its bytes.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections import Counter, OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from elanus.base.crc32 import crc32
from elanus.base.errors import CorruptedError, DiskFullError, ElanusError, OutcomeUnknownError, StorageError, check
from elanus.base.limits import GIB, MIB
from elanus.base.lru import LruCache
from elanus.base.runtime.interfaces import Runtime, is_absolute
from elanus.base.runtime.tasks import create_detached_future, settle
from elanus.model.segment import FileRef
from elanus.objects import paths
from elanus.objects.store import (
    Content,
    CopyingStore,
    ObjectInfo,
    ObjectNotFoundError,
    ObjectStore,
    check_key,
    check_readable_key,
)

_Keys = list[str]
"""Alias needed because the method `list` shadows the builtin inside the class."""

_COPY: Final = re.compile(r"([0-9a-f]{40})-(\d+)-([0-9a-f]{8})\.copy")
_TEMPORARY: Final = ".part"
_FETCH_BYTES: Final = 4 * MIB
_FETCHES_AT_ONCE: Final = 4
"""Concurrent range requests per object. Each range is buffered in memory until it is written."""
_CHECK_BYTES: Final = 8 * MIB
_PINNED_SHARE: Final = 15 / 16
"""Fraction of the limit that may be pinned. The rest is for occasional reads."""


class CacheLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Size limits of the cache.

    `disk_bytes_max` limits all files together; a larger object is served from memory and not cached. `memory_bytes_max`
    limits the in-memory cache of objects up to `memory_object_bytes_max` each.
    """

    disk_bytes_max: int = 16 * GIB
    memory_bytes_max: int = 64 * MIB
    memory_object_bytes_max: int = 256 * 1024


class _Copy(NamedTuple):
    """A file in the cache directory."""

    path: str
    size_bytes: int
    checksum: int


class CachedObjectStore:
    """An `ObjectStore` that caches another one. Create it with `open_cache`."""

    def __init__(self, runtime: Runtime, remote: ObjectStore, root: str, limits: CacheLimits) -> None:
        check(is_absolute(root), f"{root!r} is not an absolute path")
        self._runtime = runtime
        self._files = runtime.files
        self._remote = remote
        self._root = root.rstrip("/")
        self._limits = limits
        self._copies: OrderedDict[str, _Copy] = OrderedDict()
        """Cached files by key hash, least recently used first."""
        self._pins: Counter[str] = Counter()
        """Pin counts by key hash."""
        self._verified: set[str] = set()
        self._small: LruCache[str, bytes] = LruCache(bytes_max=limits.memory_bytes_max, budget=runtime.memory)
        self._fetching: dict[str, asyncio.Future[memoryview]] = {}
        self.disk_bytes = 0
        """Total size of the cached files, including downloads in progress."""
        self.hits = 0
        self.misses = 0

    def prepare(self) -> None:
        """Adopt the files of an earlier process, in arbitrary LRU order, and remove partial ones. Blocking."""
        self._files.make_directory(self._root)
        for name in self._files.list(self._root):
            path = f"{self._root}/{name}"
            match = _COPY.fullmatch(name)
            if match is not None and self._files.size(path) == int(match[2]) and match[1] not in self._copies:
                self._copies[match[1]] = _Copy(path, int(match[2]), int(match[3], 16))
                self.disk_bytes += int(match[2])
            else:
                self._files.remove(path)
        for path in self._free_space():
            self._files.remove(path)

    # --- pass-through operations ------------------------------------------------------------------------------------
    async def put(self, key: str, data: Content) -> None:
        await self._remote.put(key, data)

    async def try_copy(self, file: FileRef, key: str) -> bool:
        return isinstance(self._remote, CopyingStore) and await self._remote.try_copy(file, key)

    async def list(self, prefix: str) -> _Keys:
        return await self._remote.list(prefix)

    async def delete(self, key: str) -> None:
        """Delete the cached copy, then the object, so that a deleted object is not served from this cache."""
        check_key(key)
        self._small.pop(key)
        await self._drop(_name(key))
        await self._remote.delete(key)

    async def stat(self, key: str) -> ObjectInfo | None:
        return await self._remote.stat(key)

    # --- cached operations ------------------------------------------------------------------------------------------
    async def get(self, key: str) -> bytes:
        check_readable_key(key)
        cached = self._small.get(key)
        if cached is not None:
            self.hits += 1
            return cached
        if _name(key) not in self._copies:
            info = await self._remote.stat(key)
            if info is not None and info.size_bytes <= self._limits.memory_object_bytes_max:
                self.misses += 1
                data = await self._remote.get(key)
                return self._small.put(key, data, len(data))
        return bytes(await self.map(key))

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        """Read a range from the cached copy. On a miss, fetch only that range and do not cache it."""
        check_readable_key(key)
        mapped = await self._map_copy(_name(key))
        if mapped is not None:
            return bytes(mapped[offset : offset + length])
        return await self._remote.get_range(key, offset, length)

    async def map(self, key: str) -> memoryview:
        """Map the cached copy, downloading the object first on a miss."""
        check_readable_key(key)
        name = _name(key)
        mapped = await self._map_copy(name)
        if mapped is not None:
            return mapped
        fetching = self._fetching.get(name)
        if fetching is None:
            self.misses += 1
            fetching = self._fetching[name] = create_detached_future()
            self._runtime.tasks.spawn(self._fetch_into(fetching, key, name), name=f"fetch {key}")
        return await asyncio.shield(fetching)

    def local_path(self, key: str) -> str | None:
        """Return the path of the cached copy, if there is one. It may be evicted at any time."""
        check_key(key)
        copy = self._copies.get(_name(key))
        return None if copy is None else copy.path

    async def purge(self) -> None:
        """Drop every copy except those of the collections' existing files, since the others may hold erased rows."""
        self._small.clear()
        if self._fetching:
            await asyncio.wait(list(self._fetching.values()))
        names = set(self._copies)  # before the listing, which may miss newer objects
        if names:
            keys = await self._remote.list(paths.COLLECTIONS_PREFIX)
            for name in sorted(await self._runtime.compute.run_io(names.difference, map(_name, keys))):
                await self._drop(name)

    # --- pinning ----------------------------------------------------------------------------------------------------
    @property
    def lent_bytes_max(self) -> int:
        return int(_PINNED_SHARE * self._limits.disk_bytes_max)

    async def lend(self, file: FileRef) -> memoryview:
        """Pin, verify and map the object. If the disk has no space for it, return it in memory."""
        name = _name(file.key)
        self._pins[name] += 1
        try:
            data = await self.map(file.key)
            copy = self._copies.get(name)
            found = copy.checksum if copy is not None else await self._runtime.compute.run_io(_checksum, data)
            if (len(data), found) != (file.size_bytes, file.checksum):
                await self._drop(name)
                raise CorruptedError(f"{file.key} is damaged: its checksum is {found:08x}, not {file.checksum:08x}")
        except BaseException:
            self._unpin(name)
            raise
        return data

    def give_back(self, file: FileRef) -> None:
        name = _name(file.key)
        self._unpin(name)
        if name in self._copies:
            self._copies.move_to_end(name)

    def _unpin(self, name: str) -> None:
        self._pins[name] -= 1
        if self._pins[name] <= 0:
            del self._pins[name]

    # --- fetching ---------------------------------------------------------------------------------------------------
    async def _fetch_into(self, result: asyncio.Future[memoryview], key: str, name: str) -> None:
        """Download an object. This is its own task because the first requester may be cancelled while others wait."""
        try:
            settle(result, await self._fetch(key, name))
        except ElanusError as error:
            settle(result, error)
        finally:
            self._fetching.pop(name, None)
            settle(result, OutcomeUnknownError(f"fetching {key} was interrupted"))

    async def _fetch(self, key: str, name: str) -> memoryview:
        info = await self._remote.stat(key)
        if info is None:
            raise ObjectNotFoundError(f"object {key} not found")
        needed = info.size_bytes
        if needed > self._limits.disk_bytes_max:
            return memoryview(await self._remote.get(key))
        self.disk_bytes += needed
        try:
            for doomed in self._free_space():
                await self._remove(doomed)
            if self.disk_bytes > self._limits.disk_bytes_max:
                raise DiskFullError(f"{key}: no cache space, because the cached files are in use")
            copy = await self._copy(key, name, info.size_bytes)
            mapped = await self._runtime.compute.run_io(self._files.map, copy.path)
        except (DiskFullError, FileNotFoundError):
            # No space, or the directory was wiped meanwhile: serve the object uncached.
            self.disk_bytes -= needed
            return memoryview(await self._remote.get(key))
        except BaseException:
            self.disk_bytes -= needed
            raise
        self._copies[name] = copy
        self._verified.add(name)
        return mapped

    async def _copy(self, key: str, name: str, size: int) -> _Copy:
        """Download the object with concurrent range requests into a temporary file, and rename it when complete."""
        temporary = f"{self._root}/{self._runtime.random.token()}{_TEMPORARY}"
        run_io, files = self._runtime.compute.run_io, self._files
        await run_io(files.make_directory, self._root)
        file = await run_io(files.create, temporary)
        try:
            state = 0
            ranges = [(offset, min(_FETCH_BYTES, size - offset)) for offset in range(0, size, _FETCH_BYTES)]
            for start in range(0, len(ranges), _FETCHES_AT_ONCE):
                some = ranges[start : start + _FETCHES_AT_ONCE]
                chunks = await asyncio.gather(*(self._remote.get_range(key, *one) for one in some))
                for (offset, length), chunk in zip(some, chunks, strict=True):
                    if len(chunk) != length:
                        raise StorageError(f"object {key}: received {len(chunk)} of {length} bytes at offset {offset}")
                    state = await run_io(crc32, chunk, state)
                    await run_io(file.append, chunk)
            file.close()
            path = f"{self._root}/{name}-{size}-{state:08x}.copy"
            await run_io(files.rename, temporary, path)
            return _Copy(path, size, state)
        except BaseException:
            file.close()
            files.remove(temporary)
            raise

    # --- copies -----------------------------------------------------------------------------------------------------
    async def _map_copy(self, name: str) -> memoryview | None:
        """Map the cached copy, verifying it once per process. Return None if it is missing, or damaged and dropped."""
        if name not in self._copies:
            return None
        self._copies.move_to_end(name)
        copy = self._copies[name]
        try:
            mapped = await self._runtime.compute.run_io(self._files.map, copy.path)
            if name not in self._verified and not await self._runtime.compute.run_io(_is_whole, mapped, copy):
                raise FileNotFoundError
        except FileNotFoundError:
            await self._drop(name)
            return None
        self._verified.add(name)
        self.hits += 1
        return mapped

    def _free_space(self) -> Iterator[str]:
        """Evict unpinned copies in LRU order until the limit holds, and yield their paths for removal."""
        while self.disk_bytes > self._limits.disk_bytes_max:
            name = next((one for one in self._copies if one not in self._pins), None)
            if name is None:
                return
            copy = self._copies.pop(name)
            self.disk_bytes -= copy.size_bytes
            self._verified.discard(name)
            yield copy.path

    async def _drop(self, name: str) -> None:
        copy = self._copies.pop(name, None)
        if copy is not None:
            self.disk_bytes -= copy.size_bytes
            self._verified.discard(name)
            await self._remove(copy.path)

    async def _remove(self, path: str) -> None:
        await self._runtime.compute.run_io(self._files.remove, path)


def _name(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:40]


def _is_whole(mapped: memoryview, copy: _Copy) -> bool:
    """Return whether the copy has its recorded size and checksum. Blocking: it reads the whole file."""
    return len(mapped) == copy.size_bytes and _checksum(mapped) == copy.checksum


def _checksum(data: memoryview) -> int:
    state = 0
    for start in range(0, len(data), _CHECK_BYTES):
        state = crc32(data[start : start + _CHECK_BYTES], state)
    return state


async def open_cache(
    runtime: Runtime, remote: ObjectStore, root: str, limits: CacheLimits | None = None
) -> CachedObjectStore:
    """Return `remote` with a cache in the absolute directory `root`, which only one process may use at a time."""
    store = CachedObjectStore(runtime, remote, root, limits or CacheLimits())
    await runtime.compute.run_io(store.prepare)
    return store
