"""The flags of `elanus erase`. The implementation, `erase.py`, is imported on demand."""

from __future__ import annotations

from typing import Any, Final

from elanus.app.commands.command_table import Implementation
from elanus.app.commands.explain_args import add_store

ERASE: Final = (
    "Remove a collection's deleted, replaced, expired and dropped rows from its segments, indexes, caches and WAL now. "
    "Live rows stay. This ends the collection's history: no earlier delete can be undone afterwards."
)


def add(commands: Any) -> None:
    command = commands.add_parser("erase", description=ERASE)
    command.add_argument("collection", metavar="COLLECTION", help="an existing or dropped collection")
    command.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    add_store(command)
    command.set_defaults(action=Implementation("erase", "run"))
