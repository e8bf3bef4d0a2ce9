"""A backup location: the object store that holds backups, and how they are listed, chosen and deleted.

    backup/<time>-<token>.moment           a backup's manifest (`meta.backup_manifest`), written last to commit it
    backup/<name>.<timestamp>.unchanged    extends that backup: the store had not changed by this timestamp
    backup/<name>-<n>.pruning              a marker that exists while old backups are deleted
    collection/…                           the files that the manifests reference, under their original keys

Keys are never reused, so a file is shared by every backup that references it. A location is not trusted: it may hold
damaged files, the backups of other stores, and files of other programs.

Pruning deletes the files that no manifest references, which include those of a backup in progress. So a pruner writes
its marker before it reads the manifests, and a backup writes its manifest before it looks for markers. Either the
pruner sees the manifest and spares the files, or the backup sees the marker, waits, and copies what was deleted.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Final

import msgspec

from elanus.app.admin.backup_coverage import (
    BackupSummary,
    Retention,
    restorable_from,
    restorable_ranges,
    summarize,
    time_of,
)
from elanus.app.admin.store_migration import PrintLine
from elanus.base.errors import Action, CorruptedError, ElanusError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import run_concurrently
from elanus.meta.backup_manifest import (
    BACKUP_ENDING,
    BACKUPS_PREFIX,
    PRUNING_ENDING,
    BackupManifest,
    backup_key,
    decode_backup_manifest,
    parse_backup_key,
)
from elanus.meta.definitions import rewind_definition
from elanus.model.history import format_time, timestamp_as_of
from elanus.model.segment import FileRef
from elanus.model.timestamp import physical_ms
from elanus.nodes.backup.restore_plan import Name
from elanus.objects import paths
from elanus.objects.checksums import is_intact
from elanus.objects.remote import StoreRefusesError
from elanus.objects.store import ObjectNotFoundError, ObjectStore, delete_all

MARKER_STALE_S: Final = 60.0
"""A marker that is not replaced within this time belongs to a process that has died."""
DELETES_PER_MARKER: Final = 64
_MARKER_POLL_S: Final = 0.5
_EXTENSION: Final = re.compile(rf"{BACKUPS_PREFIX}(?P<name>.+)\.(?P<timestamp>\d+)\.unchanged")


class BackupError(ElanusError):
    """A backup or restore request cannot be carried out; the message says what to do. Nothing was changed."""

    code = 1100
    action = Action.FIX_REQUEST


@dataclass(frozen=True)
class Backup:
    """A stored backup: its name and manifest."""

    name: str
    moment: BackupManifest

    @property
    def time(self) -> str:
        """The backup's time, formatted for display."""
        return format_second(physical_ms(self.moment.timestamp))

    def at(self, timestamp: int) -> Backup:
        """Return the backup as of another timestamp, with the names and definitions of that time.

        It lacks the collections that were created later, and those for which it does not cover the timestamp.
        """
        point = self.moment
        collections = [entry for entry in point.collections if entry.collection.created_timestamp <= timestamp]
        if point.records_past and timestamp < point.timestamp:
            covered = (entry for entry in collections if restorable_from(point, entry) <= timestamp)
            collections = [rewind_definition(entry, timestamp, with_names=True) for entry in covered]
        return Backup(self.name, msgspec.structs.replace(point, timestamp=timestamp, collections=tuple(collections)))


