"""The versions of a bulk import's files. Their owner may overwrite them at any time, and then the job must fail."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from functools import partial

from elanus.base.errors import StorageError
from elanus.model.errors import ImportFailedError
from elanus.model.imports import Groups
from elanus.objects import paths
from elanus.objects.store import FileVersion, ObjectStore, read_version
from elanus.objects.transfers import TransferWindow


async def read_versions(objects: ObjectStore, groups: Groups) -> tuple[tuple[FileVersion, ...], ...]:
    """Return the present version of each file. Raises ImportFailedError if one is missing."""
    names = [name for group in groups for name in group]
    versions = iter(await TransferWindow().map(partial(_read_version, objects), names))
    return tuple(tuple(next(versions) for _ in group) for group in groups)


async def check_unchanged(objects: ObjectStore, names: Sequence[str], versions: Sequence[FileVersion]) -> None:
    """Raise ImportFailedError unless the files still have these versions."""
    for name, version in zip(names, versions, strict=True):
        if await _read_version(objects, name) != version:
            raise ImportFailedError(f"{name} changed while it was imported: start a new job once it is complete")


async def _read_version(objects: ObjectStore, name: str) -> FileVersion:
    key = paths.imported(name)
    if key is None:
        raise ImportFailedError(f"{name} is not a valid name for an import file")
    try:
        version = await read_version(objects, key)
    except StorageError as error:
        if not isinstance(error.__cause__, NotADirectoryError):
            raise
        version = None
    if version is None:
        raise ImportFailedError(f"the object store has no file {name}")
    # A job's record has a limited size, and may name thousands of files.
    return FileVersion(version.size_bytes, f"{zlib.crc32(version.tag.encode()):08x}")
