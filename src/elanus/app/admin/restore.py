"""`elanus restore`: restores collections from a backup to a server, atomically.

The server first reserves their ids and channels. The files are uploaded under the resulting keys, large ones in parts.
A final call commits everything at once. Nothing is visible until then, and the server deletes the uploads of a restore
that never finishes. A standby, whose own object store contains the backup, links or copies the files itself.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from elanus.app.admin.backup_location import Backup, BackupError
from elanus.app.admin.store_migration import PrintLine
from elanus.base.errors import CorruptedError, ElanusError
from elanus.base.limits import GIB, MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.backup_manifest import BackupManifest, CollectionBackupManifest
from elanus.meta.records import Database
from elanus.model.errors import BadParameterError
from elanus.model.segment import FileRef
from elanus.nodes.backup.restore_plan import CollectionRelocator, Name, count_needed_ids, renamed
from elanus.nodes.protocols.backup import (
    CHUNK_BYTES_MAX,
    Backups,
    FileCopy,
    NewCollection,
    NewFile,
    NewPart,
    Restoration,
    RestoreRequest,
)
from elanus.nodes.protocols.transport import NotOfferedError
from elanus.objects.checksums import checksum, is_intact
from elanus.objects.store import Content, ObjectStore, buffers
from elanus.objects.transfers import WINDOW_REQUESTS_MAX, TransferWindow

STAGED_BYTES_MAX: Final = 2 * GIB
"""Limit on the files whose parts wait at the server, where they expire."""
SENDING_BYTES_MAX: Final = 512 * MIB
PROGRESS_EVERY_BYTES: Final = 256 * MIB


@dataclass(frozen=True)
class RestoreSelection:
    """The part of a backup to restore. `names` maps collections and `databases` maps whole databases to their new
    names; if both are empty, everything is restored. `access`: also restore users, roles and grants."""

    names: Mapping[Name, Name]
    access: bool = False
    databases: Mapping[str, str] = field(default_factory=dict)

    @property
    def is_whole(self) -> bool:
        return not self.names and not self.databases

    def chosen(self, backup: Backup) -> tuple[CollectionBackupManifest, ...]:
        """Return the collections under their new names. Raises BackupError if the backup lacks one that is named.

        Aliases move with a whole database, but not with a collection that is renamed by itself.
        """
        there = {(one.database, one.collection.name): one for one in backup.moment.collections}
        missing = [f"collection {'/'.join(name)}" for name in self.names if name not in there]
        used = {database for database, _ in there}
        missing += [f"collection in the database {name}" for name in self.databases if name not in used]
        if missing:
            known = ", ".join(sorted("/".join(name) for name in there))
            raise BackupError(f"the backup {backup.name} has no {missing[0]}; it has {known}")
        if self.is_whole:
            return backup.moment.collections
        moved = [
            msgspec.structs.replace(one, database=self.databases[one.database])
            for name, one in there.items()
            if one.database in self.databases and name not in self.names
        ]
        return (*moved, *(renamed(there[old], new) for old, new in self.names.items()))

    def renamed_databases(self, backup: Backup) -> tuple[Database, ...]:
        """Return the backup's databases under their new names, so that each keeps its properties."""
        replaced = set(self.databases.values())
        return tuple(
            msgspec.structs.replace(one, name=self.databases.get(one.name, one.name))
            for one in backup.moment.databases
            if one.name in self.databases or one.name not in replaced
        )


async def restore(
    runtime: Runtime,
    source: ObjectStore,
    server: Backups,
    backup: Backup,
    selection: RestoreSelection,
    print_line: PrintLine,
    *,
    source_path: str = "",
) -> tuple[CollectionBackupManifest, ...]:
    """Restore the selection and return the restored collections.

    `source_path` is the path or prefix of `source`, by which the server may find it in its own object store.
    Raises CorruptedError for a damaged file. After any error, nothing was restored.
    """
    point = backup.moment
    collections = selection.chosen(backup)
    request = RestoreRequest(
        collections=tuple(
            NewCollection(database=one.database, name=one.collection.name, shard_count=len(one.collection.vchannels))
            for one in collections
        ),
        id_count=sum(map(count_needed_ids, collections)),
    )
    draft = await server.begin_restore(request)
    try:
        upload = _Upload(runtime, source, server, draft.restore_id, print_line, source_path)
        moved = await CollectionRelocator(runtime, upload, draft, point.timestamp, WINDOW_REQUESTS_MAX).all(collections)
        await upload.copy_queued()
        made = BackupManifest(
            timestamp=point.timestamp,
            databases=selection.renamed_databases(backup),
            collections=moved,
            access=point.access if selection.access else None,
            resource_groups=point.resource_groups,
            file_resources=point.file_resources,
        )
        is_whole = selection.is_whole and not point.is_export
        await server.finish_restore(Restoration(restore_id=draft.restore_id, moment=made, is_whole=is_whole))
    except BaseException:
        with suppress(ElanusError):  # Otherwise it expires.
            await server.end_restore(draft.restore_id)
        raise
    return moved


