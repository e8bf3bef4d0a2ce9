"""Which times a location's backups can restore, and which backups a retention rule makes needless. No I/O.

Rows and deletes have timestamps, so a backup holds every state back to the last event that removed data: a purge of
deleted rows, a truncation, or the drop of a collection, partition or field. Backups that are closer together than the
retention of deleted rows therefore cover every instant between them. Times are as in `model.history`.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, product
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from elanus.meta.backup_manifest import BackupManifest, CollectionBackupManifest
from elanus.meta.definitions import defined_from, readable_from
from elanus.model.timestamp import physical_ms
from elanus.nodes.backup.restore_plan import Name

HOUR_MS: Final = 3_600_000
CONTINUOUS_ENDING: Final = "-auto"
"""Ends the names of the backups that `elanus backup --every` takes."""
_NEVER_MS: Final = sys.maxsize


class TimeRange(NamedTuple):
    """The times from `earliest_ms` to `latest_ms`, both included."""

    earliest_ms: int
    latest_ms: int


@dataclass(frozen=True, kw_only=True)
class BackupSummary:
    """What listing, choosing and pruning need of a backup's manifest. Thousands of these fit in memory."""

    name: str
    cluster_id: str | None
    """None for an exported snapshot, which is no backup of a whole store."""
    latest_ms: int
    store_from_ms: int
    """From when it holds the whole store."""
    collections_from_ms: Mapping[Name, int]
    catalog_digest: bytes
    file_keys: tuple[str, ...]
    size_bytes: int
    row_count: int
    """Its live rows."""
    past_names: Mapping[Name, Sequence[TimeRange]]
    """The times at which a name was that of a collection which has been renamed since."""

    @property
    def is_continuous(self) -> bool:
        return self.name.endswith(CONTINUOUS_ENDING)

    def coverage(self, names: Collection[Name] = ()) -> TimeRange | None:
        """Return the last of its `ranges`, or None if it has none."""
        return max(self.ranges(names), default=None)

    def ranges(self, names: Collection[Name]) -> list[TimeRange]:
        """Return the times at which it holds the collections that had these names then, by default all collections."""
        if not names:
            return [self._range_from(self.store_from_ms)]
        common = [self._range_from(0)]
        for name in names:
            held = list(self.past_names.get(name, ()))
            if name in self.collections_from_ms:
                held.append(self._range_from(self.collections_from_ms[name]))
            overlaps = (TimeRange(max(a[0], b[0]), min(a[1], b[1])) for a, b in product(common, held))
            common = [times for times in overlaps if times.earliest_ms <= times.latest_ms]
        return common

    def covers(self, time_ms: int, names: Collection[Name] = ()) -> bool:
        return any(times.earliest_ms <= time_ms <= times.latest_ms for times in self.ranges(names))

    def _range_from(self, earliest_ms: int) -> TimeRange:
        return TimeRange(min(earliest_ms, self.latest_ms), self.latest_ms)


def summarize(name: str, point: BackupManifest) -> BackupSummary:
    """Return the summary of a backup's manifest."""
    store_from_ms = max(point.complete_from_ms or _NEVER_MS, point.timely_from_ms)
    collections_from_ms = {}
    past_names: dict[Name, list[TimeRange]] = {}
    for entry in point.collections:
        created = entry.collection.created_timestamp
        known_from = restorable_from(point, entry)
        from_ms = max(physical_ms(max(created, known_from)) + 1, point.timely_from_ms)
        if known_from > created:  # Otherwise a restore of an earlier time just leaves the collection out.
            store_from_ms = max(store_from_ms, from_ms)
        for name_then, until_ms in _renames(entry):
            if from_ms <= until_ms:
                past_names.setdefault(name_then, []).append(TimeRange(from_ms, until_ms))
                from_ms = until_ms + 1
        collections_from_ms[sys.intern(entry.database), sys.intern(entry.collection.name)] = from_ms
    definitions = tuple(replace(entry, manifests=(), counted_rows=None, key_bound=0) for entry in point.collections)
    catalog = replace(point, timestamp=0, complete_from_ms=0, timely_from_ms=0, collections=definitions)
    files = point.files
    return BackupSummary(
        name=name,
        cluster_id=None if point.is_export else point.cluster_id,
        latest_ms=time_of(point.timestamp),
        store_from_ms=store_from_ms,
        collections_from_ms=collections_from_ms,
        catalog_digest=hashlib.sha256(msgspec.msgpack.encode(catalog)).digest(),
        file_keys=tuple(map(sys.intern, files)),  # Successive backups share nearly all keys.
        size_bytes=sum(file.size_bytes for file in files.values()),
        row_count=sum(entry.live_row_count for entry in point.collections),
        past_names=past_names,
    )


