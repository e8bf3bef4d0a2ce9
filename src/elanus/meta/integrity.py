"""Verification of a shard's files against the sizes and checksums in its manifest."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Final

import msgspec

from elanus.base.errors import CorruptedError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import StoredRecord, fetch
from elanus.meta.manifests import Manifests
from elanus.meta.records import ShardPointer, shard_key
from elanus.model.segment import FileRef
from elanus.objects.checksums import verify_file
from elanus.objects.store import ObjectNotFoundError, ObjectStore

WAY_OUT: Final = "put an intact copy of the file in its place or run `elanus repair`; or drop the collection"


class FileKind(StrEnum):
    """What a file is to its shard."""

    DATA = "data"
    """Rows, vectors, texts or deletes."""
    MANIFEST = "manifest"
    """The committed manifest, of which no copy is in memory."""
    INDEX = "index"
    REDUNDANT_MANIFEST = "redundant_manifest"
    """The previous manifest, or the committed one while a copy is in memory."""

    @property
    def is_derived(self) -> bool:
        """Whether the server can replace such a file without losing anything."""
        return self in (FileKind.INDEX, FileKind.REDUNDANT_MANIFEST)


class FileDamage(msgspec.Struct, frozen=True):
    """A missing or corrupt file. `reason` names the file."""

    vchannel: str
    file: FileRef
    kind: FileKind
    reason: str


async def find_damage(manifests: Manifests, vchannel: str, select: Callable[[FileRef], bool]) -> list[FileDamage]:
    """Read the selected files of a shard and return those that are missing or corrupt.

    Safe while the shard changes: a file that garbage collection deleted in the meantime is not reported.
    """
    reasons: dict[FileRef, str] = {}
    for file in await named_files(manifests, vchannel):
        if select(file) and (fault := await file_fault(manifests.runtime, manifests.objects, file)):
            reasons[file] = fault
    if not reasons:
        return []
    named = await named_files(manifests, vchannel)
    return [FileDamage(vchannel, file, named[file], reason) for file, reason in reasons.items() if file in named]


async def file_fault(runtime: Runtime, objects: ObjectStore, file: FileRef) -> str:
    """Read a file and return what is wrong with it; empty if it is intact."""
    try:
        await verify_file(runtime, objects, file)
    except CorruptedError as error:
        return error.message
    except ObjectNotFoundError:
        return f"{file.key} is missing"
    return ""


async def named_files(manifests: Manifests, vchannel: str) -> Mapping[FileRef, FileKind]:
    """Return the files that the shard's pointer names now, directly or through its manifest."""
    pointer: StoredRecord[ShardPointer] | None = await fetch(manifests.meta, ShardPointer, shard_key(vchannel))
    if pointer is None or pointer.record.dropped:
        return {}
    record = pointer.record
    try:
        manifest = await manifests.named(pointer)
    except CorruptedError, ObjectNotFoundError:
        return {record.file: FileKind.MANIFEST}
    entries = (*manifest.segments, *(entry for job in manifest.imports for entry in job.segments))
    return {
        **dict.fromkeys(filter(None, (record.file, record.previous)), FileKind.REDUNDANT_MANIFEST),
        **dict.fromkeys(manifest.files, FileKind.DATA),
        **{file: FileKind.INDEX for entry in entries for file in entry.derived_files},
    }
