"""A store that a user has named as a job's source or destination, and that may refuse for good.

The server waits out any trouble with its own store. A job must not do that with a misspelt bucket, so this wrapper
gives such refusals an error of their own.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable
from typing import Final

from elanus.base.errors import StorageError
from elanus.objects.remote import ExpiredCredentialsError, StoreRefusesError
from elanus.objects.store import (
    Content,
    FileVersion,
    ObjectInfo,
    ObjectStore,
    ReadChunks,
    list_versions,
    put_stream,
    read_version,
)

_REFUSALS: Final = (errno.EACCES, errno.EPERM, errno.EROFS)
_Keys = list[str]
"""Alias needed because the method `list` shadows the builtin inside the class."""


class LocationRefusesError(StoreRefusesError):
    """A store that a user has named refuses for good: a permission or the bucket is missing, or it is elsewhere."""


async def open_external(opening: Awaitable[ObjectStore]) -> ObjectStore:
    """Await the opening of a store, and wrap it. Raises LocationRefusesError."""
    return ExternalStore(await _naming_refusals(opening))


class ExternalStore:
    """Implements `ObjectStore`, `VersioningStore` and `UserFileStore`. Any call may raise LocationRefusesError."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store

    async def put(self, key: str, data: Content) -> None:
        await _naming_refusals(self._store.put(key, data))

    async def put_stream(self, key: str, size_bytes: int, read_chunks: ReadChunks) -> None:
        await _naming_refusals(put_stream(self._store, key, size_bytes, read_chunks))

    async def get(self, key: str) -> bytes:
        return await _naming_refusals(self._store.get(key))

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        return await _naming_refusals(self._store.get_range(key, offset, length))

    async def list(self, prefix: str) -> _Keys:
        return await _naming_refusals(self._store.list(prefix))

    async def delete(self, key: str) -> None:
        await _naming_refusals(self._store.delete(key))

    async def stat(self, key: str) -> ObjectInfo | None:
        return await _naming_refusals(self._store.stat(key))

    async def map(self, key: str) -> memoryview:
        return await _naming_refusals(self._store.map(key))

    def local_path(self, key: str) -> str | None:
        return self._store.local_path(key)

    async def read_version(self, key: str) -> FileVersion | None:
        return await _naming_refusals(read_version(self._store, key))

    async def list_versions(self, directory: str, count_max: int) -> dict[str, FileVersion]:
        return await _naming_refusals(list_versions(self._store, directory, count_max))


async def _naming_refusals[T](request: Awaitable[T]) -> T:
    try:
        return await request
    except StorageError as error:
        is_refused = isinstance(error, StoreRefusesError) and not isinstance(error, ExpiredCredentialsError)
        if is_refused or (isinstance(error.__cause__, OSError) and error.__cause__.errno in _REFUSALS):
            raise LocationRefusesError(error.message) from error.__cause__
        raise
