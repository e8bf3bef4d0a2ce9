"""The flags of `elanus promote`, `demote`, `move-log` and `rebuild`. `migrate.py` is imported on demand."""

from __future__ import annotations

from typing import Any

from elanus.app.commands import flags
from elanus.app.commands.command_table import Implementation
from elanus.app.commands.connection_args import add_store_argument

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


def add(commands: Any) -> None:
    command = commands.add_parser("promote", description=PROMOTE)
    add_store_argument(command, "folder", "DIR", "the data directory")
    flags.add(command, *FLAGS)
    command.set_defaults(action=Implementation("migrate", "run_promote"))
    command = commands.add_parser("demote", description=DEMOTE)
    command.add_argument("folder", metavar="DIR", help="the data directory")
    flags.add(command, *FLAGS)
    command.set_defaults(action=Implementation("migrate", "run_demote"))
    command = commands.add_parser("move-log", description=MOVE_LOG)
    for name, dest, text in (("--from", "source", "the cluster's current WAL"), ("--to", "target", "the new WAL")):
        command.add_argument(name, dest=dest, metavar="URL", required=True, help=f"{text}: {WAL_URLS}")
    flags.add(command, "--meta", "--store", "--log-level")
    command.set_defaults(action=Implementation("migrate", "run_move_log"))
    command = commands.add_parser("rebuild", description=REBUILD)
    command.add_argument(
        "--allow-data-loss", action="store_true", help="rebuild from what is left, and list what is lost"
    )
    flags.add(command, *FLAGS)
    command.set_defaults(action=Implementation("migrate", "run_rebuild"))
