"""The command line of `elanus check` and `elanus repair`. `check.py` is imported only when one of them runs."""

from __future__ import annotations

import argparse
from typing import Any, Final

from elanus.app.commands import flags
from elanus.app.commands.command_table import Implementation
from elanus.app.commands.connection_args import add_connection, add_store_argument

CHECK: Final = (
    "Verify a store: the checksum of every file, manifests against files, row counts, the WAL's continuity, and "
    "orphaned files. A stopped store is not changed. A running server verifies the files of its collections, replaces "
    "damaged indexes and quarantines collections with damaged data. The exit code is 1 if there is a problem."
)
REPAIR: Final = (
    "Repair a stopped store. Shows each step and what it would lose, then asks. Whatever is replaced or given up is "
    "saved. Steps that lose data run only with --allow-data-loss. The exit code is 1 if a problem remains."
)
_STOPPED: Final = (
    "the data directory of a stopped server, or a server's bucket URL; "
    "with --meta, the object store URL of a stopped cluster"
)


def add(commands: Any) -> None:
    """Add both commands."""
    check = commands.add_parser("check", description=CHECK)
    add_store_argument(check, "store", "STORE", f"http://HOST:PORT of a server or of a cluster's proxy; or {_STOPPED}")
    _add_meta(check)
    check.add_argument("--json", action="store_true", help="print the report as JSON")
    add_connection(check, "BackupStore")
    check.set_defaults(action=Implementation("check", "run_check"))

    repair = commands.add_parser("repair", description=REPAIR)
    repair.add_argument("store", metavar="STORE", help=_STOPPED)  # Here, --from is short for --from-backup.
    _add_meta(repair)
    repair.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    repair.add_argument("--dry-run", action="store_true", help="show the steps and change nothing")
    repair.add_argument(
        "--from-backup",
        metavar="LOCATION",
        action="append",
        default=[],
        help="take intact copies of damaged files from these backups or exported snapshots; repeatable",
    )
    repair.add_argument("--allow-data-loss", action="store_true", help="give up what cannot be recovered")
    repair.add_argument(
        "--save-to",
        metavar="DIR",
        type=flags.local_directory,
        help="where replaced files go (default: repaired/ in the data directory, or here for a cluster)",
    )
    repair.set_defaults(action=Implementation("check", "run_repair"))


def _add_meta(command: argparse.ArgumentParser) -> None:
    command.add_argument("--meta", metavar="URL", default="", help="the metadata store of a stopped cluster")
