"""The command line of what moves a store: `elanus promote` (folder to cluster), `elanus demote` (cluster to folder),
`elanus move-log`, which moves a cluster's log, and `elanus rebuild`, which makes lost metadata again. Their work stands
in `move_work.py`, which is loaded when one of them runs."""

from __future__ import annotations

import argparse
from importlib import import_module
from typing import Any, Final

from elanus.app.commands import flags

PROMOTE = (
    "Move the store of a folder to a cluster: files are copied and verified by their checksums, then the catalog is "
    "written, and the folder starts no more. Nothing may run on the folder. Stopped half-way, the same command goes on."
)
DEMOTE = (
    "Move a cluster's store to a folder, for `elanus serve`. Flush everything and stop every process of the cluster "
    "first; afterwards the cluster starts no more. Stopped half-way, the same command goes on."
)
REBUILD = (
    "Make the metadata of a cluster again from its object store, when what etcd held is lost. Stop every process of "
    "the cluster first, and name an empty prefix. No row is lost; of definitions made in the last second, some may be, "
    "and what is known of them is told. Stopped half-way, the same command goes on."
)
MOVE_LOG = (
    "Move the log of a cluster to another place: from the objects to Kafka or Pulsar, back, or from brokers to others. "
    "Stop every process of the cluster first, and start them with the new --wal afterwards. What is not flushed goes "
    "along. Stopped half-way, the same command goes on."
)
FLAGS = ("--meta", "--store", "--wal", "--log-level")
WAL_URLS = "store://, kafka://… or pulsar://…, as for --wal"
_WORK: Final = "elanus.app.commands.migrate"


def add(commands: Any) -> None:
    """Add the commands."""
    command = commands.add_parser("promote", help="move a folder's store to a cluster", description=PROMOTE)
    _add_folder(command)
    command.set_defaults(action=lambda given: import_module(_WORK).run_promote(given))
    command = commands.add_parser("demote", help="move a cluster's store to a folder", description=DEMOTE)
    _add_folder(command)
    command.set_defaults(action=lambda given: import_module(_WORK).run_demote(given))
    command = commands.add_parser(
        "move-log", help="move a cluster's log to other stores or brokers", description=MOVE_LOG
    )
    for name, dest, text in (("--from", "source", "the log that the cluster has"), ("--to", "target", "the new one")):
        command.add_argument(name, dest=dest, metavar="URL", required=True, help=f"{text}: {WAL_URLS}")
    flags.add(command, "--meta", "--store", "--log-level")
    command.set_defaults(action=lambda given: import_module(_WORK).run_move_log(given))
    command = commands.add_parser("rebuild", help="make lost metadata again", description=REBUILD)
    flags.add(command, *FLAGS)
    command.set_defaults(action=lambda given: import_module(_WORK).run_rebuild(given))


def _add_folder(command: argparse.ArgumentParser) -> None:
    command.add_argument("folder", metavar="DIR", help="the folder's store")
    flags.add(command, *FLAGS)
