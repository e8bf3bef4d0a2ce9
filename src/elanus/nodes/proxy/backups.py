"""The proxy's backup API: reads and writes object store files, and forwards all else to the coordinator."""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from elanus.base.errors import CorruptedError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.backup_manifest import BackupManifest
from elanus.meta.integrity import file_fault
from elanus.model.errors import BadParameterError
from elanus.model.health import Condition
from elanus.nodes.protocols.backup import (
    CHUNK_BYTES_MAX,
    BackupReceipt,
    ChunkRequest,
    FileCopy,
    NewFile,
    NewPart,
    PinnedBackupPoint,
    Restoration,
    RestoreDraft,
    RestoreRequest,
)
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.protocols.health import CollectionCheck
from elanus.objects import paths
from elanus.objects.checksums import checksum
from elanus.objects.file_copy import STREAMED_BYTES_MIN, copy_file, stream_file
from elanus.objects.store import ObjectNotFoundError, ObjectStore, delete_all, is_key, size_of
from elanus.objects.transfers import TransferWindow, is_local

PART_MS: Final = 3_600_000
"""Lifetime of an uploaded part that has not yet been assembled into a file."""


class StoredFiles:
    """Implements `protocols.backup.Backups`."""

    def __init__(self, runtime: Runtime, coordinator: Coordinator, objects: ObjectStore) -> None:
        self._runtime = runtime
        self._coordinator = coordinator
        self._objects = objects

    async def take_moment(self) -> PinnedBackupPoint:
        return await self._coordinator.take_moment()

    async def peek_moment(self, with_file_resources: bool) -> BackupManifest | None:
        return await self._coordinator.peek_moment(with_file_resources)

    async def keep_moment(self, moment_id: int) -> None:
        await self._coordinator.keep_moment(moment_id)

    async def end_moment(self, moment_id: int) -> None:
        await self._coordinator.end_moment(moment_id)

    async def record_backup(self, receipt: BackupReceipt) -> None:
        await self._coordinator.record_backup(receipt)

    async def begin_restore(self, request: RestoreRequest) -> RestoreDraft:
        return await self._coordinator.begin_restore(request)

    async def keep_restore(self, restore_id: int) -> tuple[int, ...]:
        return await self._coordinator.keep_restore(restore_id)

    async def end_restore(self, restore_id: int) -> None:
        await self._coordinator.end_restore(restore_id)

    async def finish_restore(self, request: Restoration) -> None:
        await self._coordinator.finish_restore(request)

    async def conditions(self) -> tuple[Condition, ...]:
        return await self._coordinator.conditions()

    async def check_collection(self, after_id: int) -> CollectionCheck | None:
        return await self._coordinator.check_collection(after_id)

    # --- files ------------------------------------------------------------------------------------------------------
    async def read_piece(self, request: ChunkRequest) -> bytes:
        _check_key(request.key, paths.COLLECTIONS_PREFIX)
        if request.offset < 0 or request.length < 1:
            raise BadParameterError(
                f"{request.length} bytes from offset {request.offset} is not a valid range of a file"
            )
        await self._coordinator.keep_moment(request.moment_id)
        return await self._objects.get_range(request.key, request.offset, min(request.length, CHUNK_BYTES_MAX))

    async def write_part(self, request: NewPart) -> str:
        await self._coordinator.keep_restore(request.restore_id)
        key = paths.spill(self._runtime.clock.now_ms() + PART_MS, self._runtime.random.token())
        await self._objects.put(key, request.data)
        return key

    async def write_file(self, request: NewFile) -> None:
        file = request.file
        for part in request.parts:
            _check_key(part, paths.SPILL_PREFIX)
        await self._check_destination(request.restore_id, file.key)
        there = await self._objects.stat(file.key)
        if there is None or there.size_bytes != file.size_bytes:
            is_streamed = file.size_bytes >= STREAMED_BYTES_MIN and not request.data
            await (self._put_stream(request) if is_streamed else self._put(request))
        await delete_all(self._objects, request.parts)

    async def copy_file(self, request: FileCopy) -> bool:
        await self._check_destination(request.restore_id, request.key)
        _check_key(request.source.key, paths.COLLECTIONS_PREFIX)
        objects = self._objects
        source = msgspec.structs.replace(request.source, key=f"{request.directory}/{request.source.key}")
        is_outside_store = is_key(source.key) and paths.imported(f"{request.directory}/x") is not None
        if not is_outside_store or await file_fault(self._runtime, objects, source):
            return False
        await copy_file(self._runtime, objects, source, objects, request.key, is_trusted=True)  # verified just now
        return True

    async def _check_destination(self, restore_id: int, key: str) -> None:
        _check_key(key, paths.COLLECTIONS_PREFIX)
        collection_ids = await self._coordinator.keep_restore(restore_id)
        if paths.collection_of(key) not in collection_ids:
            raise BadParameterError(f"{key} belongs to no collection of this restore")

    async def _put_stream(self, request: NewFile) -> None:
        file = request.file

        async def read(part: str) -> bytes:
            await self._coordinator.keep_restore(request.restore_id)
            return await self._objects.get_range(part, 0, file.size_bytes)

        try:
            await stream_file(self._runtime, [partial(read, part) for part in request.parts], file, self._objects)
        except ObjectNotFoundError as error:
            raise BadParameterError(f"{file.key}: send its parts again: {error.message}") from error
        except CorruptedError as error:
            raise BadParameterError(f"{file.key}: the uploaded bytes do not match its size and checksum") from error

    async def _put(self, request: NewFile) -> None:
        file, objects = request.file, self._objects

        async def read(part: str) -> bytes | memoryview:
            if is_local(objects):
                return await objects.map(part)
            return await objects.get_range(part, 0, file.size_bytes)  # A range bypasses the disk cache.

        try:
            content = [*await TransferWindow().map(read, request.parts), request.data]
        except ObjectNotFoundError as error:
            raise BadParameterError(f"{file.key}: send its parts again: {error.message}") from error
        found = size_of(content), await self._runtime.compute.run_io(checksum, content)
        if found != (file.size_bytes, file.checksum):
            raise BadParameterError(f"{file.key}: the uploaded bytes do not match its size and checksum")
        await self._objects.put(file.key, content)


def _check_key(key: str, prefix: str) -> None:
    if not key.startswith(prefix) or not is_key(key):
        raise BadParameterError(f"{key} is not a file of a backup or a restore")