def time_of(timestamp: int) -> int:
    """Return the time whose state a backup point holds. Its timestamp is the last of the millisecond before."""
    return physical_ms(timestamp + 1)


def restorable_from(point: BackupManifest, entry: CollectionBackupManifest) -> int:
    """Return the lowest timestamp for which the backup has a collection's rows, names and definition.

    The backup of an earlier release takes names and definition from its own time, so only the rows count.
    """
    record = entry.collection
    if not point.records_past:
        return max(record.history_from, *(manifest.readable_from for manifest in entry.manifests))
    return max(readable_from(record, entry.manifests), defined_from(record, with_names=True))


def _renames(entry: CollectionBackupManifest) -> Iterator[tuple[Name, int]]:
    """Yield each name that a rename has replaced, and the last time whose state has it."""
    past_names = entry.collection.past_names
    names = [*((past.database, past.name) for past in past_names), (entry.database, entry.collection.name)]
    for past, (before, after) in zip(past_names, pairwise(names), strict=True):
        if before != after:
            yield before, physical_ms(past.replaced_at)


def restorable_ranges(backups: Sequence[BackupSummary], names: Collection[Name] = ()) -> list[TimeRange]:
    """Return the times that the backups cover, oldest first. There is a gap between any two ranges."""
    merged: list[TimeRange] = []
    for times in sorted(times for backup in backups for times in backup.ranges(names)):
        if merged and times.earliest_ms <= merged[-1].latest_ms + 1:
            merged[-1] = TimeRange(merged[-1].earliest_ms, max(merged[-1].latest_ms, times.latest_ms))
        else:
            merged.append(times)
    return merged


@dataclass(frozen=True)
class Retention:
    """What pruning keeps of one store's backups: the newest `count`, and every covered time of the last `period_ms`."""

    count: int = 1
    period_ms: int = 0

    def needless(self, backups: Sequence[BackupSummary]) -> list[str]:
        """Return the names of the backups to delete. `backups` are of one store, oldest first.

        The period ends at the newest backup, not at the present, so that no clock but the server's matters.
        """
        if len(backups) <= self.count:
            return []
        if not self.period_ms:
            return [backup.name for backup in backups[: -self.count]]
        names = []
        start_ms = uncovered_from_ms = backups[-1].latest_ms - self.period_ms
        for backup, successor in pairwise(backups[: len(backups) - self.count + 1]):
            if backup.latest_ms < start_ms or _replaces(successor, backup, uncovered_from_ms):
                names.append(backup.name)
            else:
                uncovered_from_ms = backup.latest_ms + 1
        return names


def _replaces(successor: BackupSummary, backup: BackupSummary, from_ms: int) -> bool:
    """Return whether `successor` restores all that `backup` does from `from_ms` on, with the same catalog.

    A single backup is never replaced, since someone may rely on its name. Nor is each hour's last, so that one damaged
    manifest cannot cost the whole period.
    """
    is_same_hour = backup.latest_ms // HOUR_MS == successor.latest_ms // HOUR_MS
    if not backup.is_continuous or not is_same_hour:
        return False
    if backup.catalog_digest != successor.catalog_digest or backup.latest_ms > successor.latest_ms:
        return False
    selections: list[list[Name]] = [[], *([name] for name in (*backup.collections_from_ms, *backup.past_names))]
    for names in selections:
        for times in backup.ranges(names):
            if times.latest_ms >= from_ms and not successor.covers(max(times.earliest_ms, from_ms), names):
                return False
    return True
