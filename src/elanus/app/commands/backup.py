"""The implementation of `elanus backup`, `elanus backups` and `elanus restore`."""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from typing import Final
from urllib.parse import unquote, urlsplit

from elanus.app.admin.backup import VERIFIED_BYTES, BackupReport, BackupWriter
from elanus.app.admin.backup_coverage import BackupSummary, Retention, restorable_ranges
from elanus.app.admin.backup_location import Backup, BackupError, BackupLocation, backup_in, find_damaged, format_second
from elanus.app.admin.continuous_backup import BackupSchedule, ContinuousBackup
from elanus.app.admin.restore import RestoreSelection, restore
from elanus.app.bucket.inspection import open_backup_source
from elanus.app.commands.connection import Connection
from elanus.app.commands.terminal import write_error, write_output
from elanus.app.config.local_paths import is_bucket_url, local_path_fault
from elanus.app.config.object_store_urls import open_location
from elanus.app.config.settings import Settings
from elanus.app.server.data_directory import META_NAME
from elanus.app.server.process import Host
from elanus.base.errors import CorruptedError, StorageError
from elanus.base.limits import MIB
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.backup_manifest import BACKUPS_PREFIX
from elanus.model.durations import parse_duration_ms
from elanus.model.history import format_time, parse_time
from elanus.model.segment import FileRef
from elanus.nodes.protocols.backup import Backups
from elanus.objects import paths
from elanus.objects.posix import TEMPORARY_DIRECTORY, PosixObjectStore, open_posix
from elanus.objects.store import ObjectNotFoundError, ObjectStore

ABANDONED_AFTER_S: Final = 86_400
"""A temporary file that has not been written for this long belongs to no running backup."""


def make_backup(args: argparse.Namespace) -> None:
    """Run `elanus backup`."""
    if "://" not in args.server and not os.path.exists(f"{args.server}/{META_NAME}"):
        raise BackupError(f"{args.server} holds no store")
    if args.every_ms and (args.verify or args.forget):
        raise BackupError("--verify and --forget are for a single backup: run that beside the one with --every")
    if args.every_ms and is_bucket_url(args.server):
        raise BackupError("--every needs a running server: pass its URL to --from")
    _run(partial(_back_up_continuously if args.every_ms else _back_up_once, args))


def _retention(args: argparse.Namespace) -> Retention | None:
    if args.keep is None and args.keep_for_ms is None:
        return None
    return Retention(args.keep or 1, args.keep_for_ms or 0)


async def _back_up_once(args: argparse.Namespace, runtime: Runtime) -> None:
    location = BackupLocation(await _open(runtime, args.place, writes=True))
    async with _open_source(args, runtime) as server:
        writer = BackupWriter(runtime, server, location, _print_progress)
        report = await writer.back_up(math.inf if args.verify else VERIFIED_BYTES)
    deleted_count = 0
    try:
        deleted_count = await _delete_old(args, location, report.backup)
    finally:
        _print_report(report, deleted_count)


@asynccontextmanager
async def _open_source(args: argparse.Namespace, runtime: Runtime) -> AsyncIterator[Backups]:
    if is_bucket_url(args.server):
        bucket = await open_location(runtime, os.environ, args.server, writes=False)
        async with open_backup_source(runtime, bucket) as source:
            yield source
    else:
        with closing(Connection.from_args(args, args.server).backup_client(runtime)) as server:
            yield server


async def _delete_old(args: argparse.Namespace, location: BackupLocation, newest: Backup) -> int:
    """Apply `--forget`, `--keep` and `--keep-for`, and return the number of deleted backups."""
    cluster_id, retention = newest.moment.cluster_id, _retention(args)
    if retention is None and not args.forget:
        return 0
    foreign = [backup for backup in await location.summaries() if backup.cluster_id not in (None, cluster_id)]
    counts = Counter(backup.cluster_id for backup in foreign)
    if unknown := set(args.forget) - counts.keys():
        raise BackupError(
            f"nothing was deleted: {min(unknown)} is not the cluster id of another store with backups here"
        )
    for other_id in sorted(counts.keys() - set(args.forget), key=str):
        _print_progress(f"{counts[other_id]} backups of another store are kept; `--forget {other_id}` deletes them")
    forgotten = [backup.name for backup in foreign if backup.cluster_id in args.forget]
    if forgotten:
        await location.delete(forgotten, newest.name)
    if retention is None:
        return len(forgotten)
    return len(forgotten) + await location.prune(cluster_id, retention, newest.name)


