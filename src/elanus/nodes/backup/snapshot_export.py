"""Snapshot export and import. An exported snapshot is a backup of one collection (`meta.backup_manifest`)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import msgspec

from elanus.base.errors import Action, ElanusError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.backup_manifest import (
    BACKUP_ENDING,
    BACKUPS_PREFIX,
    PRUNING_ENDING,
    BackupManifest,
    decode_backup_manifest,
    encode_backup_manifest,
)
from elanus.model.errors import BadParameterError
from elanus.model.segment import FileRef
from elanus.objects.export_locations import ExportLocation
from elanus.objects.file_copy import ensure_copy
from elanus.objects.store import ObjectExistsError, ObjectNotFoundError, ObjectStore, delete_all, is_key
from elanus.objects.transfers import window_for

DESCRIPTION_BYTES_MAX: Final = 64 * MIB


def strip_for_export(point: BackupManifest) -> BackupManifest:
    """Strip users, roles and other databases from a single-collection backup manifest."""
    (one,) = point.collections
    databases = tuple(database for database in point.databases if database.name == one.database)
    return msgspec.structs.replace(point, access=None, databases=databases, is_export=True)


def split_address(file: str) -> tuple[str, str]:
    """Split a backup manifest's URL into location and key. Raises BadParameterError if it is malformed."""
    address, anchor, name = file.rpartition(f"/{BACKUPS_PREFIX}")
    if not anchor or not name.endswith(BACKUP_ENDING) or not is_key(name):
        raise BadParameterError(
            f"{file!r} names no snapshot exported by Elanus; use the path that the export returned, which "
            f"ends with /{BACKUPS_PREFIX}NAME{BACKUP_ENDING}"
        )
    return address, BACKUPS_PREFIX + name


class Export:
    """Copies a snapshot's files, then its backup manifest, to an export location. Intact copies are kept.

    `written_keys` gets the files that were not there, relative to the location, before each is written.
    """

    def __init__(
        self, runtime: Runtime, objects: ObjectStore, location: ExportLocation, written_keys: set[str]
    ) -> None:
        self._written_keys = written_keys
        self._runtime = runtime
        self._objects = objects
        self._location = location

    async def copy(self, point: BackupManifest, key: str, copied: Callable[[], None]) -> None:
        """Run the export, calling `copied` after each file. Raises BadParameterError if other files use its keys."""
        try:
            window, files = window_for(self._runtime, self._objects), list(point.files.values())
            await window.map(partial(self._bring, copied=copied), files, lambda file: file.size_bytes)
            self._written_keys.clear()  # Whatever becomes of the next request, it may commit them.
            await self._location.objects.put(self._location.directory + key, encode_backup_manifest(point))
        except ObjectExistsError as error:
            advice = "delete it if it is a damaged copy, or export to a location that contains nothing else"
            raise BadParameterError(f"{error.message}: {advice}") from error

    async def _bring(self, file: FileRef, copied: Callable[[], None]) -> None:
        target, key = self._location.objects, self._location.at(file).key
        if await target.stat(key) is None:
            self._written_keys.add(file.key)
        await ensure_copy(self._runtime, self._objects, file, target, key)
        copied()

    async def remove_written(self) -> None:
        """Remove the files that this export has written, unless a manifest there has come to share them.

        Like the pruning of backups, it sets a marker first, for which a backup into the same location waits.
        """
        store, directory = self._location.objects, self._location.directory
        marker = f"{directory}{BACKUPS_PREFIX}{self._runtime.random.token()}-0{PRUNING_ENDING}"
        await store.delete(marker)  # If deletes are forbidden, fail before leaving a marker.
        await store.put(marker, b"pruning")
        try:
            unshared = set(self._written_keys)
            for key in await store.list(directory + BACKUPS_PREFIX):
                if key.endswith(BACKUP_ENDING):
                    unshared -= decode_backup_manifest(await store.get(key), key).files.keys()
            await delete_all(store, [directory + key for key in sorted(unshared)])
        finally:
            await store.delete(marker)


@contextmanager
def as_bad_parameter(file: str) -> Iterator[None]:
    """Report damaged or missing external files as BadParameterError, never as corruption of this store."""
    try:
        yield
    except ElanusError as error:
        if error.action is not Action.CORRUPTED and not isinstance(error, ObjectNotFoundError):
            raise
        raise BadParameterError(f"{file}: {error.message}") from error
    except Exception as error:  # The file is untrusted and may contain anything.
        raise BadParameterError(f"{file} is inconsistent: {error!r}") from error


async def read_description(location: ExportLocation, key: str) -> BackupManifest:
    """Read the manifest of an export or single-collection backup. Raises BadParameterError if it is invalid."""
    key = location.directory + key
    with as_bad_parameter(key):
        found = await location.objects.stat(key)
        if found is not None and found.size_bytes > DESCRIPTION_BYTES_MAX:
            raise BadParameterError(f"{key} has {found.size_bytes} bytes; the limit is {DESCRIPTION_BYTES_MAX}")
        point = decode_backup_manifest(await location.objects.get(key), key)
    if len(point.collections) != 1:
        raise BadParameterError(f"{key} holds {len(point.collections)} collections; restore it with `elanus restore`")
    if not all(map(is_key, point.files)):
        raise BadParameterError(f"{key} lists invalid file keys")
    return point
