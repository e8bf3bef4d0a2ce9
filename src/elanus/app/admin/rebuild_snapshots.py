"""Finds the snapshots that a rebuild does not bring back whole. Writes nothing."""

from __future__ import annotations

from collections.abc import Sequence

from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.base.errors import CorruptedError
from elanus.meta.backup_manifest import BACKUP_ENDING, BackupManifest, decode_backup_manifest
from elanus.meta.records import BACKUP_POINTS, BackupPointRecord, decode
from elanus.model.history import format_time
from elanus.model.timestamp import physical_ms
from elanus.objects import paths
from elanus.objects.store import ObjectStore


async def find_lost_snapshots(objects: ObjectStore, keys: Sequence[str], draft: CatalogDraft) -> list[str]:
    """Describe each snapshot that lacks files, and each one whose record is lost. `keys` are all of the store's."""
    stored_keys = set(keys)
    values = ((key, value) for key, value in draft.values.items() if key.startswith(BACKUP_POINTS))
    records = [decode(BackupPointRecord, value, key) for key, value in values]
    lost = []
    for record in records:
        if (snapshot := record.snapshot) is None:
            continue
        name = f"{snapshot.name} of {snapshot.database}/{snapshot.collection}"
        point = await _read_point(objects, record.file.key) if record.file.key in stored_keys else None
        if point is None:
            lost.append(f"{name}: {record.file.key} is missing or damaged")
        elif missing_keys := sorted(point.files.keys() - stored_keys):
            lost.append(f"{name}: {len(missing_keys)} of its files are missing, such as {missing_keys[0]}")
    recorded_keys = {record.file.key for record in records}
    for key in sorted(stored_keys - recorded_keys):
        if key.startswith(paths.COLLECTIONS_PREFIX) and key.endswith(BACKUP_ENDING):
            point = await _read_point(objects, key)
            if point is not None and not point.complete_from_ms:  # Otherwise a backup of the store was running.
                names = ", ".join(f"{entry.database}/{entry.collection.name}" for entry in point.collections)
                time = format_time(physical_ms(point.timestamp))
                lost.append(f"a snapshot or fork of {names} as of {time}: its record, with its name, is missing")
    return lost


async def _read_point(objects: ObjectStore, key: str) -> BackupManifest | None:
    """Return None if the manifest is damaged."""
    try:
        return decode_backup_manifest(await objects.get(key), key)
    except CorruptedError:
        return None
