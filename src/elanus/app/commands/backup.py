"""The implementation of `elanus backup`, `elanus backups` and `elanus restore`."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from typing import TypeVar
from urllib.parse import unquote, urlsplit

from elanus.app.admin.backup import Backup, BackupError, back_up, backup_in, backups_in, keep_newest, verify
from elanus.app.admin.backup_client import BackupClient
from elanus.app.admin.restore import RestoreSelection, restore
from elanus.app.config.object_store_urls import open_location
from elanus.app.config.settings import Settings
from elanus.app.server.data_directory import META_NAME
from elanus.app.server.process import Host
from elanus.base.errors import CorruptedError
from elanus.base.limits import MIB
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.objects.posix import PosixObjectStore, open_posix
from elanus.objects.store import ObjectStore

T = TypeVar("T")


def make_backup(args: argparse.Namespace) -> None:
    """Run `elanus backup`."""
    if "://" not in args.server and not os.path.exists(f"{args.server}/{META_NAME}"):
        raise BackupError(f"{args.server} holds no store")

    async def run(runtime: Runtime) -> str:
        target = await _open(runtime, args.place, writes=True)
        server = BackupClient(runtime, args.server, args.token)
        try:
            made = await back_up(runtime, server, target, _print_progress)
        finally:
            server.close()
        gone = 0 if args.keep is None else await keep_newest(target, args.keep, made.backup.name)
        forgotten = f"; {gone} older ones deleted" if gone else ""
        return (
            f"backup {made.backup.name} of {made.backup.time}: {len(made.backup.moment.collections)} collections, "
            f"{made.bytes // MIB} MiB, {made.copied_bytes // MIB} MiB copied now{forgotten}\n"
        )

    sys.stdout.write(_run(run))


def list_backups(args: argparse.Namespace) -> None:
    """Run `elanus backups`."""

    async def run(runtime: Runtime) -> list[str]:
        source = await _open(runtime, args.place, writes=False)
        damaged: list[str] = []
        backups = await backups_in(source)
        if args.verify and not backups:
            raise BackupError("there is no backup to verify: check the location, and that it is mounted")
        for backup in backups:
            sys.stdout.write(_line(backup))
            damaged += await verify(runtime, source, backup) if args.verify else []
        return sorted(set(damaged))

    damaged = _run(run)
    if damaged:
        raise CorruptedError(f"{len(damaged)} files are missing or damaged: {', '.join(damaged[:10])}")


def _line(backup: Backup) -> str:
    collections = backup.moment.collections
    size = sum(file.size_bytes for file in backup.moment.files.values())
    rows = sum(one.row_count for one in collections)
    names = ", ".join(sorted(f"{one.database}/{one.collection.name}" for one in collections))
    return f"{backup.name}  {backup.time}  {size // MIB} MiB  {rows} rows  {names}\n"


def restore_backup(args: argparse.Namespace) -> None:
    """Run `elanus restore`."""

    async def run(runtime: Runtime) -> str:
        source = await _open(runtime, args.place, writes=False)
        backup = await backup_in(source, args.backup)
        server = BackupClient(runtime, args.server, args.token)
        try:
            made = await restore(
                runtime,
                source,
                server,
                backup,
                RestoreSelection(dict(args.names), args.access, dict(args.databases)),
                _print_progress,
            )
        finally:
            server.close()
        names = ", ".join(sorted(f"{one.database}/{one.collection.name}" for one in made))
        return f"restored from {backup.name} of {backup.time}: {names or 'no collection'}\n"

    sys.stdout.write(_run(run))


def _run(steps: Callable[[Runtime], Awaitable[T]]) -> T:
    async def run() -> T:
        host = Host(Settings())
        try:
            return await steps(host.runtime)
        finally:
            await host.close()

    return asyncio.run(run())


async def _open(runtime: Runtime, location: str, *, writes: bool) -> ObjectStore:
    """Open a backup location as an object store. It must be writable only if `writes` is set."""
    if "://" in location and urlsplit(location).scheme != "file":
        return await open_location(runtime, os.environ, location, writes=writes)
    directory = backup_directory(location)
    return await open_posix(runtime, directory) if writes else PosixObjectStore(runtime, directory)


def backup_directory(location: str) -> str:
    """Return the directory that a path or a `file:` URL names."""
    parts = urlsplit(location)
    if parts.scheme != "file":
        return SYSTEM.absolute_path(location)
    literal = SYSTEM.absolute_path(parts.path)  # Earlier releases did not decode percent signs.
    return literal if os.path.isdir(literal) else SYSTEM.absolute_path(unquote(parts.path))


def _print_progress(text: str) -> None:
    sys.stderr.write(f"{text}\n")
