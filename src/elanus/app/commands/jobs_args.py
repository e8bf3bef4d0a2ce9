"""The flags of `elanus jobs`. The implementation, `jobs.py`, is imported on demand."""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final

from elanus.app.commands.explain_args import add_store

JOBS: Final = (
    "List the imports, restores, forks, snapshot exports, erasures and compactions of all databases with their "
    "progress and last error, or cancel one."
)


def add(commands: Any) -> None:
    command = commands.add_parser("jobs", help="list or cancel imports, restores and other jobs", description=JOBS)
    command.add_argument("--cancel", metavar="ID", help="cancel this job, unless it has committed")
    add_store(command)
    command.set_defaults(action=lambda args: import_module("elanus.app.commands.jobs").run(args))
