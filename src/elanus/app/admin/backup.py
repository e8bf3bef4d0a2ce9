"""`elanus backup`: copies a point-in-time state of a running server, or of a data directory, to a directory or bucket.

Each backup is incremental, copying only what its location (`backup_location`) lacks, yet can be restored on its own. A
file that is there already is reused if its size is right, and a random sample of those files is read and verified.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from elanus.app.admin.backup_coverage import CONTINUOUS_ENDING
from elanus.app.admin.backup_location import Backup, BackupError, BackupLocation, find_damaged
from elanus.app.admin.store_migration import PrintLine
from elanus.base.errors import CorruptedError, ElanusError
from elanus.base.limits import GIB, MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.backup_manifest import (
    BackupManifest,
    backup_key,
    backup_name,
    decode_backup_manifest,
)
from elanus.model.segment import FileRef
from elanus.nodes.protocols.backup import BackupReceipt, Backups, ChunkRequest
from elanus.nodes.protocols.transport import NotOfferedError
from elanus.objects import paths
from elanus.objects.checksums import checksum
from elanus.objects.file_copy import STREAMED_BYTES_MIN, list_range_reads, stream_file
from elanus.objects.remote import StoreRefusesError
from elanus.objects.store import ObjectStore, list_sizes, stat_sizes
from elanus.objects.transfers import TransferWindow

REQUESTED_BYTES_MAX: Final = 128 * MIB
"""Limit on the ranges that the server reads for one backup at a time."""
HELD_BYTES_MAX: Final = GIB
HELD_MEMORY_SHARE: Final = 0.25
"""Limits on the files that are in memory together, so that one is stored while the next is downloaded."""
PROGRESS_EVERY_BYTES: Final = 256 * MIB
VERIFIED_BYTES: Final = 256 * MIB
"""How much of the reused files a single backup verifies by default."""
VERIFY_COST_BYTES_MIN: Final = MIB
"""What a smaller file counts as, which bounds the number of requests."""
VERIFIED_PER_RENEWAL: Final = 8
"""Files that are verified between two renewals of the backup point's pin."""
RELIST_S: Final = 3600.0
"""How long a writer assumes that the files of its previous backup are still there."""
COURTESY_CALL_S_MAX: Final = 5.0
"""Timeout of the calls without which a backup is still complete."""


class OtherStoreError(BackupError):
    """The server is not the store that a continuous backup follows."""


@dataclass(frozen=True)
class BackupReport:
    """The result of a backup. `copied_files` and `copied_bytes` count what was not already at the target."""

    backup: Backup
    bytes: int
    copied_files: int
    copied_bytes: int
    capture_s: float = 0.0
    """How long the server took to capture the point."""


async def back_up(runtime: Runtime, server: Backups, target: ObjectStore, print_line: PrintLine) -> BackupReport:
    """Take a single backup. See `BackupWriter.back_up`."""
    return await BackupWriter(runtime, server, BackupLocation(target), print_line).back_up()


