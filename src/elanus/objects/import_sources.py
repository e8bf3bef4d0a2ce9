"""Resolves the names of a bulk import's files.

A name is a path in the server's own object store, or a URL below a source that the operator has listed. Nothing else is
ever opened, and neither is a file of a store. A name that ends in '/' is a *prefix*: all files below it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Final, NamedTuple
from urllib.parse import quote

from elanus.base.errors import StorageError
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.model.errors import ImportFailedError
from elanus.objects import paths
from elanus.objects.export_locations import OpenStore
from elanus.objects.external_store import open_external
from elanus.objects.remote import ExpiredCredentialsError, StoreRefusesError
from elanus.objects.store import (
    FileVersion,
    ObjectNotFoundError,
    ObjectStore,
    UserKey,
    is_foreign_key,
    is_key,
    list_versions,
    read_version,
    with_extension,
)
from elanus.objects.transfers import RANGE_BYTES, TransferWindow

LOCAL: Final = "file://"
RANGES_AT_ONCE: Final = 8
_PROBE: Final = "x.parquet"
"""Appended to a prefix, to check it like the name of a file."""


class SourceConfig(NamedTuple):
    """URLs without a final '/': the `allowed` sources, the server's `own` object store, and its `private` directories.

    `scratch_directory` holds a file while it is downloaded; without one, that goes to memory. `queries` has
    the query string with which a source is opened, if it has its own region or endpoint.
    """

    allowed: Sequence[str] = ()
    own: str = ""
    private: Sequence[str] = ()
    scratch_directory: str = ""
    queries: Mapping[str, str] = {}


class _Location(NamedTuple):
    """A key below a source, which is empty for the server's own object store."""

    source: str
    key: str


def is_url(name: str) -> bool:
    return "://" in name


def is_own_name(name: str) -> bool:
    """Return whether a path can name a user's file or prefix in the server's own object store."""
    return paths.imported(name + _PROBE if name.endswith("/") else name) is not None and bool(name.strip("/"))


def _is_users_file(name: str) -> bool:
    """Return whether a path in the server's own store is well-formed and not reserved. It needs no extension."""
    return paths.imported(name if is_key(name.lstrip("/")) else with_extension(name)) is not None


