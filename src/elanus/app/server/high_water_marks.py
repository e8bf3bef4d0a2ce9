"""Start-up checks of a data directory for damage that checksums cannot show.

A file that was cut short, removed or replaced by an older copy can be valid in itself. So the server notes in
`wal/marks.json` how far the metadata store and each WAL have come, after each start and each clean stop, and refuses a
store that is behind its marks. The marks are a lower bound only: they are not synced, and damaged ones are ignored.

If the last WAL batch has its full length but fails its checksum after a crash, its file is kept in `torn/` before
recovery drops the batch. It is reported for as long as that file is there. After a clean stop, that is corruption.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from elanus.base.crc32 import crc32
from elanus.base.errors import CorruptedError, DiskFullError, NoHardLinksError, StorageError
from elanus.base.runtime.interfaces import Files
from elanus.meta.catalog import stored
from elanus.meta.records import CLUSTER, PCHANNELS, Cluster, Pchannel, owner_key
from elanus.meta.store import Snapshot
from elanus.model.health import Condition, ConditionKind
from elanus.wal.local.format import FileName
from elanus.wal.local.salvage import ChannelFiles, TornBatch

TORN_DIRECTORY: Final = "torn"
TORN_REASON: Final = (
    "the last batch of a WAL file had its full length but a wrong checksum, and was dropped; "
    "it may have been acknowledged, so check the latest writes before that start"
)


class _Marks(msgspec.Struct, frozen=True):
    """`newest_files`: by pchannel, the term, first sequence number and least size of its newest file."""

    cluster_id: str = ""
    revision: int = 0
    newest_files: dict[str, tuple[int, int, int]] = {}


class StoreMarks:
    """The marks of one data directory, compared with `catalog`, a snapshot of its metadata store. Calls block."""

    def __init__(self, files: Files, directory: str, catalog: Snapshot) -> None:
        self._files = files
        self._directory = directory
        self._path = f"{directory}/wal/marks.json"
        self._revision = catalog.revision
        items = {item.key: item for item in catalog.items}
        self._cluster_id = stored(Cluster, items[CLUSTER]).record.cluster_id if CLUSTER in items else ""
        names = sorted({key.removeprefix(PCHANNELS).partition("/")[0] for key in items if key.startswith(PCHANNELS)})
        self._terms = {name: stored(Pchannel, items[owner_key(name)]).record.term for name in names}
        self.channels = [ChannelFiles(files, f"{directory}/wal", name) for name in names]
        self._torn: dict[str, TornBatch | None] = {}
        self._marks = _Marks()
        with suppress(FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
            marks, checksum = msgspec.json.decode(files.read(self._path), type=tuple[_Marks, int])
            if marks.cluster_id == self._cluster_id and checksum == _checksum(marks):
                self._marks = marks

    def outdated_metadata(self) -> str:
        """Return why the metadata store, as just opened, must be an older copy; empty if nothing says so."""
        if self._revision <= self._marks.revision:  # Opening takes a revision.
            return f"{self._directory}/meta.db is an older copy: it lacks changes up to revision {self._marks.revision}"
        for channel in self.channels:
            newer = [name for name in channel.names() if name.term > self._terms[channel.pchannel]]
            if newer:
                return f"{self._directory}/meta.db is an older copy: it does not know {channel.path(newer[-1])}"
        return ""

    def lost_end(self, channel: ChannelFiles) -> str:
        """Return why the channel's WAL must have lost its end; empty if nothing says so."""
        if channel.pchannel not in self._marks.newest_files:
            return ""
        term, first_sequence, size_bytes = self._marks.newest_files[channel.pchannel]
        marked, names = FileName(term, first_sequence), channel.names()
        if not names or names[-1] < marked:
            return f"{channel.path(marked)} is missing"
        if names[-1] == marked and (found := self._files.size(channel.path(marked))) < size_bytes:
            return f"{channel.path(marked)} has {found} bytes instead of {size_bytes}"
        if (torn := self.torn_batch(channel)) is not None and torn.file == marked and torn.offset < size_bytes:
            return f"{channel.path(marked)} is damaged at offset {torn.offset}, below {size_bytes} which was synced"
        return ""

    def torn_batch(self, channel: ChannelFiles) -> TornBatch | None:
        """Like `ChannelFiles.torn_batch`, but scan each channel's newest file only once."""
        if channel.pchannel not in self._torn:
            self._torn[channel.pchannel] = channel.torn_batch()
        return self._torn[channel.pchannel]

    def check(self) -> None:
        """Keep each torn last batch. Raises CorruptedError if the store is behind its marks."""
        if reason := self.outdated_metadata() or next(filter(None, map(self.lost_end, self.channels)), ""):
            raise CorruptedError(reason)
        for channel in self.channels:
            if (torn := self.torn_batch(channel)) is not None:
                self._keep(channel, torn)

    def _keep(self, channel: ChannelFiles, torn: TornBatch) -> None:
        """Keep the batch's WAL file. A second name takes no space, so this works on a full disk."""
        directory = f"{self._directory}/{TORN_DIRECTORY}"
        source, target = channel.path(torn.file), f"{directory}/{channel.pchannel}-{torn.file}-at-{torn.offset}"
        self._files.make_directory(directory)
        try:
            with suppress(FileExistsError):
                self._files.link(source, target)
        except NoHardLinksError:
            self._write(target, self._files.read(source), syncs=True)
        self._files.sync_directory(directory)

    def record(self, *, is_synced: bool) -> None:
        """Note how far the store has come. `is_synced`: the WAL files are closed, and durable at their full size."""
        newest = {
            channel.pchannel: (*name, self._files.size(channel.path(name)) if is_synced else 0)
            for channel in self.channels
            for name in channel.names()[-1:]
        }
        marks = _Marks(self._cluster_id, self._revision, newest)
        with suppress(DiskFullError, StorageError):
            self._write(self._path, msgspec.json.encode((marks, _checksum(marks))), syncs=False)

    def _write(self, path: str, data: bytes, *, syncs: bool) -> None:
        temporary = f"{self._path}.new"
        self._files.remove(temporary)
        file = self._files.create(temporary)
        try:
            file.append(data)
            if syncs:
                file.sync()
        finally:
            file.close()
        self._files.rename(temporary, path)


def _checksum(marks: _Marks) -> int:
    return crc32(msgspec.json.encode(marks))


def torn_batches(files: Files, directory: str) -> list[str]:
    """Return the paths of the torn batches that no operator has removed yet."""
    names = files.list(f"{directory}/{TORN_DIRECTORY}")
    return [f"{directory}/{TORN_DIRECTORY}/{name}" for name in names if "-at-" in name]


def torn_conditions(files: Files, directory: str) -> list[Condition]:
    """Return a condition for each torn batch that no operator has removed yet."""
    return [
        Condition(ConditionKind.TORN_WRITE, f"{TORN_REASON}; then delete {path}")
        for path in torn_batches(files, directory)
    ]
