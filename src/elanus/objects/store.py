"""The ObjectStore interface: immutable objects under write-once keys.

Every implementation has these invariants, which `testing.conformance.objects` checks:

- A key keeps its content until it is deleted; a put never overwrites. Of several writers of different bytes under one
  key, exactly one succeeds.
- `put` is atomic, and returns once the object and its name are durable.
- A `get`, `stat` or `list` that starts after a `put` or `delete` has returned sees its effect.

A key consists of components joined by '/'. The last one names the object and the others are directories. Components
contain letters, digits and `._-`. Directories contain no dot, and no component starts with one. An object's key must
not also be a directory, because some stores list nothing below an object.

A store with a size-limited disk cache also lets its users pin files.
A mapped file can be unlinked, but its disk space is not freed. So a user that maps a file for longer than one call pins
it first and unpins it after dropping every mapping. A pinned file is not evicted and counts towards the limit.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Final, Protocol, runtime_checkable

import msgspec

from elanus.base.errors import Action, ElanusError, InvariantError
from elanus.base.runtime.tasks import run_concurrently
from elanus.model.segment import FileRef

Buffer = bytes | bytearray | memoryview
Content = Buffer | Sequence[Buffer]
"""One buffer, or several that are stored back to back without joining them in memory."""
ReadChunks = Callable[[], AsyncIterator[Buffer]]
"""Yields an object's bytes in order. Each call starts from the first byte again."""

KEY_LENGTH_MAX: Final = 1024
COMPONENT_BYTES_MAX: Final = 255
DELETE_BATCH_MAX: Final = 1000
"""S3's limit on the keys of one request."""
DELETES_AT_ONCE: Final = 32
CACHED_KEYS_MAX: Final = 4096
"""Size of the cache of key validation results."""
_KEY: Final = re.compile(r"(?:[A-Za-z0-9_-]+/)*[A-Za-z0-9_-][A-Za-z0-9._-]*")


class ObjectNotFoundError(ElanusError):
    """The object does not exist. If it was deleted, the reader should fetch the newest view and retry."""

    code = 1000
    action = Action.ELSEWHERE


class ObjectExistsError(ElanusError):
    """Another writer already stored different bytes under the key. Nothing was written."""

    code = 1001
    action = Action.FENCED


class ObjectInfo(msgspec.Struct, frozen=True):
    """An object's key and size."""

    key: str
    size_bytes: int


class ObjectStore(Protocol):
    """A store of immutable objects with the invariants listed in the module docstring.

    Any method may raise StorageError. A `put` that does may or may not have taken effect.
    """

    async def put(self, key: str, data: Content) -> None:
        """Store `data` if the key is unused. On return, the object and its name survive power loss.

        Idempotent: it also succeeds if the key already holds the same bytes. Raises ObjectExistsError if it holds other
        bytes. After DiskFullError nothing was written.
        """
        ...

    async def get(self, key: str) -> bytes:
        """Return the whole object. Raises ObjectNotFoundError if it does not exist."""
        ...

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        """Return the bytes [offset, offset + length), or fewer at the object's end. Raises ObjectNotFoundError."""
        ...

    async def list(self, prefix: str) -> list[str]:
        """Return all keys that start with `prefix`, sorted."""
        ...

    async def delete(self, key: str) -> None:
        """Remove the object if it exists. The deletion may not survive power loss."""
        ...

    async def stat(self, key: str) -> ObjectInfo | None:
        """Return the object's key and size, or None if it does not exist."""
        ...

    async def map(self, key: str) -> memoryview:
        """Return the whole object as read-only memory, mapped from a local file if there is one.

        The memory stays valid while it is referenced, even after `delete`. Raises ObjectNotFoundError.
        """
        ...

    def local_path(self, key: str) -> str | None:
        """Return the path of the object's local file, or None, for libraries that map files themselves.

        The file holds exactly the object and must not be modified. A path does not imply that the object exists.
        """
        ...


