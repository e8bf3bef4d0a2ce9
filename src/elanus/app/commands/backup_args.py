"""The command line of `elanus backup`, `elanus backups` and `elanus restore`. Their work stands in `backup_work.py`: no
other command, and no server, waits for what it needs."""

from __future__ import annotations

import argparse
import os
from importlib import import_module
from typing import Any, Final

from elanus.app.config.settings import TOKEN_VARIABLE
from elanus.model.schema import DEFAULT_DATABASE

BACKUP: Final = (
    "Copy everything that a server, a cluster or a folder holds at one moment to PLACE, while it is used. What earlier "
    "backups have brought there is not copied again, and each backup is complete by itself. Stopped half-way, the next "
    "one goes on."
)
BACKUPS: Final = "List the backups in PLACE, the newest last."
RESTORE: Final = (
    "Bring collections of a backup back, to any server, cluster or folder: all of them, or those named, under the same "
    "names or others. All come to be, or none."
)
PLACE: Final = "a folder, or s3://BUCKET/PREFIX, az://…, gs://…"
SERVER: Final = "http://HOST:PORT of a server or of a cluster's proxy, or the folder of a store that no server has open"
_WORK: Final = "elanus.app.commands.backup"


def add(commands: Any) -> None:
    """Add the commands."""
    command = commands.add_parser("backup", help="copy a store, while it is used", description=BACKUP)
    command.add_argument("place", metavar="PLACE", help=f"where backups are kept: {PLACE}")
    _add_server(command, "--from")
    command.add_argument(
        "--keep", metavar="N", type=_count, help="delete all but the newest N backups afterwards, with their files"
    )
    command.set_defaults(action=lambda given: import_module(_WORK).make_backup(given))
    command = commands.add_parser("backups", help="list backups", description=BACKUPS)
    command.add_argument("place", metavar="PLACE", help=PLACE)
    command.add_argument("--verify", action="store_true", help="read every file of them, and compare the checksums")
    command.set_defaults(action=lambda given: import_module(_WORK).list_backups(given))
    command = commands.add_parser("restore", help="bring collections of a backup back", description=RESTORE)
    command.add_argument("place", metavar="PLACE", help=f"where the backup is: {PLACE}")
    _add_server(command, "--to")
    command.add_argument("--backup", metavar="NAME", default="", help="its name, or how that begins; else the newest")
    command.add_argument(
        "--collection",
        metavar="[DATABASE/]NAME[=[DATABASE/]NEW]",
        action="append",
        default=[],
        type=_names,
        dest="names",
        help="only this one, perhaps by another name; as often as needed",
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
    command.add_argument("--access", action="store_true", help="bring users, roles and their rights, too")
    command.set_defaults(action=lambda given: import_module(_WORK).restore_backup(given))


def _add_server(command: argparse.ArgumentParser, name: str) -> None:
    command.add_argument(name, dest="server", metavar="SERVER", required=True, help=SERVER)
    command.add_argument(
        "--token",
        metavar="USER:PASSWORD",
        default=os.environ.get(TOKEN_VARIABLE, ""),
        help=f"for a server with access control (default: ${TOKEN_VARIABLE})",
    )


def _count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is no number of backups from 1 on")
    return int(text)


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
