"""Resolves the locations that clients name for snapshot exports and restores.

A location is a directory in the server's own object store (such as `exports/films`, named like import files), or a URL
at or below one that the operator has allowed. Nothing else is ever opened.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec

from elanus.model.errors import BadParameterError
from elanus.model.segment import FileRef
from elanus.objects import paths
from elanus.objects.external_store import open_external
from elanus.objects.store import ObjectStore, is_key

_NAMES: Final = "directory names may contain only letters, digits, '_' and '-'"


class OpenStore(Protocol):
    """Opens the object store at a URL. Without `writes`, the store need not be writable."""

    def __call__(self, url: str, *, writes: bool) -> Awaitable[ObjectStore]: ...


@dataclass(frozen=True, slots=True)
class ExportLocation:
    """A directory of an object store. `directory` ends with '/', or is empty for the whole store."""

    objects: ObjectStore
    directory: str = ""

    def at(self, file: FileRef) -> FileRef:
        """Convert a reference relative to this directory into one relative to the store."""
        return msgspec.structs.replace(file, key=self.directory + file.key) if self.directory else file


class ExportLocations:
    """The allowlist of export locations."""

    def __init__(self, own: ObjectStore, allowed: Sequence[str], open_store: OpenStore) -> None:
        """Allow directories of the server's `own` store and everything at or below the `allowed` URLs."""
        self._own = own
        self._allowed = tuple(url.rstrip("/") for url in allowed)
        self._open_store = open_store

    def check(self, address: str) -> None:
        """Raise BadParameterError if the address is not an allowed location."""
        self._parts(address)

    async def open(self, address: str, *, writes: bool) -> ExportLocation:
        """Open a location. Raises BadParameterError if it is not allowed, or the errors of opening its store."""
        url, directory = self._parts(address)
        objects = await open_external(self._open_store(url, writes=writes)) if url else self._own
        return ExportLocation(objects, directory)

    def _parts(self, address: str) -> tuple[str, str]:
        """Split an address into the allowed URL (empty for the server's own store) and the directory below it."""
        if "://" not in address:
            directory = address.strip("/")
            if not directory or paths.imported(f"{directory}/x") is None:
                raise BadParameterError(f"{address!r} is not a usable directory of the server's object store: {_NAMES}")
            return "", f"{directory}/"
        for url in self._allowed:
            if f"{address}/".startswith(f"{url}/"):
                directory = f"{address[len(url) :].strip('/')}/".lstrip("/")
                if not is_key(f"{directory}x"):
                    raise BadParameterError(f"{address!r} is not a valid directory below {url}: {_NAMES}")
                return url, directory
        raise BadParameterError(
            f"{address!r} is not allowed: add it to the server's setting storage.places, or use a "
            "directory of the server's own object store, such as exports/films"
        )
