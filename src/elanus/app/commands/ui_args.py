"""The flags of `elanus ui`. The implementation, `ui.py`, is imported on demand."""

from __future__ import annotations

import argparse
from typing import Any, Final

from elanus.app.commands.command_table import Implementation
from elanus.app.commands.connection_args import add_store_argument

UI: Final = (
    "Open the web console for a data directory, which other programs may use meanwhile. It listens on loopback, and "
    "the printed link works once. A server needs no command: its console is at /ui."
)


def add(commands: Any) -> None:
    command = commands.add_parser("ui", description=UI)
    add_store_argument(command, "directory", "DIR", "the store; it is created if it does not exist")
    command.add_argument("--port", type=_port, default=0, help="port on 127.0.0.1 (default: a free one)")
    add_no_browser(command)
    command.set_defaults(action=Implementation("ui", "run"))


def add_no_browser(command: argparse.ArgumentParser) -> None:
    command.add_argument("--no-browser", action="store_true", help="only print the console's link")


def _port(text: str) -> int:
    if not text.isdecimal() or int(text) > 65535:
        raise argparse.ArgumentTypeError(f"{text} is not a port from 0 to 65535")
    return int(text)
