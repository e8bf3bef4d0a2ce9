"""The flags of `elanus history`. The implementation, `history.py`, is imported on demand."""

from __future__ import annotations

from typing import Any, Final

from elanus.app.commands.command_table import Implementation
from elanus.app.commands.explain_args import add_store

HISTORY: Final = (
    "List the times as of which collections can be restored, dropped ones too. `elanus fork --as-of` restores one, "
    "and `elanus export --as-of` writes its rows to a file."
)


def add(commands: Any) -> None:
    command = commands.add_parser("history", description=HISTORY)
    command.add_argument(
        "collection", metavar="NAME", nargs="?", default="", help="a collection (default: all that have a history)"
    )
    add_store(command)
    command.set_defaults(action=Implementation("history", "run"))
