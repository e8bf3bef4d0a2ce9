"""The flags of `elanus leases`. The implementation, `leases.py`, is imported on demand."""

from __future__ import annotations

from typing import Any, Final

from elanus.app.commands.command_table import Implementation
from elanus.app.commands.explain_args import add_store

LEASES: Final = (
    "List the leases by which iterators, exports and splits keep a collection's dead rows on disk, or end one."
)


def add(commands: Any) -> None:
    command = commands.add_parser("leases", description=LEASES)
    command.add_argument("collection", metavar="COLLECTION", help="the collection that is read")
    command.add_argument("--end", metavar="ID", help="end this lease; its readers may have to begin again")
    add_store(command)
    command.set_defaults(action=Implementation("leases", "run"))
