"""Runs `elanus check` and `elanus repair`."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing, nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec

from elanus.app.admin.check import CheckReport, ProblemKind, StoppedStore, check_server, check_store, inspected
from elanus.app.admin.check_broker import check_broker_wal
from elanus.app.admin.repair import plan_repair
from elanus.app.admin.repair_steps import Step, Workspace
from elanus.app.bucket.inspection import check_bucket
from elanus.app.bucket.journal import load_metadata
from elanus.app.bucket.stores import take_over
from elanus.app.commands.backup import backup_directory
from elanus.app.commands.connection import Connection
from elanus.app.commands.terminal import rewrite_line, write_output
from elanus.app.config.local_paths import is_bucket_url
from elanus.app.config.object_store_urls import open_location
from elanus.app.config.settings import Settings, SettingsError
from elanus.app.config.store_urls import open_meta, open_objects
from elanus.app.embedded_link import is_closed_to_writers
from elanus.app.server.data_directory import META_NAME, take_lock
from elanus.app.server.process import Host
from elanus.base.errors import CorruptedError, InUseError
from elanus.base.limits import MIB
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.records import NODES
from elanus.meta.store import MetaStore
from elanus.objects.posix import PosixObjectStore
from elanus.objects.store import ObjectStore

SERVER_SCHEMES: Final = ("http://", "https://", "tcp://", "unix:")
CONNECT_S_MAX: Final = 2.0
BAR_WIDTH: Final = 40


@dataclass(frozen=True)
class _Target:
    """A stopped store that this process has taken: a locked data directory, or a cluster's two stores."""

    runtime: Runtime
    objects: ObjectStore
    directory: str = ""
    shared_meta: MetaStore | None = None

    def inspect(self) -> AbstractAsyncContextManager[StoppedStore]:
        """Open the store for reading, as it is now."""
        if self.shared_meta is None:
            return inspected(self.runtime, self.objects, self.directory)
        return nullcontext(StoppedStore(self.runtime, self.objects, self.shared_meta))


def run_check(args: argparse.Namespace) -> None:
    """Run `elanus check`. Raises CorruptedError if there is a problem."""

    async def check(runtime: Runtime) -> CheckReport:
        is_directory = "://" not in args.store and not args.meta
        if args.store.startswith(SERVER_SCHEMES) or (is_directory and is_closed_to_writers(args.store)):
            with closing(Connection.from_args(args, args.store).backup_client(runtime, CONNECT_S_MAX)) as server:
                return await check_server(server, _show_progress)
        if is_bucket_url(args.store) and not args.meta:
            bucket = await open_location(runtime, os.environ, args.store, writes=False)
            return await check_bucket(runtime, bucket, _show_progress)
        async with _take(runtime, args) as target, target.inspect() as store:
            return await check_store(store, _show_progress)

    report = _run(check)
    write_output(_json(report) if args.json else _text(report))
    sys.stdout.flush()
    if report.problems:
        raise CorruptedError(f"problems found: {len(report.problems)}; `elanus repair` shows what it can do about them")


def run_repair(args: argparse.Namespace) -> None:
    """Run `elanus repair`. Raises CorruptedError if a problem remains."""
    if args.store.startswith(SERVER_SCHEMES):
        raise SettingsError("a running server cannot be repaired: stop it, and name its data directory")

    async def repair(runtime: Runtime) -> None:
        backups = [await _open_backup(runtime, location) for location in args.from_backup]
        async with _take(runtime, args) as target:
            await _repair(target, backups, args)

    _run(repair)


async def _repair(target: _Target, backups: Sequence[ObjectStore], args: argparse.Namespace) -> None:
    root = Path(SYSTEM.absolute_path(args.save_to or Path(target.directory, "repaired")))
    saved = root / f"{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}"
    workspace = Workspace(
        target.runtime, target.objects, saved, _print_line, target.directory, target.shared_meta, args.allow_data_loss
    )
    # Other damage shows only once the metadata is rebuilt, so there may be a second round.
    done: set[str] = set()
    while True:
        async with target.inspect() as store:
            report = await check_store(store, _show_progress)
            if args.meta and store.meta is not None:
                report.problems += await check_broker_wal(store, store.meta, os.environ, _print_line)
            steps = await plan_repair(store, report.problems, backups)
        write_output(_text(report))
        if not report.problems:
            return
        for step in steps:
            _print_line(f"step: {step.what}\n  loses: {step.loss or 'nothing'}")
        allowed = [step for step in steps if (args.allow_data_loss or not step.loss) and step.what not in done]
        if args.dry_run or not allowed or not (args.yes or _confirms(len(allowed), len(steps))):
            raise CorruptedError(f"problems remain: {len(report.problems)}; {_advice(report, steps, args)}")
        for step in allowed:
            await step.run(workspace)
            done.add(step.what)
            _print_line(f"done: {step.what}")
        _print_line(f"what was replaced is in {saved}")


