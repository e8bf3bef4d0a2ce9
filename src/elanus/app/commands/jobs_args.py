"""The flags of `elanus jobs`. The implementation, `jobs.py`, is imported on demand."""

from __future__ import annotations

from typing import Any, Final

from elanus.app.commands.command_table import Implementation
from elanus.app.commands.explain_args import add_store

JOBS: Final = (
    "List the imports, restores, forks, snapshot exports, erasures and compactions with their progress and last "
    "error, or cancel one. Without --database, those of all databases are listed."
)


def add(commands: Any) -> None:
    command = commands.add_parser("jobs", description=JOBS)
    command.add_argument("--cancel", metavar="ID", help="cancel this job, unless it has committed")
    add_store(command)
    command.set_defaults(action=Implementation("jobs", "run"))
