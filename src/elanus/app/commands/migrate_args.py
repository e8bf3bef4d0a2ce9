"""The flags of `elanus promote`, `demote`, `move-log` and `rebuild`. `migrate.py` is imported on demand."""

from __future__ import annotations

import argparse
from importlib import import_module
from typing import Any, Final

from elanus.app.commands import flags

PROMOTE = (
    "Move a data directory to a cluster. Files are copied and verified by their checksums, then the "
    "catalog is written, and the directory can no longer be served. No server may be running on it. If "
    "interrupted, run the same command to resume. DIR may be the URL of a server's bucket: that server is "
    "replaced, and if --store is the same URL, no file is copied."
)
DEMOTE = (
    "Move a cluster's data to a directory, for `elanus serve`. Flush everything and stop every process of "
    "the cluster first; afterwards the cluster can no longer start. If interrupted, run the same command "
    "to resume."
)
REBUILD = (
    "Rebuild a cluster's metadata from its object store after losing etcd. Stop every process of the "
    "cluster first, and give an empty etcd prefix. It prints each collection's recovery point, and refuses "
    "if objects are missing, as in an incomplete replica of the bucket. "
    "If interrupted, run the same command to resume."
)
MOVE_LOG = (
    "Move a cluster's WAL: from the object store to Kafka or Pulsar, back, or between brokers. Stop every "
    "process of the cluster first, and restart them with the new --wal afterwards. Unflushed records are "
    "copied. If interrupted, run the same command to resume."
)
FLAGS = ("--meta", "--store", "--wal", "--log-level")
WAL_URLS = "store://, kafka://… or pulsar://…, as for --wal"
_WORK: Final = "elanus.app.commands.migrate"


def add(commands: Any) -> None:
    command = commands.add_parser("promote", help="move a data directory to a cluster", description=PROMOTE)
    _add_directory(command)
    command.set_defaults(action=lambda args: import_module(_WORK).run_promote(args))
    command = commands.add_parser("demote", help="move a cluster's data to a directory", description=DEMOTE)
    _add_directory(command)
    command.set_defaults(action=lambda args: import_module(_WORK).run_demote(args))
    command = commands.add_parser(
        "move-log", help="move a cluster's WAL to another store or broker", description=MOVE_LOG
    )
    for name, dest, text in (("--from", "source", "the cluster's current WAL"), ("--to", "target", "the new WAL")):
        command.add_argument(name, dest=dest, metavar="URL", required=True, help=f"{text}: {WAL_URLS}")
    flags.add(command, "--meta", "--store", "--log-level")
    command.set_defaults(action=lambda args: import_module(_WORK).run_move_log(args))
    command = commands.add_parser("rebuild", help="rebuild lost cluster metadata", description=REBUILD)
    command.add_argument(
        "--allow-data-loss", action="store_true", help="rebuild from what is left, and list what is lost"
    )
    flags.add(command, *FLAGS)
    command.set_defaults(action=lambda args: import_module(_WORK).run_rebuild(args))


def _add_directory(command: argparse.ArgumentParser) -> None:
    command.add_argument("folder", metavar="DIR", help="the data directory")
    flags.add(command, *FLAGS)
