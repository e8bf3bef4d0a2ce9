"""A size-limited local disk cache in front of a remote object store.

Only the objects that Elanus writes once are cached (`_CACHED_PREFIXES`), so a copy is either correct or damaged, and
nothing needs invalidation. Any other key, such as that of a user's file, is fetched for each read. An object that is
read or mapped whole is downloaded once, concurrent readers wait for the same download, and the file is then mapped, so
all readers share one copy in the OS page cache. The least recently used files are evicted when a new one would exceed
the limit, which is lowered to what the volume has space for before each download.

A mapping outlives the unlinking of its file, and the disk space is freed only with the last mapping. So long-term users
pin their files (`PinningStore`): a pinned copy stays, and counts towards the limit, until it is unmapped and unpinned.
For unpinned mappings the limit covers only linked files, so the volume should have spare capacity.

A large file with block checksums can be pinned as a sparse copy (`sparse_copy`), of which only the present blocks
count. It is removed with its last pin, unless it has become complete and thereby an ordinary copy. A copy never loses a
block: to free space, `shrink` replaces it by a smaller one. Large pinned files may exceed the limit, which their users
enforce: the disk is a better place for them than the process's memory.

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
import heapq
import math
import re
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple

import msgspec

from elanus.base.crc32 import crc32
from elanus.base.errors import CorruptedError, DiskFullError, ElanusError, OutcomeUnknownError, StorageError, check
from elanus.base.limits import GIB, MIB
from elanus.base.lru import LruCache
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime, SparseFiles, is_absolute
from elanus.base.runtime.tasks import create_detached_future, settle, wait_shielded
from elanus.base.telemetry.events import QUIET, Events
from elanus.model.segment import FileRef
from elanus.objects import paths
from elanus.objects.block_checksums import BLOCK_BYTES, body_bytes, read_table
from elanus.objects.checksums import WHOLE_BYTES_MAX
from elanus.objects.sparse_copy import BlockSource, SparseCopy, fetch_tail
from elanus.objects.store import (
    Content,
    CopyingStore,
    FileVersion,
    ObjectInfo,
    ObjectNotFoundError,
    ObjectStore,
    ReadChunks,
    RequestListener,
    check_key,
    check_readable_key,
    list_versions,
    put_stream,
    read_version,
    watch_requests,
)
from elanus.objects.transfers import WINDOW_BYTES_MAX, TransferWindow

_Keys = list[str]
"""Alias needed because the method `list` shadows the builtin inside the class."""

_COPY: Final = re.compile(r"([0-9a-f]{40})-(\d+)-([0-9a-f]{8})\.copy")
_CACHED_PREFIXES: Final = (paths.COLLECTIONS_PREFIX, paths.CATALOG_PREFIX, paths.SPILL_PREFIX)
_TEMPORARY: Final = ".part"
_FETCH_BYTES: Final = 4 * MIB
_FETCHES_AT_ONCE: Final = 8
"""Concurrent range requests per object. Each range is buffered in memory until it is written."""
_CHECK_BYTES: Final = 8 * MIB
_DESCRIPTORS_SHARE: Final = 1 / 4
"""Incomplete copies may hold this share of the process's file descriptors. Further files are fetched whole."""
_SPARE_SHARE: Final = 1 / 8
_SPARE_BYTES_MAX: Final = GIB
"""Of the space that the cache could have, it leaves this share free, but no more than this."""
_PINNED_SHARE: Final = 15 / 16
"""Fraction of the limit that may be pinned. The rest is for occasional reads."""


class CacheLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Size limits of the cache.

    `disk_bytes_max` limits all files together; a larger object is not kept after its use. `memory_bytes_max`
    limits the in-memory cache of objects up to `memory_object_bytes_max` each.
    """

    disk_bytes_max: int = 16 * GIB
    memory_bytes_max: int = 64 * MIB
    memory_object_bytes_max: int = 256 * 1024

    @classmethod
    def for_pinned(cls, pinned_bytes: int, disk_bytes_min: int) -> CacheLimits:
        """Return limits of at least `disk_bytes_min`, within which this much can be pinned."""
        return cls(disk_bytes_max=max(disk_bytes_min, math.ceil(pinned_bytes / _PINNED_SHARE)))


class _Copy(NamedTuple):
    """A file in the cache directory."""

    path: str
    size_bytes: int
    checksum: int


class _Partial(msgspec.Struct):
    """An incomplete sparse copy, and how much of it `disk_bytes` includes."""

    path: str
    copy: SparseCopy
    counted_bytes: int = 0


class CachedObjectStore:
    """An `ObjectStore` that caches another one. Create it with `open_cache`.

    `list_abandoned` returns the paths of the files in this store's other caches that no process uses. It may block.
    """

    def __init__(
        self,
        runtime: Runtime,
        remote: ObjectStore,
        root: str,
        limits: CacheLimits,
        events: Events = QUIET,
        list_abandoned: Callable[[], _Keys] | None = None,
    ) -> None:
        check(is_absolute(root), f"{root!r} is not an absolute path")
        self._runtime = runtime
        self._files = runtime.files
        self._remote = remote
        self._root = root.rstrip("/")
        self._limits = limits
        self._events = events
        self._list_abandoned = list_abandoned
        self._disk_bytes_max = limits.disk_bytes_max
        """The configured limit, or less on a volume that lacks the space."""
        self._has_warned = False
        self._arriving_bytes = 0
        """The part of `disk_bytes` that may not be on the disk yet."""
        self._copies: OrderedDict[str, _Copy] = OrderedDict()
        """Cached files by key hash, least recently used first."""
        self._pins: Counter[str] = Counter()
        """Pin counts by key hash."""
        self._verified: set[str] = set()
        self._small: LruCache[str, bytes] = LruCache(bytes_max=limits.memory_bytes_max, budget=runtime.memory)
        self._fetching: dict[str, asyncio.Future[memoryview]] = {}
        self._partials: dict[str, _Partial] = {}
        self._evicted: set[str] = set()
        """The paths of files that `disk_bytes` no longer includes, until they are removed."""
        self._removal_lock = asyncio.Lock()
        self._partials_max = _DESCRIPTORS_SHARE * (SYSTEM.descriptors_max() or math.inf)
        window = TransferWindow(bytes_max=runtime.memory.buffer_bytes(WINDOW_BYTES_MAX))
        self._source = BlockSource(runtime, remote, window, self._reserve, self._count_blocks)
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
            if match is not None and self._has_size(path, int(match[2])) and match[1] not in self._copies:
                self._copies[match[1]] = _Copy(path, int(match[2]), int(match[3], 16))
                self.disk_bytes += int(match[2])
            else:
                self._files.remove(path)
        self._follow_free_space()
        for path in self._free_space():
            self._files.remove(path)

    def _has_size(self, path: str, size_bytes: int) -> bool:
        try:
            return self._files.size(path) == size_bytes
        except FileNotFoundError:  # Another process is purging this directory.
            return False

    @property
    def directory(self) -> str:
        """Where the copies are."""
        return self._root

    # --- pass-through operations ------------------------------------------------------------------------------------
    def watch_requests(self, listener: RequestListener) -> None:
        watch_requests(self._remote, listener)

    async def put(self, key: str, data: Content) -> None:
        await self._remote.put(key, data)

    async def put_stream(self, key: str, size_bytes: int, read_chunks: ReadChunks) -> None:
        await put_stream(self._remote, key, size_bytes, read_chunks)

    async def try_copy(self, file: FileRef, key: str) -> bool:
        return isinstance(self._remote, CopyingStore) and await self._remote.try_copy(file, key)

    async def list(self, prefix: str) -> _Keys:
        return await self._remote.list(prefix)

    async def delete(self, key: str) -> None:
        """Delete the cached copy, then the object, so that a deleted object is not served from this cache."""
        check_key(key)
        await self.discard(key)
        await self._remote.delete(key)

    async def discard(self, key: str) -> None:
        self._small.pop(key)
        await self._drop(_name(key))

    async def stat(self, key: str) -> ObjectInfo | None:
        return await self._remote.stat(key)

    async def read_version(self, key: str) -> FileVersion | None:
        return await read_version(self._remote, key)

    async def list_versions(self, directory: str, count_max: int) -> dict[str, FileVersion]:
        return await list_versions(self._remote, directory, count_max)

    # --- cached operations ------------------------------------------------------------------------------------------
    async def get(self, key: str) -> bytes:
        return await self._get(key, None)

    async def get_file(self, file: FileRef) -> bytes:
        return await self._get(file.key, file.size_bytes)

    async def _get(self, key: str, size_bytes: int | None) -> bytes:
        check_readable_key(key)
        if not key.startswith(_CACHED_PREFIXES):
            return await self._remote.get(key)
        cached = self._small.get(key)
        if cached is not None:
            self.hits += 1
            return cached
        if _name(key) not in self._copies:
            size_bytes = size_bytes or await self._stat_size(key)
            if size_bytes <= self._limits.memory_object_bytes_max:
                self.misses += 1
                data = await self._remote.get(key)
                return self._small.put(key, data, len(data))
        return bytes(await self._map(key, size_bytes))

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        """Read a range from the cached copy. On a miss, fetch only that range and do not cache it."""
        check_readable_key(key)
        mapped = await self._map_copy(_name(key)) if key.startswith(_CACHED_PREFIXES) else None
        if mapped is not None:
            return bytes(mapped[offset : offset + length])
        return await self._remote.get_range(key, offset, length)

    async def map(self, key: str) -> memoryview:
        """Map the cached copy, downloading the object first on a miss."""
        return await self._map(key, None)

    async def _map(self, key: str, size_bytes: int | None) -> memoryview:
        check_readable_key(key)
        if not key.startswith(_CACHED_PREFIXES):
            return await self._map_once(key)
        name = _name(key)
        mapped = await self._map_copy(name)
        if mapped is not None:
            return mapped
        if (partial := self._partials.get(name)) is not None:
            with suppress(DiskFullError):
                await partial.copy.fill()
                return partial.copy.data
        fetching = self._fetching.get(name)
        if fetching is None:
            self.misses += 1
            fetching = self._fetching[name] = create_detached_future()
            self._runtime.tasks.spawn(self._fetch_into(fetching, key, name, size_bytes), name=f"fetch {key}")
        return await wait_shielded(fetching)

    async def _map_once(self, key: str) -> memoryview:
        """Download an object into a file that no other read finds, and that goes with its mapping."""
        name = _name(self._runtime.random.token())
        mapped = await self._fetch(key, name, await self._stat_size(key))
        await self._drop(name)
        return mapped

    def local_path(self, key: str) -> str | None:
        """Return the path of the cached copy, if there is one. It may be evicted at any time."""
        check_key(key)
        copy = self._copies.get(_name(key))
        return None if copy is None else copy.path

    def list_fingerprints(self, count_max: int) -> tuple[int, ...]:
        """Return the `fingerprint_key` of the largest complete copies."""
        largest = heapq.nlargest(count_max, self._copies, key=lambda name: self._copies[name].size_bytes)
        return tuple(map(_fingerprint, largest))

    async def purge(self) -> None:
        """Drop every copy except those of the collections' existing files, since the others may hold erased rows.

        The same goes for the files that `list_abandoned` returns.
        """
        self._small.clear()
        await self._remove_evicted()
        if self._fetching:
            await asyncio.wait(list(self._fetching.values()))
        # Before the listing, which may miss newer objects.
        abandoned = await self._runtime.compute.run_io(self._list_abandoned) if self._list_abandoned else []
        names = {*self._copies, *self._partials}
        if not names and not abandoned:
            return
        keys = await self._remote.list(paths.COLLECTIONS_PREFIX)
        existing: set[str] = await self._runtime.compute.run_io(set, map(_name, keys))
        for name in sorted(names - existing):
            await self._drop(name)
        for path in abandoned:
            match = _COPY.fullmatch(path.rpartition("/")[2])
            if match is None or match[1] not in existing:
                await self._remove(path)

    # --- pinning ----------------------------------------------------------------------------------------------------
    @property
    def lent_bytes_max(self) -> int:
        return int(_PINNED_SHARE * self._disk_bytes_max)

    async def lend(self, file: FileRef) -> memoryview:
        """Pin, verify and map the object. If the disk has no space for it, return it in memory."""
        name = _name(file.key)
        self._pins[name] += 1
        try:
            data = await self._map(file.key, file.size_bytes)
            copy = self._copies.get(name)
            found = copy.checksum if copy is not None else await self._runtime.compute.run_io(_checksum, data)
            if (len(data), found) != (file.size_bytes, file.checksum):
                await self._drop(name)
                raise CorruptedError(f"{file.key} is damaged: its checksum is {found:08x}, not {file.checksum:08x}")
        except BaseException:
            self._unpin(name)
            raise
        return data

    async def lend_sparse(self, file: FileRef) -> SparseCopy | None:
        name = _name(file.key)
        is_new = name not in self._partials and name not in self._copies
        if is_new and len(self._partials) < self._partials_max and isinstance(self._files, SparseFiles):
            await self._add_partial(self._files, file, name)
        partial = self._partials.get(name)
        if partial is None:
            return None
        self._pins[name] += 1
        self._count(partial)
        return partial.copy

    def give_back(self, file: FileRef) -> None:
        name = _name(file.key)
        self._unpin(name)
        if name in self._copies:
            self._copies.move_to_end(name)

    def _unpin(self, name: str) -> None:
        self._pins[name] -= 1
        if self._pins[name] <= 0:
            del self._pins[name]
            self._remove_soon([*self._forget_partial(name), *self._free_space()])

    # --- sparse copies ----------------------------------------------------------------------------------------------
    async def shrink(self, file: FileRef, blocks: Collection[int]) -> SparseCopy | None:
        name = _name(file.key)
        partial = self._partials.get(name)
        has_descriptor = partial is not None or len(self._partials) < self._partials_max
        if self._pins[name] != 1 or not has_descriptor or not isinstance(self._files, SparseFiles):
            return None
        data = await self._map_copy(name) if partial is None else partial.copy.data
        if data is None:
            return None
        path = f"{self._root}/{self._runtime.random.token()}{_TEMPORARY}"
        unused = [path]
        try:
            async with self._reserve(BLOCK_BYTES * len(blocks)):
                copy = await self._runtime.compute.run_io(self._copy_blocks, self._files, file, path, data, blocks)
            is_unchanged = self._partials.get(name) is partial and (partial is not None or name in self._copies)
            if copy is None or not is_unchanged or self._pins[name] != 1:
                return None
            unused = [*self._forget_partial(name), *self._forget_copy(name)]
            self._partials[name] = _Partial(path, copy)
            self._count(self._partials[name])
            return copy
        finally:
            self._remove_soon(unused)

    def _copy_blocks(
        self, files: SparseFiles, ref: FileRef, path: str, data: memoryview, blocks: Collection[int]
    ) -> SparseCopy | None:
        """Create a sparse copy with the tail and these blocks of `data`. Blocking."""
        end = body_bytes(data)
        copy = self._create_sparse(files, ref, path, bytes(data[end - end % BLOCK_BYTES :])) if end else None
        if copy is not None:
            copy.adopt(data, (block for block in blocks if block * BLOCK_BYTES < end))
        return copy

    async def _add_partial(self, files: SparseFiles, ref: FileRef, name: str) -> None:
        """Start a sparse copy of the object, if it can have one."""
        self.misses += 1
        path = f"{self._root}/{self._runtime.random.token()}{_TEMPORARY}"
        unused = [path]
        try:
            async with self._source.window.admit():
                tail = await fetch_tail(self._remote, ref)
            async with self._reserve(len(tail)):
                copy = await self._runtime.compute.run_io(self._create_sparse, files, ref, path, tail)
            if copy is not None and name not in self._partials:
                self._partials[name] = _Partial(unused.pop(), copy)
        finally:
            self._remove_soon(unused)

    def _create_sparse(self, files: SparseFiles, ref: FileRef, path: str, tail: bytes) -> SparseCopy | None:
        self._restore_directory()
        try:
            file = files.create_sparse(path, ref.size_bytes)
        except FileNotFoundError:
            raise StorageError(f"the cache directory {self._root} was removed; try again") from None
        if file is None:
            return None
        start = ref.size_bytes - len(tail)
        file.write_at(start, tail)
        states = read_table(ref, file.data)
        if states is None:
            return None
        copy = SparseCopy(self._source, ref, file, body_bytes(file.data), states)
        copy.adopt_tail(start)
        return copy

    @asynccontextmanager
    async def _reserve(self, size_bytes: int) -> AsyncIterator[None]:
        self._follow_free_space()
        self.disk_bytes += size_bytes
        self._arriving_bytes += size_bytes
        try:
            self._evicted.update(self._free_space())
            await self._remove_evicted()
            yield
        finally:
            self.disk_bytes -= size_bytes
            self._arriving_bytes -= size_bytes

    def _restore_directory(self) -> None:
        """Create the directory if it was wiped. Raises StorageError or DiskFullError. Blocking."""
        try:
            self._files.make_directory(self._root)
        except FileExistsError:
            raise StorageError(f"the cache directory {self._root} is a file: remove that") from None

    def _follow_free_space(self) -> None:
        """Set the limit from the volume's free space, which other programs change too."""
        try:
            free_bytes = self._files.free_bytes(self._root)
        except FileNotFoundError, StorageError:  # The directory was wiped, and the download creates it again.
            return
        possible_bytes = self.disk_bytes - self._arriving_bytes + free_bytes
        spare_bytes = min(int(_SPARE_SHARE * possible_bytes), _SPARE_BYTES_MAX)
        self._disk_bytes_max = min(self._limits.disk_bytes_max, possible_bytes - spare_bytes)

    def _warn_of_small_volume(self) -> None:
        if self._disk_bytes_max < self._limits.disk_bytes_max and not self._has_warned:
            self._has_warned = True
            note = "the volume has less space than cluster.cache_bytes_max, so files are evicted earlier"
            self._events.warning("cache.volume_small", directory=self._root, bytes_max=self._disk_bytes_max, note=note)

    def _count_blocks(self, copy: SparseCopy) -> None:
        """Account for a run of fetched blocks, and keep a complete copy under its final name."""
        self.misses += 1
        ref = copy.ref
        name = _name(ref.key)
        partial = self._partials.get(name)
        if partial is None or partial.copy is not copy:
            return
        self._count(partial)
        if copy.is_complete and name not in self._copies and name not in self._fetching:
            path = f"{self._root}/{name}-{ref.size_bytes}-{ref.checksum:08x}.copy"
            # On the event loop, so that no removal comes between. After a failure, it lasts as long as its pins.
            with suppress(FileNotFoundError, StorageError, DiskFullError):
                self._files.rename(partial.path, path)
                del self._partials[name]
                self._copies[name] = _Copy(path, ref.size_bytes, ref.checksum)
                self._verified.add(name)

    def _count(self, partial: _Partial) -> None:
        """Add the copy's new blocks to `disk_bytes`."""
        self.disk_bytes += partial.copy.present_bytes - partial.counted_bytes
        partial.counted_bytes = partial.copy.present_bytes

    def _forget_partial(self, name: str) -> _Keys:
        """Stop tracking an incomplete copy, and return its path for removal."""
        partial = self._partials.pop(name, None)
        if partial is None:
            return []
        self.disk_bytes -= partial.counted_bytes
        return [partial.path]

    # --- fetching ---------------------------------------------------------------------------------------------------
    async def _fetch_into(
        self, result: asyncio.Future[memoryview], key: str, name: str, size_bytes: int | None
    ) -> None:
        """Download an object. This is its own task because the first requester may be cancelled while others wait."""
        try:
            settle(result, await self._fetch(key, name, size_bytes or await self._stat_size(key)))
        except ElanusError as error:
            settle(result, error)
        finally:
            self._fetching.pop(name, None)
            settle(result, OutcomeUnknownError(f"fetching {key} was interrupted"))

    async def _stat_size(self, key: str) -> int:
        info = await self._remote.stat(key)
        if info is None:
            raise ObjectNotFoundError(f"object {key} not found")
        return info.size_bytes

    async def _fetch(self, key: str, name: str, needed: int) -> memoryview:
        may_exceed = name in self._pins and needed > WHOLE_BYTES_MAX
        self._follow_free_space()
        if needed > self._disk_bytes_max and not may_exceed:
            self._warn_of_small_volume()
            return memoryview(await self._remote.get(key))
        self.disk_bytes += needed
        self._arriving_bytes += needed
        try:
            self._evicted.update(self._free_space())
            await self._remove_evicted()
            if self.disk_bytes > self._disk_bytes_max and not may_exceed:
                raise DiskFullError(f"{key}: no cache space, because the cached files are in use")
            copy = await self._copy(key, name, needed)
            mapped = await self._runtime.compute.run_io(self._files.map, copy.path)
        except DiskFullError, FileNotFoundError:
            # No space, or the directory was wiped meanwhile: serve the object uncached.
            self.disk_bytes -= needed
            copy = None
        except BaseException:
            self.disk_bytes -= needed
            raise
        finally:
            self._arriving_bytes -= needed
        if copy is None:
            return memoryview(await self._remote.get(key))
        self._copies[name] = copy
        self._verified.add(name)
        return mapped

    async def _copy(self, key: str, name: str, size: int) -> _Copy:
        """Download the object with concurrent range requests into a temporary file, and rename it when complete."""
        temporary = f"{self._root}/{self._runtime.random.token()}{_TEMPORARY}"
        run_io, files = self._runtime.compute.run_io, self._files
        await run_io(self._restore_directory)
        file = await run_io(files.create, temporary)
        try:
            state = 0
            ranges = [(offset, min(_FETCH_BYTES, size - offset)) for offset in range(0, size, _FETCH_BYTES)]
            for start in range(0, len(ranges), _FETCHES_AT_ONCE):
                some = ranges[start : start + _FETCHES_AT_ONCE]
                chunks = await asyncio.gather(*(self._remote.get_range(key, *one) for one in some))
                for (offset, length), chunk in zip(some, chunks, strict=True):
                    if len(chunk) != length:
                        if (stored_bytes := await self._stat_size(key)) != size:
                            raise CorruptedError(f"{key} has {stored_bytes} bytes instead of {size}")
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
        while self.disk_bytes > self._disk_bytes_max:
            self._warn_of_small_volume()
            name = next((one for one in self._copies if one not in self._pins), None)
            if name is None:
                return
            yield from self._forget_copy(name)

    async def _drop(self, name: str) -> None:
        for path in (*self._forget_partial(name), *self._forget_copy(name)):
            await self._remove(path)

    def _forget_copy(self, name: str) -> _Keys:
        """Stop tracking a complete copy, and return its path for removal."""
        copy = self._copies.pop(name, None)
        if copy is None:
            return []
        self.disk_bytes -= copy.size_bytes
        self._verified.discard(name)
        return [copy.path]

    def _remove_soon(self, evicted: _Keys) -> None:
        if evicted:
            self._evicted.update(evicted)
            self._runtime.tasks.spawn(self._remove_evicted(), name="evict cached files")

    async def _remove_evicted(self) -> None:
        async with self._removal_lock:
            while self._evicted:
                path = min(self._evicted)
                with suppress(ElanusError):  # No read depends on it, and the next start tidies up.
                    await self._remove(path)
                self._evicted.discard(path)

    async def _remove(self, path: str) -> None:
        await self._runtime.compute.run_io(self._files.remove, path)


def _name(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:40]


def fingerprint_key(key: str) -> int:
    """Return 60 bits that identify an object. Of an earlier process's copies, a cache knows these but not the keys."""
    return _fingerprint(_name(key))


def _fingerprint(name: str) -> int:
    return int(name[:15], 16)


def _is_whole(mapped: memoryview, copy: _Copy) -> bool:
    """Return whether the copy has its recorded size and checksum. Blocking: it reads the whole file."""
    return len(mapped) == copy.size_bytes and _checksum(mapped) == copy.checksum


def _checksum(data: memoryview) -> int:
    state = 0
    for start in range(0, len(data), _CHECK_BYTES):
        state = crc32(data[start : start + _CHECK_BYTES], state)
    return state


async def open_cache(
    runtime: Runtime,
    remote: ObjectStore,
    root: str,
    limits: CacheLimits | None = None,
    events: Events = QUIET,
    list_abandoned: Callable[[], _Keys] | None = None,
) -> CachedObjectStore:
    """Return `remote` with a cache in the absolute directory `root`, which only one process may use at a time."""
    store = CachedObjectStore(runtime, remote, root, limits or CacheLimits(), events, list_abandoned)
    await runtime.compute.run_io(store.prepare)
    return store
