"""`elanus backup`: copies a point-in-time state of a running server, or of a data directory, to a directory or bucket.

A backup location is an object store:

    backup/<time>-<token>.moment    the backup manifest (`meta.backup_manifest`), written last to commit the backup
    backup/<name>-<n>.pruning       a marker that exists while `--keep` deletes old backups
    collection/…                    the files that it references, under their original keys

Keys are never reused, so an existing file is complete and is shared by every backup that references it. Each backup is
incremental, copying only new files, yet can be restored on its own.

Pruning deletes the files that no manifest references, which include those of a backup in progress. So a pruner writes
its marker before it reads the manifests, and a backup writes its manifest before it looks for markers. Either the
pruner sees the manifest and spares the files, or the backup sees the marker, waits, and copies what was deleted.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Final

from elanus.app.admin.store_migration import PrintLine, is_intact
from elanus.base.errors import Action, CorruptedError, ElanusError, StorageError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import run_concurrently
from elanus.meta.backup_manifest import (
    BACKUP_ENDING,
    BACKUPS_PREFIX,
    BackupManifest,
    backup_key,
    backup_name,
    decode_backup_manifest,
    parse_backup_key,
)
from elanus.model.segment import FileRef
from elanus.model.timestamp import physical_ms
from elanus.nodes.protocols.backup import CHUNK_BYTES_MAX, Backups, ChunkRequest
from elanus.objects import paths
from elanus.objects.checksums import checksum
from elanus.objects.store import ObjectNotFoundError, ObjectStore

LARGE_BYTES: Final = 64 * MIB
"""Only one file above this size is held in memory at a time."""
PROGRESS_EVERY_BYTES: Final = 256 * MIB
PRUNING_ENDING: Final = ".pruning"
MARKER_STALE_S: Final = 60.0
"""A marker that is not replaced within this time belongs to a process that has died."""
DELETES_PER_MARKER: Final = 64
_MARKER_POLL_S: Final = 0.5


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
        return datetime.fromtimestamp(physical_ms(self.moment.timestamp) / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


@dataclass(frozen=True)
class BackupReport:
    """The result of a backup. `copied_files` and `copied_bytes` count what was not already at the target."""

    backup: Backup
    bytes: int
    copied_files: int
    copied_bytes: int


async def back_up(runtime: Runtime, server: Backups, target: ObjectStore, print_line: PrintLine) -> BackupReport:
    """Capture a backup point on the server and copy it. Raises CorruptedError if a file fails its checksum."""
    taken = await server.take_moment()
    try:
        download = _Download(runtime, server, taken.moment_id)
        data = b"".join(await download.fetch(taken.file))
        point = decode_backup_manifest(data, taken.file.key)
        files = point.files

        async def missing() -> list[FileRef]:
            await _wait_for_pruning(runtime, target, print_line)
            there = set(await target.list(paths.COLLECTIONS_PREFIX))
            return [files[key] for key in sorted(files) if key not in there]

        new = await missing()
        size = sum(file.size_bytes for file in new)
        print_line(
            f"{len(point.collections)} collections; to copy: {len(new)} of {len(files)} files, {size // MIB} MiB"
        )
        await download.copy(new, target, print_line)
        name = backup_name(point, runtime.random.token())
        await target.put(backup_key(name), data)
        # A concurrent `--keep` may have deleted some of these files while no backup referenced them.
        await download.copy(await missing(), target, print_line)
    finally:
        with suppress(ElanusError):  # Otherwise it expires.
            await server.end_moment(taken.moment_id)
    whole = sum(file.size_bytes for file in files.values())
    return BackupReport(Backup(name, point), whole, len(new), size)


async def _wait_for_pruning(runtime: Runtime, target: ObjectStore, print_line: PrintLine) -> None:
    """Wait until no other process is pruning, and delete stale markers. The machines' clocks need not agree."""
    first_seen_s: dict[str, float] = {}
    while markers := [key for key in await target.list(BACKUPS_PREFIX) if key.endswith(PRUNING_ENDING)]:
        if not first_seen_s:
            print_line("waiting for another `elanus backup --keep` that is deleting old backups here")
        now_s = runtime.clock.monotonic_s()
        first_seen_s = {key: first_seen_s.get(key, now_s) for key in markers}
        for key, since_s in first_seen_s.items():
            if now_s - since_s >= MARKER_STALE_S:
                await target.delete(key)
        await runtime.clock.sleep(_MARKER_POLL_S)