def check_key(key: str) -> None:
    """Raise InvariantError if the key is malformed."""
    if not is_key(key):
        raise InvariantError(f"malformed object key {key!r}")


class UserKey(str):
    """The key of a file that another program wrote. A store reads it under exactly this name, also without a dot."""

    __slots__ = ()


def check_readable_key(key: str) -> None:
    """Raise InvariantError unless an object can be read under `key`."""
    if not is_key(key) and not is_foreign_key(with_extension(key) if isinstance(key, UserKey) else key):
        raise InvariantError(f"malformed object key {key!r}")


def with_extension(name: str) -> str:
    """Return a user's file name as `is_foreign_key` needs it."""
    last = name.rpartition("/")[2]
    return f"{name}.x" if last and "." not in last else name


def is_foreign_key(key: str) -> bool:
    """Return whether `key` can name a file that another program wrote, such as `day=2026-01-01/out.parquet/größe.csv`.

    Such a file can be read, but not written, listed or deleted. Its name needs an extension.
    """
    components = key.split("/")
    return (
        key.isprintable()
        and "\\" not in key
        and len(key.encode()) <= KEY_LENGTH_MAX
        and all(one and one[0] != "." and len(one.encode()) <= COMPONENT_BYTES_MAX for one in components)
        and "." in components[-1]
    )


@lru_cache(maxsize=CACHED_KEYS_MAX)
def is_key(key: str) -> bool:
    """Return whether the key is well-formed."""
    return len(key) <= KEY_LENGTH_MAX and _KEY.fullmatch(key) is not None


def buffers(data: Content) -> Iterator[memoryview]:
    """Yield a byte view of each buffer of `data`, without copying."""
    for part in (data,) if isinstance(data, bytes | bytearray | memoryview) else data:
        view = memoryview(part)
        yield view if view.format == "B" and view.ndim == 1 else view.cast("B")


def size_of(data: Content) -> int:
    """Return the total size of the buffers in bytes."""
    if isinstance(data, bytes):
        return len(data)
    return sum(view.nbytes for view in buffers(data))


@runtime_checkable
class BatchDeletingStore(Protocol):
    """An `ObjectStore` that can delete many objects in one request."""

    async def try_delete_batch(self, keys: Sequence[str]) -> bool:
        """Delete up to `DELETE_BATCH_MAX` objects in one attempt. Return False if some may remain."""
        ...


async def delete_all(store: ObjectStore, keys: Sequence[str]) -> None:
    """Delete the objects that exist: in batches if the store can, and otherwise one by one."""
    for start in range(0, len(keys), DELETE_BATCH_MAX):
        batch = keys[start : start + DELETE_BATCH_MAX]
        if not isinstance(store, BatchDeletingStore) or not await store.try_delete_batch(batch):
            await run_concurrently([partial(store.delete, key) for key in batch], min(len(batch), DELETES_AT_ONCE))


@runtime_checkable
class SizeListingStore(Protocol):
    """An `ObjectStore` whose listings include sizes."""

    async def list_sizes(self, prefix: str) -> dict[str, int]:
        """Return the size in bytes of each object whose key starts with `prefix`."""
        ...


async def list_sizes(store: ObjectStore, prefix: str) -> dict[str, int]:
    """Return the size in bytes of each object whose key starts with `prefix`."""
    if isinstance(store, SizeListingStore):
        return await store.list_sizes(prefix)
    return await stat_sizes(store, await store.list(prefix))


async def stat_sizes(store: ObjectStore, keys: Sequence[str]) -> dict[str, int]:
    """Return the size in bytes of each of these objects that exists."""
    sizes: dict[str, int] = {}

    async def stat(key: str) -> None:
        if (info := await store.stat(key)) is not None:
            sizes[key] = info.size_bytes

    await run_concurrently([partial(stat, key) for key in keys])
    return sizes


class FileVersion(msgspec.Struct, frozen=True, array_like=True):
    """Identifies the content of a file that a user may overwrite. `tag` is its ETag or time of change, if known."""

    size_bytes: int
    tag: str = ""