def _advice(report: CheckReport, steps: Sequence[Step], args: argparse.Namespace) -> str:
    if any(step.loss for step in steps) and not args.allow_data_loss:
        return "name a backup with --from-backup, or accept the loss with --allow-data-loss"
    if steps:
        return "run `elanus repair` with --yes to take these steps"
    if report.problems[0].kind is ProblemKind.METADATA:
        return "run `elanus rebuild` with an empty metadata store"
    if any(problem.kind is ProblemKind.WAL for problem in report.problems):
        return (
            "mend the topic; if its records are gone, run `elanus rebuild --allow-data-loss` with an empty metadata "
            "store, which keeps all that was flushed"
        )
    return "restore the collection from a backup, or drop the damaged snapshot"


def _confirms(count: int, total: int) -> bool:
    if not sys.stdin.isatty():
        return False
    write_output("Take these steps? [y/N] " if count == total else f"Take the {count} that lose nothing? [y/N] ")
    sys.stdout.flush()
    return sys.stdin.readline().strip().lower() in ("y", "yes")


@asynccontextmanager
async def _take(runtime: Runtime, args: argparse.Namespace) -> AsyncIterator[_Target]:
    """Take a stopped store. Raises InUseError if a server uses it, and SettingsError if there is no store."""
    if args.meta:
        meta = await open_meta(runtime, args.meta, os.environ)
        try:
            if await meta.range(NODES):
                raise InUseError("the cluster is running: stop it, or run `elanus check` with the URL of a proxy")
            yield _Target(runtime, await open_objects(runtime, args.store, os.environ), shared_meta=meta)
        finally:
            await meta.close()
        return
    if is_bucket_url(args.store):
        yield await _take_bucket(runtime, args)
        return
    directory = SYSTEM.absolute_path(args.store)
    if not any(runtime.files.exists(f"{directory}/{name}") for name in (META_NAME, "objects")):
        raise SettingsError(f"{args.store} holds no store: name a data directory, or add --meta for a cluster")
    try:
        lock = take_lock(directory)
    except InUseError as error:
        raise InUseError(f"{error.message} (`elanus check` also takes the URL of a running server)") from error
    try:
        yield _Target(runtime, PosixObjectStore(runtime, f"{directory}/objects", None), directory)
    finally:
        lock.release()


async def _take_bucket(runtime: Runtime, args: argparse.Namespace) -> _Target:
    """Take over the store of a server on a bucket for a repair. A dry run only reads it."""
    if not args.dry_run and not args.yes:
        raise SettingsError("a repair takes the bucket over from its server: look with --dry-run, then pass --yes")
    bucket = await open_location(runtime, os.environ, args.store, writes=not args.dry_run)
    # Repair has no step for these, and must not report the store as intact.
    for problem in (await check_bucket(runtime, bucket, _show_progress)).problems:
        if problem.kind in (ProblemKind.METADATA, ProblemKind.WAL, ProblemKind.CLUSTER_ID):
            raise CorruptedError(f"{problem.reason}; put the object back, restore a backup, or run `elanus rebuild`")
    if args.dry_run:
        return _Target(runtime, bucket, shared_meta=await load_metadata(runtime, bucket))
    stores = await take_over(runtime, bucket)
    return _Target(runtime, stores.objects, shared_meta=stores.meta)


async def _open_backup(runtime: Runtime, location: str) -> ObjectStore:
    if "://" in location and not location.startswith("file://"):
        return await open_location(runtime, os.environ, location, writes=False)
    return PosixObjectStore(runtime, backup_directory(location))


def _run[T](steps: Callable[[Runtime], Awaitable[T]]) -> T:
    async def run() -> T:
        host = Host(Settings())
        try:
            return await steps(host.runtime)
        finally:
            await host.close()

    return asyncio.run(run())


def _text(report: CheckReport) -> str:
    lines = [f"{one.kind}: {one.collection + ': ' if one.collection else ''}{one.reason}" for one in report.problems]
    orphans = f", {len(report.orphans)} orphaned files" if report.orphans else ""
    lines.append(
        f"{report.collection_count} collections, {report.file_count} files, {report.size_bytes / MIB:.1f} MiB checked: "
        f"{len(report.problems) or 'no'} problems{orphans}"
    )
    return "".join(f"{line}\n" for line in lines)


def _json(value: object) -> str:
    return msgspec.json.format(msgspec.json.encode(value), indent=2).decode() + "\n"


def _print_line(text: str) -> None:
    write_output(f"{text}\n")
    sys.stdout.flush()


def _show_progress(done: int, total: int) -> None:
    """Draw a progress bar on a terminal, and erase it at the end."""
    if sys.stderr.isatty():
        bar = f"[{'#' * (BAR_WIDTH * done // total):<{BAR_WIDTH}}] {100 * done // total} %" if done < total else ""
        rewrite_line(bar)
