"""The flags of `elanus list` and `elanus drop`. The implementation, `collections.py`, is imported on demand."""

from __future__ import annotations

from typing import Any, Final

from elanus.app.commands.command_table import Implementation
from elanus.app.commands.explain_args import add_collection, add_store

LIST: Final = "List the collections of a database, with their numbers of rows."
DROP: Final = "Drop a collection with all its rows. The command first says whether that can be undone, and asks."


def add(commands: Any) -> None:
    command = commands.add_parser("list", description=LIST)
    add_store(command)
    command.set_defaults(action=Implementation("collections", "run_list"))
    command = commands.add_parser("drop", description=DROP)
    add_collection(command, prints_json=False)
    command.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    command.set_defaults(action=Implementation("collections", "run_drop"))
