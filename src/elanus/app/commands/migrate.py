"""The implementation of `elanus promote`, `elanus demote`, `elanus move-log` and `elanus rebuild`."""

from __future__ import annotations

import argparse
import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping

from elanus.app.admin.move_log import LogMoveReport, move_log
from elanus.app.admin.promote import demote, promote
from elanus.app.admin.rebuild import RebuildReport, rebuild
from elanus.app.admin.store_migration import PrintLine, TransferReport
from elanus.app.bucket.promote import promote_bucket
from elanus.app.commands import flags
from elanus.app.commands.terminal import write_error, write_output
from elanus.app.config.local_paths import is_bucket_url
from elanus.app.config.settings import Settings

NEEDED = ("--meta", "--store")

Move = Callable[[Settings, Mapping[str, str], PrintLine], Awaitable[TransferReport]]


def _print_progress(text: str) -> None:
    write_error(f"{text}\n")


def run_rebuild(args: argparse.Namespace) -> None:
    """Run `elanus rebuild`."""

    async def run() -> RebuildReport:
        return await rebuild(
            flags.load(args, NEEDED), os.environ, _print_progress, allow_data_loss=args.allow_data_loss
        )

    made = asyncio.run(run())
    for one in made.lost:
        _print_progress(f"lost: {one}")
    write_output(
        f"rebuilt: {made.shards} shards, {made.records} records in the log; the new cluster id is {made.cluster_id}\n"
    )


def run_move_log(args: argparse.Namespace) -> None:
    """Run `elanus move-log`."""
    chosen = flags.load(args, NEEDED, **{"cluster.wal": args.source})

    async def run() -> LogMoveReport:
        return await move_log(chosen, os.environ, args.target, _print_progress)

    moved = asyncio.run(run())
    write_output(
        f"moved: {moved.channels} channels, {moved.records} records, {moved.bytes} bytes; "
        f"start the cluster with --wal {args.target}\n"
    )


def run_promote(args: argparse.Namespace) -> None:
    """Run `elanus promote`."""
    _move(args, promote_bucket if is_bucket_url(args.folder) else promote)


def run_demote(args: argparse.Namespace) -> None:
    """Run `elanus demote`."""
    _move(args, demote)


def _move(args: argparse.Namespace, move: Move) -> None:
    chosen = flags.load(args, NEEDED, **{"storage.data": args.folder})

    async def run() -> TransferReport:
        return await move(chosen, os.environ, _print_progress)

    report = asyncio.run(run())
    write_output(
        f"moved: {report.files} files, {report.bytes} bytes, {report.copied} copied now; "
        f"the new cluster id is {report.cluster_id}\n"
    )
