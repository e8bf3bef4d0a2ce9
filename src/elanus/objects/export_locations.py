"""Places to which a server copies snapshots and from which it brings them, as clients name them.

A place is a folder of the server's own store (`exports/films`, as files are named that are imported), or a URL that the
operator allows, or one below it. Nothing else is ever opened.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec

from elanus.model.errors import BadParameterError
from elanus.model.segment import FileRef
from elanus.objects import paths
from elanus.objects.store import ObjectStore, is_key

_NAMES: Final = "folders are made of letters, digits, '_' and '-'"


class OpenStore(Protocol):
    """Opens the object store behind a URL. One that is only read need not be writable."""

    def __call__(self, url: str, *, writes: bool) -> Awaitable[ObjectStore]: ...


@dataclass(frozen=True, slots=True)
class Place:
    """A folder of an object store. `folder` ends with '/'; empty for all of it."""

    objects: ObjectStore
    folder: str = ""

    def at(self, file: FileRef) -> FileRef:
        """A file that has this name in the place, by its name in the store."""
        return msgspec.structs.replace(file, key=self.folder + file.key) if self.folder else file


class Places:
    """See the module's head."""

    def __init__(self, own: ObjectStore, allowed: Sequence[str], open_store: OpenStore) -> None:
        """`allowed`: URLs."""
        self._own = own
        self._allowed = tuple(url.rstrip("/") for url in allowed)
        self._open_store = open_store

    def check(self, address: str) -> None:
        """BadParameterError for an address that is no place."""
        self._parts(address)

    async def open(self, address: str, *, writes: bool) -> Place:
        """What is there. BadParameterError, and what opening a store may raise."""
        url, folder = self._parts(address)
        return Place(await self._open_store(url, writes=writes) if url else self._own, folder)

    def _parts(self, address: str) -> tuple[str, str]:
        """The URL that is allowed, empty for the store itself, and the folder below."""
        if "://" not in address:
            folder = address.strip("/")
            if not folder or paths.imported(f"{folder}/x") is None:
                raise BadParameterError(f"{address!r} is no folder of the server's store that may be used: {_NAMES}")
            return "", f"{folder}/"
        for url in self._allowed:
            if f"{address}/".startswith(f"{url}/"):
                folder = f"{address[len(url) :].strip('/')}/".lstrip("/")
                if not is_key(f"{folder}x"):
                    raise BadParameterError(f"{address!r} is no folder below {url}: {_NAMES}")
                return url, folder
        raise BadParameterError(
            f"{address!r} may not be used: the server's setting storage.places lists no such address. Folders of its "
            "own store may be, such as exports/films"
        )