class BackupWriter:
    """Takes successive backups of one store: that with `cluster_id`, or else the first that it meets.

    `interval_s` tells the server when to expect the next one; 0 if that is unknown.
    """

    def __init__(
        self,
        runtime: Runtime,
        server: Backups,
        location: BackupLocation,
        print_line: PrintLine,
        *,
        cluster_id: str = "",
        interval_s: float = 0.0,
    ) -> None:
        self.location = location
        self._runtime = runtime
        self._server = server
        self._store = location.store
        self._print_line = print_line
        self._cluster_id = cluster_id
        self._interval_s = interval_s
        self._previous: Backup | None = None
        self._listed_s = 0.0
        self._verify_debt_bytes = 0.0
        """By how much earlier backups exceeded their `verified_bytes`, since files are verified whole."""

    async def back_up(self, verified_bytes: float = VERIFIED_BYTES) -> BackupReport:
        """Capture a backup point and copy it, replacing damaged files. If nothing has changed, extend the last backup.

        Raises CorruptedError if a file of the server fails its checksum, and OtherStoreError.
        """
        clock = self._runtime.clock
        await self.location.check_not_live()
        began_s = clock.monotonic_s()
        pinned = await self._server.take_moment()
        capture_s = clock.monotonic_s() - began_s
        try:
            download = _Download(self._runtime, self._server, pinned.moment_id)
            data = b"".join(await download.fetch(pinned.file))
            point = decode_backup_manifest(data, pinned.file.key)
            self._check_store(point.cluster_id)
            needed = await self._find_missing(point)
            needed += await self._verify_sample(
                pinned.moment_id, set(point.files.values()) - set(needed), verified_bytes
            )
            needed_bytes = sum(file.size_bytes for file in needed)
            if self._previous is None:
                counts = f"{len(needed)} of {len(point.files)} files, {needed_bytes // MIB} MiB"
                self._print_line(f"{len(point.collections)} collections; to copy: {counts}")
            await download.copy(needed, self._store, self._print_line)
            backup = await self._commit(point, data)
            # A concurrent `--keep` may have deleted some of these files while no backup referenced them.
            await download.copy(await self._find_missing(point), self._store, self._print_line)
        finally:
            with suppress(ElanusError, TimeoutError):  # Otherwise it expires.
                await self._runtime.tasks.timeout(COURTESY_CALL_S_MAX, self._server.end_moment(pinned.moment_id))
        self._previous = backup
        await self._send_receipt(point)
        total_bytes = sum(file.size_bytes for file in point.files.values())
        return BackupReport(backup, total_bytes, len(needed), needed_bytes, capture_s)

    async def extend_if_idle(self, *, is_thorough: bool) -> BackupReport | None:
        """Extend the last backup if the store has not changed, for which the server writes nothing; else return None.

        Only if `is_thorough` does this compare the file resources, look whether the backup is still there, and delete
        its earlier extensions.
        """
        previous = self._previous
        if previous is None:
            return None
        try:
            point = await self._server.peek_moment(is_thorough)
        except NotOfferedError:
            return None
        if point is None or point.timestamp < previous.moment.timestamp:
            return None
        if not is_thorough:
            point = msgspec.structs.replace(point, file_resources=previous.moment.file_resources)
        if _content_of(point) != _content_of(previous.moment):
            return None
        if is_thorough and await self._store.stat(backup_key(previous.name)) is None:
            return None
        self._previous = await self.location.extend(previous, point.timestamp, deletes_earlier=is_thorough)
        await self._send_receipt(point, is_idle=True)
        return BackupReport(self._previous, sum(file.size_bytes for file in point.files.values()), 0, 0)

    def _check_store(self, cluster_id: str) -> None:
        if self._cluster_id not in ("", cluster_id):
            raise OtherStoreError(
                f"the server has the cluster id {cluster_id}, but this location's newest backup is of the store "
                f"{self._cluster_id}. If that store was lost, restore it first. To go on with the server as it is, "
                "run `elanus backup` once without --every, or choose another location"
            )
        self._cluster_id = cluster_id

    async def _find_missing(self, point: BackupManifest) -> list[FileRef]:
        """Return the files that the location lacks, after removing those of a wrong size."""
        await self.location.wait_for_pruning(self._runtime, self._print_line)
        # A pruner deletes a manifest before its files.
        if self._previous is not None and await self._store.stat(backup_key(self._previous.name)) is None:
            self._previous = None
        files, now_s = point.files, self._runtime.clock.monotonic_s()
        if self._previous is None or now_s - self._listed_s >= RELIST_S:
            keys, self._listed_s = sorted(files), now_s
            sizes = await list_sizes(self._store, paths.COLLECTIONS_PREFIX)
        else:
            keys = sorted(files.keys() - self._previous.moment.files.keys())
            sizes = await stat_sizes(self._store, keys)
        missing = [files[key] for key in keys if sizes.get(key) != files[key].size_bytes]
        await self._remove_damaged([file for file in missing if file.key in sizes])
        return missing

    async def _verify_sample(self, moment_id: int, reused: set[FileRef], budget_bytes: float) -> list[FileRef]:
        """Verify random files within the budget. Remove the damaged ones, and return them."""
        candidates, sample = sorted(reused, key=lambda file: file.key), []
        left_bytes = budget_bytes - self._verify_debt_bytes
        while candidates and left_bytes > 0:
            sample.append(candidates.pop(self._runtime.random.below(len(candidates))))
            left_bytes -= max(sample[-1].size_bytes, VERIFY_COST_BYTES_MIN)
        self._verify_debt_bytes = max(0.0, -left_bytes)
        damaged = []
        for start in range(0, len(sample), VERIFIED_PER_RENEWAL):
            await self._server.keep_moment(moment_id)
            damaged += await find_damaged(self._runtime, self._store, sample[start : start + VERIFIED_PER_RENEWAL])
        await self._remove_damaged(damaged)
        return damaged

    async def _remove_damaged(self, files: Sequence[FileRef]) -> None:
        for file in files:
            self._print_line(f"{file.key} is damaged in the backup location, and is copied again")
            try:
                await self._store.delete(file.key)
            except StoreRefusesError as error:
                advice = "delete it with other credentials, or back up to a new location"
                raise BackupError(f"{file.key} is damaged and cannot be replaced; {advice}: {error.message}") from error

    async def _commit(self, point: BackupManifest, data: bytes) -> Backup:
        if self._previous is not None and _content_of(self._previous.moment) == _content_of(point):
            return await self.location.extend(self._previous, point.timestamp)
        name = backup_name(point, self._runtime.random.token())
        if self._interval_s:
            name += CONTINUOUS_ENDING
        await self._store.put(backup_key(name), data)
        await self.location.delete_superseded()
        return Backup(name, point)

    async def _send_receipt(self, point: BackupManifest, *, is_idle: bool = False) -> None:
        receipt = BackupReceipt(
            cluster_id=point.cluster_id, timestamp=point.timestamp, interval_s=self._interval_s, is_idle=is_idle
        )
        try:
            await self._runtime.tasks.timeout(COURTESY_CALL_S_MAX, self._server.record_backup(receipt))
        except NotOfferedError:
            return  # An earlier release does not track the age of backups.
        except (ElanusError, TimeoutError) as error:
            self._print_line(f"the backup is complete, but the server's status may not show it: {error!r}")


