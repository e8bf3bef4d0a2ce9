"""The flags of `elanus backup`, `backups` and `restore`. The implementation, `backup.py`, is imported on demand."""

from __future__ import annotations

import argparse
from typing import Any, Final

from elanus.app.commands.command_table import Implementation
from elanus.app.commands.connection_args import add_connection
from elanus.model.durations import parse_duration_ms
from elanus.model.schema import DEFAULT_DATABASE

BACKUP: Final = (
    "Copy a point-in-time state of a server, cluster or data directory to LOCATION, while it stays online. "
    "Backups are incremental: files from earlier backups are not copied again, yet each backup is "
    "complete by itself. If interrupted, the next backup resumes the copy. "
    "With --every it keeps running, and the times between its backups can be restored too."
)
BACKUPS: Final = "List the backups in LOCATION, oldest first, and the ranges of time that they can restore."
RESTORE: Final = (
    "Restore collections from a backup to any server, cluster or data directory: all of them or those "
    "named, under the same names or new ones. The restore is atomic."
)
LOCATION_HELP: Final = "a directory, or s3://BUCKET/PREFIX, az://…, gs://…"
SERVER: Final = "http://HOST:PORT of a server or a cluster's proxy, or a data directory that no server has open"


def add(commands: Any) -> None:
    _add_backup(commands)
    _add_backups(commands)
    _add_restore(commands)


def _add_backup(commands: Any) -> None:
    command = commands.add_parser("backup", description=BACKUP)
    command.add_argument("place", metavar="LOCATION", help=f"the backup location: {LOCATION_HELP}")
    _add_server(command, "--from", f"{SERVER}, or a server's bucket URL")
    command.add_argument(
        "--keep",
        metavar="N",
        type=_count,
        help="afterwards, delete all but this store's newest N backups, and the files that only they used",
    )
    command.add_argument(
        "--keep-for",
        metavar="DURATION",
        type=parse_positive_duration_ms,
        dest="keep_for_ms",
        help="keep what is needed to restore this period, such as 7d, and always the newest backup",
    )
    command.add_argument(
        "--every",
        metavar="DURATION",
        type=parse_positive_duration_ms,
        dest="every_ms",
        help="keep running, and back up at this interval, such as 30s",
    )
    command.add_argument(
        "--verify", action="store_true", help="read all reused files instead of a sample, and copy damaged ones again"
    )
    command.add_argument(
        "--forget",
        metavar="CLUSTER_ID",
        action="append",
        default=[],
        help="afterwards, delete all backups of this other store; repeatable",
    )
    command.set_defaults(action=Implementation("backup", "make_backup"))


def _add_backups(commands: Any) -> None:
    command = commands.add_parser("backups", description=BACKUPS)
    command.add_argument("place", metavar="LOCATION", help=LOCATION_HELP)
    command.add_argument("--verify", action="store_true", help="read all their files and verify the checksums")
    command.set_defaults(action=Implementation("backup", "list_backups"))


def _add_restore(commands: Any) -> None:
    command = commands.add_parser("restore", description=RESTORE)
    command.add_argument("place", metavar="LOCATION", help=f"the backup location: {LOCATION_HELP}")
    _add_server(command, "--to")
    command.add_argument("--backup", metavar="NAME", default="", help="backup name or its prefix (default: the newest)")
    command.add_argument(
        "--as-of",
        metavar="TIME",
        help="restore the state at a time, such as 2026-01-31T10:00:00Z, or 10m for ten minutes ago",
    )
    command.add_argument(
        "--collection",
        metavar="[DATABASE/]NAME[=[DATABASE/]NEW]",
        action="append",
        default=[],
        type=_names,
        dest="names",
        help="restore only this collection, optionally under another name; repeatable",
    )
    command.add_argument(
        "--database",
        metavar="NAME[=NEW]",
        action="append",
        default=[],
        type=_renaming,
        dest="databases",
        help="restore this database with its collections, aliases and properties, optionally as NEW; repeatable",
    )
    command.add_argument("--access", action="store_true", help="also restore users, roles and their privileges")
    command.set_defaults(action=Implementation("backup", "restore_backup"))


def _add_server(command: argparse.ArgumentParser, name: str, text: str = SERVER) -> None:
    command.add_argument(name, dest="server", metavar="SERVER", required=True, help=text)
    add_connection(command)


def _count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number of backups")
    return int(text)


def parse_positive_duration_ms(text: str) -> int:
    duration_ms = parse_duration_ms(text)
    if not duration_ms:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive duration, such as 30s, 10m, 12h or 7d")
    return duration_ms


def _renaming(text: str) -> tuple[str, str]:
    old, sign, new = text.partition("=")
    if not old or (sign and not new):
        raise argparse.ArgumentTypeError(f"{text!r} is not NAME or NAME=NEW")
    return old, new or old


def _names(text: str) -> tuple[tuple[str, str], tuple[str, str]]:
    old, new = _renaming(text)
    return _name(old), _name(new)


def _name(text: str) -> tuple[str, str]:
    database, sign, name = text.rpartition("/")
    return (database if sign else DEFAULT_DATABASE), name
