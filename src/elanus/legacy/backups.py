"""Released functions of `app.admin.backup`, on top of `BackupLocation`."""

from __future__ import annotations

from elanus.app.admin.backup_coverage import Retention
from elanus.app.admin.backup_location import Backup, BackupLocation, backup_in, find_damaged
from elanus.base.runtime.interfaces import Runtime
from elanus.objects.store import ObjectStore


async def backups_in(source: ObjectStore) -> list[Backup]:
    """Return all complete backups, oldest first."""
    return [await backup_in(source, summary.name) for summary in await BackupLocation(source).summaries()]


async def verify(runtime: Runtime, source: ObjectStore, backup: Backup) -> list[str]:
    """Read every file of a backup, and return the keys of those that are missing or damaged."""
    return [file.key for file in await find_damaged(runtime, source, backup.moment.files.values())]


async def keep_newest(target: ObjectStore, count: int, owner: str = "keep") -> int:
    """Delete all but the newest `count` backups of the store that was backed up last. Return the number deleted."""
    location = BackupLocation(target)
    backups = await location.summaries()
    cluster_id = next((backup.cluster_id for backup in reversed(backups) if backup.cluster_id), "")
    return await location.prune(cluster_id, Retention(count), owner)