def _content_of(point: BackupManifest) -> BackupManifest:
    """Return the point without what changes while a store is idle: the timestamp, counts and manifest commits."""
    replace = msgspec.structs.replace
    collections = tuple(
        replace(
            entry,
            manifests=tuple(replace(manifest, version=0, token="", term=0) for manifest in entry.manifests),
            counted_rows=None,
        )
        for entry in point.collections
    )
    return replace(point, timestamp=0, collections=collections)


class _Download:
    """Downloads the files of a backup point."""

    def __init__(self, runtime: Runtime, server: Backups, moment_id: int) -> None:
        self._runtime = runtime
        self._server = server
        self._backup_point_id = moment_id
        self._ranges = TransferWindow(bytes_max=REQUESTED_BYTES_MAX)
        self._copied_bytes = 0

    async def fetch(self, file: FileRef) -> list[bytes]:
        """Download and verify a file, and return its chunks."""
        chunks = await self._ranges.map_ranges(partial(self._read, file), file.size_bytes)
        found = sum(map(len, chunks)), await self._runtime.compute.run_io(checksum, chunks)
        if found != (file.size_bytes, file.checksum):
            raise CorruptedError(f"{file.key} fails its checksum: the server's copy is damaged")
        return chunks

    async def _read(self, file: FileRef, offset: int, length: int) -> bytes:
        request = ChunkRequest(moment_id=self._backup_point_id, key=file.key, offset=offset, length=length)
        return await self._server.read_piece(request)

    async def copy(self, files: Sequence[FileRef], target: ObjectStore, print_line: PrintLine) -> None:
        """Copy the files to `target`, reporting progress."""
        total = self._copied_bytes + sum(file.size_bytes for file in files)

        async def bring(file: FileRef) -> None:
            if file.size_bytes < STREAMED_BYTES_MIN:
                await target.put(file.key, await self.fetch(file))
            else:
                reads = list_range_reads(partial(self._read, file), file.size_bytes)
                await stream_file(self._runtime, reads, file, target)
            before, self._copied_bytes = self._copied_bytes, self._copied_bytes + file.size_bytes
            if before // PROGRESS_EVERY_BYTES != self._copied_bytes // PROGRESS_EVERY_BYTES:
                print_line(f"{self._copied_bytes // MIB} of {total // MIB} MiB")

        share_bytes = int(HELD_MEMORY_SHARE * self._runtime.memory.limit_bytes) or HELD_BYTES_MAX
        window = TransferWindow(bytes_max=min(HELD_BYTES_MAX, share_bytes))
        await window.map(bring, files, lambda file: min(file.size_bytes, 2 * STREAMED_BYTES_MIN))