@runtime_checkable
class VersioningStore(Protocol):
    """An `ObjectStore` that can tell two contents of the same size apart."""

    async def read_version(self, key: str) -> FileVersion | None:
        """Return the object's present version, or None if it does not exist."""
        ...


@runtime_checkable
class UserFileStore(Protocol):
    """An `ObjectStore` that can list what other programs wrote, under keys that Elanus would not write."""

    async def list_versions(self, directory: str, count_max: int) -> dict[str, FileVersion]:
        """Return the files at any depth below `directory` ('' or ending in '/'). May stop beyond `count_max`.

        A directory may be listed too, with the size 0.
        """
        ...


async def list_versions(store: ObjectStore, directory: str, count_max: int) -> dict[str, FileVersion]:
    """See `UserFileStore`."""
    if isinstance(store, UserFileStore):
        return await store.list_versions(directory, count_max)
    sizes = await stat_sizes(store, await store.list(directory))
    return {key: FileVersion(size_bytes) for key, size_bytes in sizes.items()}


async def read_version(store: ObjectStore, key: str) -> FileVersion | None:
    """Return the present version of a user's file, or None if it does not exist."""
    if isinstance(store, VersioningStore):
        return await store.read_version(key)
    info = await store.stat(key)
    return None if info is None else FileVersion(info.size_bytes)


@runtime_checkable
class CopyingStore(Protocol):
    """An `ObjectStore` that may copy an object without moving its bytes through this process."""

    async def try_copy(self, file: FileRef, key: str) -> bool:
        """Make `key`, which only this caller writes, a durable copy of the file. Its checksum is not verified.

        Returns False if that did not work; the caller then reads and puts the bytes. Copies are deleted independently,
        but may share damage.
        """
        ...


@runtime_checkable
class StreamingStore(Protocol):
    """An `ObjectStore` that can write an object without holding it in memory."""

    async def put_stream(self, key: str, size_bytes: int, read_chunks: ReadChunks) -> None:
        """Like `put`, for a key that only ever gets these bytes. If `read_chunks` raises, nothing is stored."""
        ...


async def put_stream(store: ObjectStore, key: str, size_bytes: int, read_chunks: ReadChunks) -> None:
    """See `StreamingStore`. Any other store gets the whole object at once."""
    if isinstance(store, StreamingStore):
        await store.put_stream(key, size_bytes, read_chunks)
    else:
        await store.put(key, [chunk async for chunk in read_chunks()])


class RequestListener(Protocol):
    """Is told of the requests to a store that succeed or fail. A missing object or a taken key is neither."""

    def __call__(self, *, is_write: bool, has_failed: bool) -> None: ...


def ignore_request(*, is_write: bool, has_failed: bool) -> None:
    """The `RequestListener` of a store that is not watched."""


@runtime_checkable
class WatchableStore(Protocol):
    """An `ObjectStore` that reports each request, also those that it goes on to retry."""

    def watch_requests(self, listener: RequestListener) -> None:
        """Report to this listener from now on."""
        ...


def watch_requests(store: ObjectStore, listener: RequestListener) -> None:
    """Have the store report its requests, if it can."""
    if isinstance(store, WatchableStore):
        store.watch_requests(listener)


@runtime_checkable
class PinningStore(Protocol):
    """An `ObjectStore` with a size-limited cache whose files can be pinned."""

    @property
    def lent_bytes_max(self) -> int:
        """Limit on the total size of pinned files. Callers must enforce it."""
        ...

    async def lend(self, file: FileRef) -> memoryview:
        """Verify and map the object, and pin its copy until a matching `give_back`.

        Raises CorruptedError if it is damaged and ObjectNotFoundError if it is missing.
        """
        ...

    def give_back(self, file: FileRef) -> None:
        """Release one pin, after dropping its mapping. The copy can be evicted once no pin remains."""
        ...
