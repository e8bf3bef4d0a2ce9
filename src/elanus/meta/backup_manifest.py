"""The backup manifest (`BackupManifest`): the content of a store at one timestamp, the backup point.

A backup consists of this manifest and the files that it lists. The manifest is the object
`backup/<time>-<token>.moment`, and the files are stored next to it under their original keys.

Shard manifests only move forward, so those in a backup may include newer rows and deletes. Only what a read at the
backup point would see counts; `segment.restore` hides the rest when a collection is restored.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

import msgspec

from elanus.base.errors import CorruptedError
from elanus.meta.records import (
    DELETION_VECTORS_VERSION,
    REPLACED_KEYS_VERSION,
    AccessRecord,
    Collection,
    Database,
    LoadRecord,
    NewerFormatError,
)
from elanus.model.file_resources import FileResource
from elanus.model.resource_groups import ResourceGroupConfig
from elanus.model.row_policies import Tags
from elanus.model.segment import COMMIT_TIMESTAMP_FORMAT, FileRef, Manifest
from elanus.model.timestamp import physical_ms

FORMAT_VERSION: Final = 1
_NEWEST_VERSION: Final = max(COMMIT_TIMESTAMP_FORMAT, REPLACED_KEYS_VERSION)
BACKUPS_PREFIX: Final = "backup/"
BACKUP_ENDING: Final = ".moment"
PRUNING_ENDING: Final = ".pruning"
_KIND: Final = "elanus moment"
_ENVELOPE: Final = msgspec.msgpack.Decoder(tuple[int, str, msgspec.Raw])


class CollectionBackupManifest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A collection and its shard manifests, in vchannel order. `load` is its load configuration, if it was loaded."""

    database: str
    collection: Collection
    manifests: tuple[Manifest, ...]
    aliases: tuple[str, ...] = ()
    load: LoadRecord | None = None
    principals: dict[str, Tags] = {}
    """The tags of its principals, by name."""
    counted_rows: int | None = None
    """The rows that a query saw at the backup point, if the manifests alone do not tell and it was loaded."""
    key_bound: int = 0
    """If it has short automatic keys: the bound of its store's counter, which a restore moves past."""

    @property
    def live_row_count(self) -> int:
        """Its rows at the backup point. Unless they were counted, that includes those of unresolved deletes."""
        if self.counted_rows is not None:
            return self.counted_rows
        return self.row_count - sum(entry.deleted_total for manifest in self.manifests for entry in manifest.segments)

    @property
    def row_count(self) -> int:
        """Total rows of its segments, including deleted rows."""
        return sum(entry.row_count for manifest in self.manifests for entry in manifest.segments)


class BackupManifest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A backup manifest. `access` holds users, roles and grants; it is None if they were never changed."""

    cluster_id: str = ""
    timestamp: int
    databases: tuple[Database, ...] = ()
    collections: tuple[CollectionBackupManifest, ...] = ()
    access: AccessRecord | None = None
    complete_from_ms: int = 0
    """No collection has been dropped since this time, so none is missing from an earlier state; 0 if unknown."""
    timely_from_ms: int = 0
    """Since this time, timestamps have not run ahead of the clock."""
    is_export: bool = False
    resource_groups: dict[str, ResourceGroupConfig] = {}
    file_resources: tuple[FileResource, ...] = ()
    records_past: bool = False
    """Whether its collections know their earlier names and definitions. Those of earlier releases do not."""

    @property
    def segment_format(self) -> int:
        """The newest format among the segments."""
        return max((shard.segment_format for entry in self.collections for shard in entry.manifests), default=1)

    @property
    def files(self) -> dict[str, FileRef]:
        """All files of the backup, by key."""
        manifests = [manifest for one in self.collections for manifest in one.manifests]
        return {file.key: file for manifest in manifests for file in manifest.files}


def backup_name(point: BackupManifest, token: str) -> str:
    """Return a backup name that sorts by time, with a random `token` as its suffix.

    The name includes milliseconds, because it identifies the newest backup and several may be made within a second.
    """
    seconds, milliseconds = divmod(physical_ms(point.timestamp), 1000)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y%m%dT%H%M%S}.{milliseconds:03d}Z-{token[:8]}"


def backup_key(name: str) -> str:
    """Return the object key of a backup's manifest."""
    return f"{BACKUPS_PREFIX}{name}{BACKUP_ENDING}"


def parse_backup_key(key: str) -> str:
    """Return the backup name from the object key of its manifest."""
    return key.removeprefix(BACKUPS_PREFIX).removesuffix(BACKUP_ENDING)


def encode_backup_manifest(point: BackupManifest) -> bytes:
    """Encode a backup manifest as the MessagePack array [format version, kind, manifest]."""
    has_vectors = any(manifest.deletion_vectors for one in point.collections for manifest in one.manifests)
    version = DELETION_VECTORS_VERSION if has_vectors else FORMAT_VERSION
    version = max([version, *(entry.collection.format_version for entry in point.collections)])
    return msgspec.msgpack.encode((max(version, point.segment_format), _KIND, point))


def decode_backup_manifest(data: bytes | memoryview, where: str) -> BackupManifest:
    """Decode a backup manifest. Raises CorruptedError or NewerFormatError, with `where` in the message."""
    try:
        version, kind, fields = _ENVELOPE.decode(data)
        if kind != _KIND:
            raise CorruptedError(f"{where}: not a backup manifest")
        if version > _NEWEST_VERSION:
            raise NewerFormatError(
                f"{where}: format {version} is too new; this Elanus reads up to format {_NEWEST_VERSION}"
            )
        return msgspec.msgpack.decode(fields, type=BackupManifest)
    except msgspec.MsgspecError as error:
        raise CorruptedError(f"{where}: {error}") from error
