"""The flags of `elanus keys`. The implementation, `keys.py`, is imported on demand."""

from __future__ import annotations

from typing import Any, Final

from elanus.app.commands.backup_args import parse_positive_duration_ms
from elanus.app.commands.command_table import Implementation
from elanus.app.commands.explain_args import add_store

KEYS: Final = (
    "Manage API keys. `create USER` prints a new key with that user's privileges, once. `list [USER]` shows the keys' "
    "ids, and `revoke ID` ends a key on every proxy."
)


def add(commands: Any) -> None:
    command = commands.add_parser("keys", description=KEYS)
    command.add_argument("operation", choices=("create", "list", "revoke"), help="what to do")
    command.add_argument("name", metavar="NAME", nargs="?", default="", help="the user, or the id of the key to revoke")
    command.add_argument(
        "--expires",
        metavar="DURATION",
        type=parse_positive_duration_ms,
        help="a new key's lifetime, such as 90d (default: until it is revoked)",
    )
    command.add_argument("--description", metavar="TEXT", default="", help="what a new key is for")
    add_store(command)
    command.set_defaults(action=Implementation("keys", "run"))