async def _back_up_continuously(args: argparse.Namespace, runtime: Runtime) -> None:
    schedule = BackupSchedule(interval_s=args.every_ms / 1000, retention=_retention(args))
    open_store = partial(_open, runtime, args.place, writes=True)
    task = asyncio.current_task()
    assert task is not None

    def stop() -> None:
        task.cancel()

    with (
        closing(Connection.from_args(args, args.server).backup_client(runtime)) as server,
        suppress(asyncio.CancelledError),
    ):
        backup = ContinuousBackup(
            runtime, server, open_store, schedule, on_backup=_print_report, print_line=_print_progress
        )
        stop_watching = SYSTEM.watch_stop_signals(asyncio.get_running_loop(), stop)
        try:
            await backup.run()
        finally:
            stop_watching()


def _print_report(report: BackupReport, deleted_count: int = 0) -> None:
    backup = report.backup
    deleted = f"; {deleted_count} older ones deleted" if deleted_count else ""
    write_output(
        f"backup {backup.name} of {backup.time}: {len(backup.moment.collections)} collections, "
        f"{report.bytes // MIB} MiB, {report.copied_bytes // MIB} MiB copied now{deleted}\n"
    )
    sys.stdout.flush()


def list_backups(args: argparse.Namespace) -> None:
    """Run `elanus backups`."""

    async def run(runtime: Runtime) -> None:
        location = BackupLocation(await _open(runtime, args.place, writes=False))
        problems: list[str] = []
        backups = await location.summaries(problems.append)
        if not backups and not problems:
            advice = "check the location, and that it is mounted"
            if args.verify:
                raise BackupError(f"there is no backup to verify: {advice}")
            _print_progress(f"there is no backup: {advice}")
        write_output("".join(map(_line, backups)))
        _print_ranges(backups)
        if args.verify and (keys := await _damaged_keys(runtime, location, backups)):
            problems.append(
                f"{len(keys)} files are missing or damaged: {', '.join(keys[:10])}; "
                "`elanus backup --verify` copies those again that the server still has"
            )
        if problems:
            raise CorruptedError("; ".join(problems))

    _run(run)


def _line(backup: BackupSummary) -> str:
    names = ", ".join(sorted("/".join(name) for name in backup.collections_from_ms))
    time = format_second(backup.latest_ms - 1)
    return f"{backup.name}  {time}  {backup.size_bytes // MIB} MiB  {backup.row_count} rows  {names}\n"


def _print_ranges(backups: Sequence[BackupSummary]) -> None:
    """Print each store's restorable times. Scripts read one line for each single backup from standard output."""
    sys.stdout.flush()
    write = write_output if any(backup.is_continuous for backup in backups) else write_error
    for cluster_id in dict.fromkeys(backup.cluster_id for backup in backups if backup.cluster_id):
        for earliest_ms, latest_ms in restorable_ranges(
            [backup for backup in backups if backup.cluster_id == cluster_id]
        ):
            write(f"restorable: {format_time(earliest_ms)} to {format_time(latest_ms)}  store {cluster_id}\n")


async def _damaged_keys(runtime: Runtime, location: BackupLocation, backups: Sequence[BackupSummary]) -> list[str]:
    """Read each file once, and return the keys of the damaged ones. What is pruned meanwhile is not damage."""
    files: dict[str, FileRef] = {}
    for summary in backups:
        with suppress(ObjectNotFoundError):
            files |= (await location.read(summary)).moment.files
    damaged = await find_damaged(runtime, location.store, files.values())
    used_keys = {key for backup in await location.summaries(_print_progress) for key in backup.file_keys}
    return [file.key for file in damaged if file.key in used_keys]