class _Download:
    """Downloads the files of a backup point."""

    def __init__(self, runtime: Runtime, server: Backups, moment_id: int) -> None:
        self._runtime = runtime
        self._server = server
        self._backup_point_id = moment_id
        self._large = asyncio.Lock()
        self._copied_bytes = 0

    async def fetch(self, file: FileRef) -> list[bytes]:
        """Download and verify a file, and return its chunks."""
        chunks: list[bytes] = []
        for offset in range(0, file.size_bytes, CHUNK_BYTES_MAX):
            request = ChunkRequest(moment_id=self._backup_point_id, key=file.key, offset=offset, length=CHUNK_BYTES_MAX)
            chunks.append(await self._server.read_piece(request))
        found = sum(map(len, chunks)), await self._runtime.compute.run_io(checksum, chunks)
        if found != (file.size_bytes, file.checksum):
            raise CorruptedError(f"{file.key} fails its checksum: the server's copy is damaged")
        return chunks

    async def copy(self, files: Sequence[FileRef], target: ObjectStore, print_line: PrintLine) -> None:
        """Copy the files to `target`, reporting progress."""
        total = self._copied_bytes + sum(file.size_bytes for file in files)

        async def bring(file: FileRef) -> None:
            async with self._large if file.size_bytes > LARGE_BYTES else nullcontext():
                await target.put(file.key, await self.fetch(file))
            before, self._copied_bytes = self._copied_bytes, self._copied_bytes + file.size_bytes
            if before // PROGRESS_EVERY_BYTES != self._copied_bytes // PROGRESS_EVERY_BYTES:
                print_line(f"{self._copied_bytes // MIB} of {total // MIB} MiB")

        await run_concurrently([partial(bring, file) for file in files])


# --- stored backups -------------------------------------------------------------------------------------------------
async def backups_in(source: ObjectStore) -> list[Backup]:
    """Return all complete backups, oldest first. Raises CorruptedError or NewerFormatError for an unreadable one."""
    keys = [key for key in await source.list(BACKUPS_PREFIX) if key.endswith(BACKUP_ENDING)]
    backups = []
    for key in keys:
        with suppress(ObjectNotFoundError):  # pruned since it was listed
            backups.append(Backup(parse_backup_key(key), decode_backup_manifest(await source.get(key), key)))
    return backups


async def backup_in(source: ObjectStore, name: str) -> Backup:
    """Return the newest backup whose name starts with `name`. Raises BackupError if there is none."""
    keys = [key for key in await source.list(BACKUPS_PREFIX + name) if key.endswith(BACKUP_ENDING)]
    if not keys:
        raise BackupError(f"there is no backup {name}".strip() + ": `elanus backups LOCATION` lists the available ones")
    return Backup(parse_backup_key(keys[-1]), decode_backup_manifest(await source.get(keys[-1]), keys[-1]))


async def verify(runtime: Runtime, source: ObjectStore, backup: Backup) -> list[str]:
    """Read every file of a backup, and return the keys of those that are missing or damaged."""
    damaged: list[str] = []

    async def look(file: FileRef) -> None:
        if not await is_intact(runtime, source, file):
            damaged.append(file.key)

    await run_concurrently([partial(look, file) for file in backup.moment.files.values()])
    return sorted(damaged)


async def keep_newest(target: ObjectStore, count: int, owner: str = "keep") -> int:
    """Delete all but the newest `count` backups, and the files that those do not use. Return the number deleted.

    `owner` distinguishes the markers of concurrent processes. Raises StorageError if this one stalled for so long that
    another deleted its marker.
    """
    markers = (f"{BACKUPS_PREFIX}{owner}-{number}{PRUNING_ENDING}" for number in itertools.count())
    there = await target.list(paths.COLLECTIONS_PREFIX)  # first, as another backup may complete meanwhile
    await target.put(marker := next(markers), b"pruning")
    try:
        backups = await backups_in(target)
        retained = backups[-count:]
        for backup in backups[: len(backups) - len(retained)]:
            await target.delete(backup_key(backup.name))
        named = {key for backup in retained for key in backup.moment.files}
        unnamed = [key for key in there if key not in named]
        for start in range(0, len(unnamed), DELETES_PER_MARKER):
            previous, marker = marker, next(markers)
            await target.put(marker, b"pruning")
            if await target.stat(previous) is None:
                raise StorageError("deleting old backups stalled and was stopped; the next `--keep` finishes it")
            await target.delete(previous)
            await run_concurrently([partial(target.delete, key) for key in unnamed[start : start + DELETES_PER_MARKER]])
    finally:
        await target.delete(marker)
    return len(backups) - len(retained)