class _Upload:
    """Uploads a backup's files to a server. Implements `segment.restore.FileCopier`."""

    def __init__(
        self,
        runtime: Runtime,
        source: ObjectStore,
        server: Backups,
        restore_id: int,
        print_line: PrintLine,
        source_path: str,
    ) -> None:
        self._runtime = runtime
        self._source = source
        self._server = server
        self._restore_id = restore_id
        self._report = print_line
        self._sent_bytes = 0
        self._queued: dict[str, FileRef] = {}
        """The files to copy, by their new keys."""
        self._ranges = TransferWindow()
        self._staging = TransferWindow(bytes_max=SENDING_BYTES_MAX)
        """Large files send their parts in turn, so that the server joins one while the next is on its way."""
        self._files = TransferWindow()
        """The server holds a file, or some parts of a large one, in memory while it joins the parts."""
        components = source_path.strip("/").split("/")
        self._directories = ["/".join(components[start:]) for start in range(len(components)) if components[start]]
        """Where the source may lie in the server's object store, whose root is not known here."""

    async def read(self, file: FileRef) -> bytes:
        await self._server.keep_restore(self._restore_id)  # Nothing may have been sent for a long time.
        data = b"".join(await self._ranges.map_ranges(partial(self._source.get_range, file.key), file.size_bytes))
        if (len(data), await self._runtime.compute.run_io(checksum, data)) != (file.size_bytes, file.checksum):
            raise CorruptedError(f"{file.key} of the backup is damaged")
        return data

    async def write(self, key: str, data: Content) -> FileRef:
        whole = b"".join(buffers(data))

        async def read(offset: int, length: int) -> bytes:
            return whole[offset : offset + length]

        return await self._send(FileRef(key, len(whole), await self._runtime.compute.run_io(checksum, whole)), read)

    async def copy(self, file: FileRef, key: str) -> FileRef:
        """Queue the file for `copy_queued`, so that the files of one segment overlap too."""
        self._queued[key] = file
        return msgspec.structs.replace(file, key=key)

    async def copy_queued(self) -> None:
        """Copy all queued files. Raises CorruptedError for a damaged one."""
        window = TransferWindow(bytes_max=STAGED_BYTES_MAX)
        sizes = {key: file.size_bytes for key, file in self._queued.items()}
        # Small files share the windows, which a large one between them would have to itself.
        await window.map(self._copy, sorted(sizes, key=sizes.__getitem__), sizes.__getitem__)

    async def _copy(self, key: str) -> None:
        file = self._queued[key]
        if await self._copy_on_server(file, key):
            return
        try:
            await self._send(msgspec.structs.replace(file, key=key), partial(self._source.get_range, file.key))
        except BadParameterError as error:  # The server verifies the checksum.
            if await is_intact(self._runtime, self._source, file):
                raise
            raise CorruptedError(f"{file.key} of the backup is damaged") from error

    async def _copy_on_server(self, file: FileRef, key: str) -> bool:
        """Ask the server to copy the file. After its first refusal, all files are uploaded."""
        with suppress(NotOfferedError):
            for directory in self._directories:
                request = FileCopy(restore_id=self._restore_id, directory=directory, source=file, key=key)
                async with self._files.admit(file.size_bytes):
                    is_copied = await self._server.copy_file(request)
                if is_copied:
                    self._directories = [directory]
                    return True
        self._directories = []
        return False

    async def _send(self, file: FileRef, read: Callable[[int, int], Awaitable[bytes]]) -> FileRef:
        """Upload a file, of which `read` returns the range with an offset and a length."""

        async def send_part(offset: int, length: int) -> str:
            return await self._server.write_part(NewPart(restore_id=self._restore_id, data=await read(offset, length)))

        # Parts pass through the server's object store, so a file that fits into one call has none.
        parts = []
        if file.size_bytes > CHUNK_BYTES_MAX:
            async with self._staging.admit(file.size_bytes):
                parts = await self._ranges.map_ranges(send_part, file.size_bytes)
        async with self._files.admit(file.size_bytes):
            data = b"" if parts else b"".join(await self._ranges.map_ranges(read, file.size_bytes))
            await self._server.write_file(
                NewFile(restore_id=self._restore_id, file=file, parts=tuple(parts), data=data)
            )
        before, self._sent_bytes = self._sent_bytes, self._sent_bytes + file.size_bytes
        if before // PROGRESS_EVERY_BYTES != self._sent_bytes // PROGRESS_EVERY_BYTES:
            self._report(f"{self._sent_bytes // MIB} MiB sent")
        return file
