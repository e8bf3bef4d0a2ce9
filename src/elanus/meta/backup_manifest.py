"""A moment: what a store held at one timestamp. A backup is a moment and the files that it names. Where it is kept, it
is the object `backup/<time>-<token>.moment`, and its files stand beside that under the names that the store gave them.

Manifests only ever say more, so those of a moment may hold newer rows and deletes. What counts of them is what a read
at the moment's timestamp would see; `segment.adoption` leaves out the rest when a collection is made of them.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

import msgspec

from elanus.base.errors import CorruptedError
from elanus.meta.records import AccessRecord, Collection, Database, LoadRecord, NewerFormatError
from elanus.model.segment import FileRef, Manifest
from elanus.model.timestamp import physical_ms

FORMAT_VERSION: Final = 1
BACKUPS_PREFIX: Final = "backup/"
BACKUP_ENDING: Final = ".moment"
_KIND: Final = "elanus moment"
_ENVELOPE: Final = msgspec.msgpack.Decoder(tuple[int, str, msgspec.Raw])


class CollectionMoment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A collection with the manifests of its shards, in the order of its vchannels. `load`: how it was served, if it
    was."""

    database: str
    collection: Collection
    manifests: tuple[Manifest, ...]
    aliases: tuple[str, ...] = ()
    load: LoadRecord | None = None

    @property
    def row_count(self) -> int:
        """Rows of its segments, deletes not subtracted."""
        return sum(entry.row_count for manifest in self.manifests for entry in manifest.segments)


class Moment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """See the module's head. `access`: users, roles and grants; None where nothing was ever said about them."""

    cluster_id: str = ""
    timestamp: int
    databases: tuple[Database, ...] = ()
    collections: tuple[CollectionMoment, ...] = ()
    access: AccessRecord | None = None

    @property
    def files(self) -> dict[str, FileRef]:
        """All files it names, by their keys."""
        manifests = [manifest for one in self.collections for manifest in one.manifests]
        return {file.key: file for manifest in manifests for file in manifest.files}


def backup_name(moment: Moment, token: str) -> str:
    """A name that sorts by time, which says what is the newest: commands make several within a second. `token` is
    drawn for it."""
    seconds, milliseconds = divmod(physical_ms(moment.timestamp), 1000)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y%m%dT%H%M%S}.{milliseconds:03d}Z-{token[:8]}"


def backup_key(name: str) -> str:
    """The object that describes a backup."""
    return f"{BACKUPS_PREFIX}{name}{BACKUP_ENDING}"


def parse_backup_key(key: str) -> str:
    """The name of the backup that an object describes."""
    return key.removeprefix(BACKUPS_PREFIX).removesuffix(BACKUP_ENDING)


def encode_moment(moment: Moment) -> bytes:
    """The content of a moment's file: in MessagePack, the format's version, what it is, and the moment."""
    return msgspec.msgpack.encode((FORMAT_VERSION, _KIND, moment))


def decode_moment(data: bytes | memoryview, where: str) -> Moment:
    """The inverse. CorruptedError or NewerFormatError, which name `where`."""
    try:
        version, kind, fields = _ENVELOPE.decode(data)
        if kind != _KIND:
            raise CorruptedError(f"{where}: holds no moment")
        if version > FORMAT_VERSION:
            raise NewerFormatError(f"{where}: format {version}; this Elanus knows {FORMAT_VERSION}")
        return msgspec.msgpack.decode(fields, type=Moment)
    except msgspec.MsgspecError as error:
        raise CorruptedError(f"{where}: {error}") from error
