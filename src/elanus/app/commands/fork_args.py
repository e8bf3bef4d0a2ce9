"""The flags of `elanus fork`. The implementation, `fork.py`, is imported on demand."""

from __future__ import annotations

from typing import Any, Final

from elanus.app.commands.command_table import Implementation
from elanus.app.commands.explain_args import add_as_of, add_collection

FORK: Final = (
    "Create a collection with the rows, schema and indexes that another has now, or had at an earlier time. On a local "
    "disk the two share their files, and an object store copies them itself."
)


def add(commands: Any) -> None:
    command = commands.add_parser("fork", description=FORK)
    add_collection(command, prints_json=False)
    command.add_argument("target", metavar="NEW", help="the name of the new collection")
    add_as_of(command, "restore the collection, even a dropped one,")
    command.set_defaults(action=Implementation("fork", "run"))
