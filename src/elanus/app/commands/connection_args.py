"""The flags with which every command logs in to a server. `connection.py` uses them."""

from __future__ import annotations

import argparse
import os
import shlex
from typing import Final

from elanus.app.config.client_variables import TLS_VARIABLES, TOKEN_VARIABLE

_TLS_OPTIONS: Final = {
    "authority": ("FILE", "certificate authority (CA) that signed the server's certificate"),
    "certificate": ("FILE", "client certificate, for mutual TLS"),
    "key": ("FILE", "the client certificate's private key"),
    "server_name": ("NAME", "name in the server's certificate, if the address has another"),
}


def add_store_argument(
    command: argparse.ArgumentParser, name: str, metavar: str, text: str, *, required: bool = True
) -> None:
    """Add a positional argument that names a store, and `--from` as its other spelling."""
    spellings = command.add_mutually_exclusive_group(required=required)
    spellings.add_argument(name, metavar=metavar, nargs="?", default=argparse.SUPPRESS, help=text)
    spellings.add_argument("--from", dest=name, metavar=metavar, help=f"the same as {metavar}")


def add_connection(command: argparse.ArgumentParser, privilege: str = "") -> None:
    """Add `--token` and the `--tls-…` options. The help names the `privilege` that the command needs."""
    needs = f"; needs the privilege {privilege}" if privilege else ""
    group = command.add_argument_group("connection")
    group.add_argument(
        "--token",
        default=os.environ.get(TOKEN_VARIABLE, ""),
        help=f"USER:PASSWORD or an API key{needs} (default: ${TOKEN_VARIABLE})",
    )
    for name, (metavar, text) in _TLS_OPTIONS.items():
        option = f"--tls-{name.replace('_', '-')}"
        group.add_argument(option, metavar=metavar, default="", help=f"{text} (default: ${TLS_VARIABLES[name]})")


def add_source_connection(command: argparse.ArgumentParser) -> None:
    """Add the same options with the prefix `--from-`, for a command's second server."""
    group = command.add_argument_group("connection to a source server")
    group.add_argument("--from-token", metavar="TOKEN", default="", help="like --token, for the source server")
    for name, (metavar, _) in _TLS_OPTIONS.items():
        option = f"tls-{name.replace('_', '-')}"
        group.add_argument(f"--from-{option}", metavar=metavar, default="", help=f"like --{option}, for the source")


def format_source(args: argparse.Namespace, store: str) -> str:
    """Return the options by which another command finds this store and database."""
    database = f" --database {shlex.quote(args.database)}" if args.database else ""
    return f"--from {shlex.quote(store)}{database}"