def format_second(time_ms: int) -> str:
    """Format a time such as 2026-01-31 10:00:00 UTC."""
    return datetime.fromtimestamp(time_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


class BackupLocation:
    """The backups in one object store. Manifests never change, so each is summarized only once."""

    def __init__(self, store: ObjectStore) -> None:
        self.store = store
        self._summaries: dict[str, BackupSummary] = {}
        self._superseded_keys: list[str] = []

    async def check_not_live(self) -> None:
        """Raise BackupError if this is a store's own object store, where each would delete the other's files."""
        if await self.store.stat(paths.CLUSTER) is not None:
            raise BackupError("this location is the object store of a server or cluster: back up to another prefix")

    async def summaries(self, report_damage: PrintLine | None = None) -> list[BackupSummary]:
        """Return all backups, oldest first. A damaged manifest goes to `report_damage`, or raises CorruptedError."""
        extensions = await _list_backups(self.store)
        self._summaries = {name: summary for name, summary in self._summaries.items() if name in extensions}

        async def read(name: str) -> None:
            try:
                self._summaries[name] = summarize(name, (await _read_backup(self.store, name)).moment)
            except ObjectNotFoundError:
                return  # pruned since it was listed
            except CorruptedError as error:
                message = f"a backup's manifest is damaged; put it back or delete it: {error.message}"
                if report_damage is None:
                    raise CorruptedError(message) from error
                report_damage(message)

        await run_concurrently([partial(read, name) for name in extensions if name not in self._summaries])
        return [
            replace(summary, latest_ms=max(summary.latest_ms, time_of(extensions[name])))
            for name, summary in sorted(self._summaries.items())
        ]

    async def read(self, summary: BackupSummary) -> Backup:
        """Return a backup with its manifest, as it was stored."""
        return await _read_backup(self.store, summary.name)

    async def as_of(self, time_ms: int, names: Collection[Name], prefix: str, print_line: PrintLine) -> Backup:
        """Return the state of these collections (by default all) at a time, from a backup whose name has `prefix`.

        Raises BackupError if no backup covers the time, or those of several stores do.
        """
        backups = [backup for backup in await self.summaries(print_line) if backup.name.startswith(prefix)]
        covering = [backup for backup in backups if backup.covers(time_ms, names)]
        if not covering:
            raise _uncovered(backups, time_ms, names)
        first_by_store = {backup.cluster_id: backup.name for backup in reversed(covering) if backup.cluster_id}
        if len(first_by_store) > 1:
            choices = ", ".join(f"{name} of the store {store}" for store, name in first_by_store.items())
            raise BackupError(f"backups of several stores cover that time; choose one with --backup: {choices}")
        backup = await self.read(covering[0])
        timestamp = timestamp_as_of(time_ms)
        if not backup.moment.records_past and timestamp < backup.moment.timestamp:
            print_line(
                f"warning: an earlier release wrote {backup.name}, so names, properties and indexes are those of "
                f"{backup.time}. A TTL or a rename since {format_time(time_ms)} changes the rows that you get"
            )
        return backup.at(timestamp)

    async def extend(self, backup: Backup, timestamp: int, *, deletes_earlier: bool = True) -> Backup:
        """Record that the store had not changed by `timestamp`, and return the extended backup.

        Without `deletes_earlier`, the extension that this one supersedes is left for `delete_superseded`.
        """
        await self.store.put(_extension_key(backup.name, timestamp), b"unchanged")
        if timestamp > backup.moment.timestamp:
            self._superseded_keys.append(_extension_key(backup.name, backup.moment.timestamp))
        if deletes_earlier:
            await self.delete_superseded()
        return backup.at(timestamp)

    async def delete_superseded(self) -> None:
        """Delete the extensions that `extend` has superseded."""
        keys, self._superseded_keys = self._superseded_keys, []
        with suppress(StoreRefusesError):  # Deletes may be forbidden. Only the latest extension counts.
            await delete_all(self.store, keys)

    # --- pruning ----------------------------------------------------------------------------------------------------
    async def wait_for_pruning(self, runtime: Runtime, print_line: PrintLine) -> None:
        """Wait until no other process is pruning, and delete stale markers. The machines' clocks need not agree."""
        first_seen_s: dict[str, float] = {}
        while markers := [key for key in await self.store.list(BACKUPS_PREFIX) if key.endswith(PRUNING_ENDING)]:
            if not first_seen_s:
                print_line("waiting for another `elanus backup --keep` that is deleting old backups here")
            now_s = runtime.clock.monotonic_s()
            first_seen_s = {key: first_seen_s.get(key, now_s) for key in markers}
            for key, since_s in first_seen_s.items():
                if now_s - since_s >= MARKER_STALE_S:
                    await self.store.delete(key)
            await runtime.clock.sleep(_MARKER_POLL_S)

    async def prune(self, cluster_id: str, retention: Retention, owner: str) -> int:
        """Apply the retention to one store's backups, and return how many were deleted. See `delete`."""
        own = [backup for backup in await self.summaries() if backup.cluster_id == cluster_id]
        names = retention.needless(own)
        await self.delete(names, owner)
        return len(names)

    async def delete(self, names: Collection[str], owner: str) -> None:
        """Delete these backups, and the files that no other uses.

        `owner` distinguishes the markers of concurrent processes. Raises StorageError if this one stalled for so long
        that another deleted its marker.
        """
        store = self.store
        markers = (f"{BACKUPS_PREFIX}{owner}-{number}{PRUNING_ENDING}" for number in itertools.count())
        marker = next(markers)
        await store.delete(marker)  # If deletes are forbidden, fail before leaving a marker that blocks all backups.
        stored_keys = await store.list(paths.COLLECTIONS_PREFIX)  # first, as another backup may complete meanwhile
        await store.put(marker, b"pruning")
        try:
            await delete_all(store, [backup_key(name) for name in names])
            used_keys = {key for backup in await self.summaries() for key in backup.file_keys}
            unused_keys = [key for key in stored_keys if key not in used_keys and paths.is_shard_file(key)]
            for start in range(0, len(unused_keys), DELETES_PER_MARKER):
                previous, marker = marker, next(markers)
                await store.put(marker, b"pruning")
                if await store.stat(previous) is None:
                    raise StorageError("deleting old backups stalled and was stopped; the next `--keep` finishes it")
                await store.delete(previous)
                await delete_all(store, unused_keys[start : start + DELETES_PER_MARKER])
        finally:
            await store.delete(marker)
        extensions = filter(None, map(_EXTENSION.fullmatch, await store.list(BACKUPS_PREFIX)))
        await delete_all(store, [match.string for match in extensions if match["name"] in names])


def _extension_key(name: str, timestamp: int) -> str:
    return f"{BACKUPS_PREFIX}{name}.{timestamp}.unchanged"


def _uncovered(backups: Sequence[BackupSummary], time_ms: int, names: Collection[Name]) -> BackupError:
    ranges = restorable_ranges(backups, names)
    subject = ", ".join("/".join(name) for name in names) or "the store"
    parts = [f"no backup holds {subject} as of {format_time(time_ms)}"]
    if earlier := [times.latest_ms for times in ranges if times.latest_ms < time_ms]:
        parts.append(f"the last time before it that can be restored is {format_time(earlier[-1])}")
    if later := [times.earliest_ms for times in ranges if times.earliest_ms > time_ms]:
        parts.append(f"the first one after it is {format_time(later[0])}")
    return BackupError("; ".join([*parts, "`elanus backups LOCATION` lists the ranges"]))


async def _list_backups(store: ObjectStore, prefix: str = "") -> dict[str, int]:
    """Return the backups' names, oldest first, each with the timestamp to which it was extended, or 0."""
    keys = await store.list(BACKUPS_PREFIX + prefix)
    extensions = {parse_backup_key(key): 0 for key in keys if key.endswith(BACKUP_ENDING)}
    for match in filter(None, map(_EXTENSION.fullmatch, keys)):
        if match["name"] in extensions:
            extensions[match["name"]] = max(extensions[match["name"]], int(match["timestamp"]))
    return extensions


async def _read_backup(store: ObjectStore, name: str, extended_to: int = 0) -> Backup:
    key = backup_key(name)
    backup = Backup(name, decode_backup_manifest(await store.get(key), key))
    return backup.at(extended_to) if extended_to else backup


async def backup_in(source: ObjectStore, name: str) -> Backup:
    """Return the newest backup whose name starts with `name`. Raises BackupError if there is none."""
    extensions = await _list_backups(source, name)
    if not extensions:
        raise BackupError(f"there is no backup {name}".strip() + ": `elanus backups LOCATION` lists the available ones")
    return await _read_backup(source, *extensions.popitem())


async def find_damaged(runtime: Runtime, source: ObjectStore, files: Collection[FileRef]) -> list[FileRef]:
    """Read the files, and return those that are missing or damaged."""
    damaged: list[FileRef] = []

    async def check(file: FileRef) -> None:
        if not await is_intact(runtime, source, file):
            damaged.append(file)

    await run_concurrently([partial(check, file) for file in files])
    return sorted(damaged, key=lambda file: file.key)
