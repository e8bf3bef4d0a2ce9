"""Verified copies of the files that manifests list, from one object store to another or within one."""

from __future__ import annotations

import msgspec

from elanus.base.errors import CorruptedError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import FileRef
from elanus.objects.checksums import is_intact, map_verified
from elanus.objects.store import CopyingStore, ObjectStore


async def copy_file(
    runtime: Runtime, source: ObjectStore, file: FileRef, target: ObjectStore, key: str, *, is_trusted: bool = False
) -> None:
    """Copy a file to `key`, verifying it on the way. Raises CorruptedError, and the errors of `ObjectStore.put`.

    Within one store, a file that `is_trusted` is linked or copied by the store itself if it can, and then not read.
    """
    if is_trusted and source is target and isinstance(target, CopyingStore) and await target.try_copy(file, key):
        return
    await target.put(key, await map_verified(runtime, source, file))


async def ensure_copy(runtime: Runtime, source: ObjectStore, file: FileRef, target: ObjectStore, key: str) -> bool:
    """Like `copy_file`, for a target that no server verifies: the copy is read back, and so is one that exists.

    Returns whether the file had to be copied. Raises ObjectExistsError if the key holds other bytes.
    """
    copy = msgspec.structs.replace(file, key=key)
    if await is_intact(runtime, target, copy):
        return False
    await copy_file(runtime, source, file, target, key)
    if not await is_intact(runtime, target, copy):
        raise CorruptedError(f"{key} does not read back as it was written")
    return True
