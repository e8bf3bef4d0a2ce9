"""The backup and restore RPCs. The per-role protocols here are mixed into those in `contracts`.

A backup captures a backup point, reads its files in chunks, and releases it. A restore announces its collections,
uploads their files, and commits them atomically. Each call keeps its operation alive; one that is idle for `PIN_TTL_S`
expires, and its uploaded files are deleted.

Every call may be retried after a lost reply.
"""

from __future__ import annotations

from typing import Final, Protocol

import msgspec

from elanus.base.errors import Action, ElanusError
from elanus.base.limits import MIB
from elanus.meta.backup_manifest import BackupManifest
from elanus.model.segment import FileRef
from elanus.nodes.protocols.call_traits import Effect, call, idempotent
from elanus.nodes.protocols.health import StoreHealth

PIN_TTL_S: Final = 600.0
CHUNK_BYTES_MAX: Final = 32 * MIB
"""Maximum bytes of a file per call."""


class LetGoError(ElanusError):
    """The backup or restore has expired or was ended; the caller must start again."""

    code = 5
    action = Action.FIX_REQUEST


class PinnedBackupPoint(msgspec.Struct, frozen=True):
    """A pinned backup point. `file` is its manifest (`meta.backup_manifest`)."""

    moment_id: int
    file: FileRef


class ChunkRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A byte range of a backup point's manifest or of a file that it references."""

    moment_id: int
    key: str
    offset: int
    length: int


class BackupReceipt(msgspec.Struct, frozen=True, kw_only=True):
    """Says that a backup point was copied completely. `interval_s` is that of a continuous backup, or 0.

    `is_idle`: the store had not changed, so the server need not store this receipt at once.
    """

    cluster_id: str
    timestamp: int
    interval_s: float = 0.0
    is_idle: bool = False


class NewCollection(msgspec.Struct, frozen=True, kw_only=True):
    """A collection to be restored, under a name that must be unused."""

    database: str
    name: str
    shard_count: int


class RestoreRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Announces a restore. `id_count` is the number of ids needed for partitions, segments and indexes."""

    collections: tuple[NewCollection, ...]
    id_count: int


class RestoreDestination(msgspec.Struct, frozen=True):
    """The id and channels reserved for a restored collection, which determine its file keys."""

    collection_id: int
    vchannels: tuple[str, ...]


class RestoreDraft(msgspec.Struct, frozen=True, kw_only=True):
    """The reservation for a restore.

    `places` is in request order, `first_id` is the first of the requested ids, and `token` goes into file names.
    """

    restore_id: int
    places: tuple[RestoreDestination, ...]
    first_id: int
    token: str
    accepts_deletion_vectors: bool = False


class NewPart(msgspec.Struct, frozen=True, kw_only=True):
    """A part of a file that is too large for one call."""

    restore_id: int
    data: bytes


class NewFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file to upload: the previously sent `parts` in order, then `data`. It must match `file`."""

    restore_id: int
    file: FileRef
    parts: tuple[str, ...] = ()
    data: bytes = b""


class FileCopy(msgspec.Struct, frozen=True, kw_only=True):
    """A backup's file to copy to `key`, if the backup lies in `directory` of the server's own object store."""

    restore_id: int
    directory: str
    source: FileRef
    key: str


class Restoration(msgspec.Struct, frozen=True, kw_only=True):
    """A restore to commit.

    `moment` is a backup manifest whose collections use the draft's ids and channels and reference the uploaded files.
    Users, roles and grants are restored if it has them, and the store's settings if the restore `is_whole`.
    """

    restore_id: int
    moment: BackupManifest
    is_whole: bool = False


class StreamingBackupCalls(Protocol):
    """The streaming node's backup calls."""

    @idempotent
    async def pass_timestamp(self, pchannel: str, timestamp: int) -> int:
        """Make the channel assign only higher timestamps from now on.

        On return, all earlier records are applied. Returns the highest timestamp that was assigned or skipped.
        """
        ...


class CoordinatorBackupCalls(Protocol):
    """The coordinator's backup and restore calls."""

    @call(Effect.SAME, lasts=True)
    async def take_moment(self) -> PinnedBackupPoint:
        """Capture a backup point with every write acknowledged before the call, and none written after it returns."""
        ...

    @call(Effect.NOTHING)
    async def peek_moment(self, with_file_resources: bool) -> BackupManifest | None:
        """Return the backup point that `take_moment` would capture now, or None if that needs a flush.

        Nothing is written or pinned, so the result can only show that an earlier backup is still current.
        """
        ...

    @idempotent
    async def keep_moment(self, moment_id: int) -> None:
        """Renew a backup point's pin. Raises LetGoError if it has expired."""
        ...

    @idempotent
    async def end_moment(self, moment_id: int) -> None:
        """Release a backup point."""
        ...

    @idempotent
    async def record_backup(self, receipt: BackupReceipt) -> None:
        """Store the time of a complete backup, for the status and the metrics."""
        ...

    @idempotent
    async def begin_restore(self, request: RestoreRequest) -> RestoreDraft: ...

    @idempotent
    async def keep_restore(self, restore_id: int) -> tuple[int, ...]:
        """Renew a restore's pin and return its collection ids. Raises LetGoError if it has expired."""
        ...

    @idempotent
    async def end_restore(self, restore_id: int) -> None:
        """Abort a restore. Has no effect on one that has finished."""
        ...

    @call(Effect.SAME, lasts=True)
    async def finish_restore(self, request: Restoration) -> None:
        """Commit the restore atomically."""
        ...


class Backups(CoordinatorBackupCalls, StoreHealth, Protocol):
    """The complete backup API, as a proxy serves it."""

    @call(Effect.NOTHING)
    async def read_piece(self, request: ChunkRequest) -> bytes:
        """Read up to `CHUNK_BYTES_MAX` bytes, fewer at the end of the file. Raises LetGoError after expiry."""
        ...

    @idempotent
    async def write_part(self, request: NewPart) -> str:
        """Upload a part and return its name."""
        ...

    @idempotent
    async def write_file(self, request: NewFile) -> None:
        """Store a file durably. Raises LetGoError after expiry, BadParameterError if the bytes do not match `file`."""
        ...

    @idempotent
    async def copy_file(self, request: FileCopy) -> bool:
        """Verify and copy a file within the server's object store. Return False if no intact one is there."""
        ...