def restore_backup(args: argparse.Namespace) -> None:
    """Run `elanus restore`."""
    selection = RestoreSelection(dict(args.names), args.access, dict(args.databases))
    path = urlsplit(args.place).path if _is_remote(args.place) else backup_directory(args.place)

    async def run(runtime: Runtime) -> str:
        location = BackupLocation(await _open(runtime, args.place, writes=False))
        if args.as_of is None:
            backup = await _newest(location, args.backup)
        else:
            ago_ms = parse_duration_ms(args.as_of)
            time_ms = parse_time(args.as_of) if ago_ms is None else max(0, runtime.clock.now_ms() - ago_ms)
            backup = await location.as_of(
                time_ms, () if selection.databases else selection.names, args.backup, _print_progress
            )
        with closing(Connection.from_args(args, args.server).backup_client(runtime)) as server:
            restored = await restore(
                runtime, location.store, server, backup, selection, _print_progress, source_path=path
            )
        names = ", ".join(sorted(f"{entry.database}/{entry.collection.name}" for entry in restored))
        return f"restored from {backup.name} of {backup.time}: {names or 'no collection'}\n"

    write_output(_run(run))


async def _newest(location: BackupLocation, prefix: str) -> Backup:
    """Return the newest backup. Raises BackupError if it looks like that of an empty store that replaced a lost one."""
    backup = await backup_in(location.store, prefix)
    if prefix:
        return backup
    summaries = await location.summaries(_print_progress)
    foreign = [
        other for other in summaries if other.row_count and other.cluster_id not in (None, backup.moment.cluster_id)
    ]
    if foreign:
        note = (
            f"this location also has backups of another store, whose newest is restored by --backup {foreign[-1].name}"
        )
        if not backup.moment.files:
            raise BackupError(f"the newest backup, {backup.name}, has no rows, so name it if you want it; {note}")
        _print_progress(note)
    return backup


def _run[T](steps: Callable[[Runtime], Awaitable[T]]) -> T:
    async def run() -> T:
        host = Host(Settings())
        try:
            return await steps(host.runtime)
        finally:
            await host.close()

    return asyncio.run(run())


async def _open(runtime: Runtime, location: str, *, writes: bool) -> ObjectStore:
    """Open a backup location as an object store. It must be writable only if `writes` is set."""
    if _is_remote(location):
        return await open_location(runtime, os.environ, location, writes=writes)
    directory = backup_directory(location)
    if not writes:
        return PosixObjectStore(runtime, directory)
    await runtime.compute.run_io(_prepare_directory, directory, runtime.clock.now_ms() / 1000)
    return await open_posix(runtime, directory, shared=True)


def _is_remote(location: str) -> bool:
    return "://" in location and urlsplit(location).scheme != "file"


def _prepare_directory(directory: str, now_s: float) -> None:
    """Create the missing directories for their owner alone, and remove what killed backups left. Blocking."""
    try:
        for name in ("", BACKUPS_PREFIX, paths.COLLECTIONS_PREFIX, TEMPORARY_DIRECTORY):
            os.makedirs(SYSTEM.native_path(f"{directory}/{name}"), 0o700, exist_ok=True)
        temporary_files = list(os.scandir(SYSTEM.native_path(f"{directory}/{TEMPORARY_DIRECTORY}")))
    except OSError as error:
        raise StorageError(f"cannot write backups to {directory}: {error.strerror}") from error
    for entry in temporary_files:
        with suppress(OSError):  # Another backup may be done with it, or be removing it too.
            if entry.stat().st_size and entry.stat().st_mtime < now_s - ABANDONED_AFTER_S:  # Empty: a lock file.
                os.remove(entry.path)


def backup_directory(location: str) -> str:
    """Return the directory that a path or a `file:` URL names."""
    parts = urlsplit(location)
    if parts.scheme != "file":
        if local_path_fault(location) and not os.path.isdir(location):
            raise BackupError(
                f"{location} lacks a slash: write {parts.scheme}://BUCKET/PREFIX, or ./ before a directory"
            )
        return SYSTEM.absolute_path(location)
    literal = SYSTEM.absolute_path(parts.path)  # Earlier releases did not decode percent signs.
    return literal if os.path.isdir(literal) else SYSTEM.absolute_path(unquote(parts.path))


def _print_progress(text: str) -> None:
    write_error(f"{text}\n")