class ImportSources:
    """The places that a process's bulk imports may read."""

    def __init__(
        self,
        runtime: Runtime,
        own: ObjectStore,
        config: SourceConfig = SourceConfig(),  # noqa: B008
        open_store: OpenStore | None = None,
    ) -> None:
        self._runtime = runtime
        self._config = config
        self._open_store = open_store
        self._stores = {"": own}
        self._has_cleared_scratch = False

    async def offload[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Run work on a large listing in a thread. It may call `check`, which follows links."""
        return await self._runtime.compute.run_io(work, *arguments)

    def check(self, name: str) -> None:
        """Raise ImportFailedError unless the name may be read. It makes no request."""
        self._locate(name)

    def is_allowed(self, name: str) -> bool:
        try:
            self._locate(name)
        except ImportFailedError:
            return False
        return True

    def spellings(self, name: str) -> Iterator[str]:
        """Yield what a name may mean, in the order in which to try it.

        A path that the server's own store lacks may start at its bucket's root, or at that of the file system.
        """
        yield name
        if is_url(name):
            return
        own = self._config.own
        urls = [LOCAL + name] if name.startswith("/") else []
        if own and not own.startswith(LOCAL):
            urls.append("/".join((*own.split("/")[:3], name.lstrip("/"))))
        for url in urls:
            other = url.removeprefix(f"{own}/") if own else url
            if other != name and other and self.is_allowed(other):
                yield other

    def describe(self, name: str) -> str:
        """Return the name as a URL, if it is in a bucket."""
        own = self._config.own
        return name if is_url(name) or not own or own.startswith(LOCAL) else f"{own}/{name.lstrip('/')}"

    async def read_version(self, name: str) -> FileVersion | None:
        """Return a file's present version, or None if it does not exist."""
        store, key = await self._open(name)
        try:
            return await read_version(store, key)
        except StorageError as error:
            if not isinstance(error.__cause__, NotADirectoryError):
                raise
            return None

    async def list_versions(self, prefix: str, count_max: int) -> dict[str, FileVersion]:
        """Return the files below a prefix, by the rest of their names. May stop beyond `count_max`."""
        store, directory = await self._open(prefix)
        return await _list_below(store, directory, count_max)

    async def list_if_permitted(self, prefix: str, subdirectory: str, count_max: int) -> dict[str, FileVersion]:
        """Like `list_versions`, in one subdirectory of a prefix, which may be hidden. Return none if that is denied."""
        store, directory = await self._open(prefix)
        try:
            versions = await _list_below(store, f"{directory}{subdirectory}/", count_max)
        except StorageError as error:
            if not _is_denial(error):
                raise
            return {}
        return {f"{subdirectory}/{path}": version for path, version in versions.items()}

    async def exists_if_permitted(self, name: str) -> bool:
        """Return whether a file exists, or False if the store will not say."""
        try:
            return await self.read_version(name) is not None
        except StorageError as error:
            if not _is_denial(error):
                raise
            return False

    async def read_head(self, name: str, length: int) -> bytes:
        """Return a file's first bytes. Raises ImportFailedError if it does not exist, or may not be read."""
        store, key = await self._open(name)
        try:
            return await store.get_range(key, 0, length)
        except ObjectNotFoundError:
            raise ImportFailedError(f"the object store has no file {name}") from None
        except StorageError as error:
            if not _is_denial(error):
                raise
            raise ImportFailedError(f"{name} may hold rows, and cannot be read: {error.message}") from error

    async def map(self, name: str) -> memoryview:
        """Return a file's content. Raises ImportFailedError if it does not exist."""
        store, key = await self._open(name)
        is_remote = store is not self._stores[""] and not name.startswith(LOCAL)
        try:
            if is_remote and self._config.scratch_directory:
                return await self._download(store, key)
            return await store.map(key)
        except ObjectNotFoundError:
            raise ImportFailedError(f"the object store has no file {name}") from None
        except StorageError as error:
            if isinstance(error.__cause__, IsADirectoryError | NotADirectoryError):
                raise ImportFailedError(f"{name} is not a file; to import a directory, end its name in /") from None
            raise

    async def _download(self, store: ObjectStore, key: str) -> memoryview:
        """Fetch an object by ranges into a file that has no name afterwards, and so goes with its mapping."""
        files, run_io = self._runtime.files, self._runtime.compute.run_io
        version = await read_version(store, key)
        if version is None:
            raise ObjectNotFoundError(key)
        self._clear_scratch()
        path = f"{self._config.scratch_directory}/{self._runtime.random.token()}.part"
        offsets = range(0, version.size_bytes, RANGE_BYTES)

        async def fetch(offset: int) -> bytes:
            return await store.get_range(key, offset, min(RANGE_BYTES, version.size_bytes - offset))

        try:
            with closing(await run_io(files.create, path)) as file:
                for start in range(0, len(offsets), RANGES_AT_ONCE):
                    for chunk in await TransferWindow().map(fetch, offsets[start : start + RANGES_AT_ONCE]):
                        await run_io(file.append, chunk)
            return await run_io(files.map, path)
        finally:
            files.remove(path)

    def _clear_scratch(self) -> None:
        """Remove the downloads that a crash has interrupted, before this process's first."""
        if not self._has_cleared_scratch:
            files, directory = self._runtime.files, self._config.scratch_directory
            files.make_directory(directory)
            for name in files.list(directory):
                files.remove(f"{directory}/{name}")
            self._has_cleared_scratch = True

    async def _open(self, name: str) -> tuple[ObjectStore, str]:
        source, key = self._locate(name)
        if source not in self._stores:
            assert self._open_store is not None
            url = LOCAL + quote(source.removeprefix(LOCAL), safe="/:") if source.startswith(LOCAL) else source
            query = self._config.queries.get(source)
            self._stores[source] = await open_external(
                self._open_store(f"{url}?{query}" if query else url, writes=False)
            )
        return self._stores[source], UserKey(key)

    def _locate(self, name: str) -> _Location:
        """Raises ImportFailedError."""
        if name.endswith("/"):
            probe = self._locate(name + _PROBE)
            return _Location(probe.source, probe.key.removesuffix(_PROBE))
        if not is_url(name):
            if not _is_users_file(name):
                raise ImportFailedError(f"{name} is not a valid name for an import file")
            return _Location("", name.lstrip("/"))
        url = name.replace("s3a://", "s3://", 1)
        target = _follow_links(url)
        sources = [source for source in self._config.allowed if _is_below(url, source)]
        source = max((source for source in sources if _is_below(target, _follow_links(source))), key=len, default=None)
        if source is None:
            raise ImportFailedError(
                f"{name.removesuffix(_PROBE)} is not below a source in the server's setting storage.import_sources"
            )
        key = url[len(source) + 1 :]
        if not is_foreign_key(with_extension(key)):
            fault = "a backslash" if "\\" in key else "a hidden or empty part"
            raise ImportFailedError(f"{name} is not a valid name for an import file: it has {fault}")
        if self._is_private(target):
            raise ImportFailedError(
                f"{name.removesuffix(_PROBE)} belongs to a store or a backup, and cannot be imported"
            )
        return _Location(source, key)

    def _is_private(self, url: str) -> bool:
        own = _follow_links(self._config.own)
        if own and _is_below(url, own):
            return not _is_users_file(url[len(own) :])
        is_local_state = any(_is_below(url, _follow_links(directory)) for directory in self._config.private)
        return is_local_state or paths.is_copied_file(url)


async def _list_below(store: ObjectStore, directory: str, count_max: int) -> dict[str, FileVersion]:
    """A bucket also lists the directory's own marker, without its final '/'."""
    versions = await list_versions(store, directory, count_max)
    return {
        key[len(directory) :]: version
        for key, version in versions.items()
        if key.startswith(directory) and key != directory
    }


def _is_denial(error: StorageError) -> bool:
    if isinstance(error, ExpiredCredentialsError):
        return False
    return isinstance(error, StoreRefusesError) or isinstance(error.__cause__, PermissionError)


def _is_below(url: str, directory: str) -> bool:
    return url.startswith(f"{directory}/")


def _follow_links(url: str) -> str:
    return LOCAL + SYSTEM.canonical_path(url.removeprefix(LOCAL)) if url.startswith(LOCAL) else url
