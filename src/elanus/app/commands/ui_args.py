"""The flags of `elanus ui`. The implementation, `ui.py`, is imported on demand."""

from __future__ import annotations

import argparse
from importlib import import_module
from typing import Any, Final

UI: Final = (
    "Open the web console for a data directory, which other programs may use meanwhile. It listens on loopback, and "
    "the printed link works once. A server needs no command: its console is at /ui."
)
_WORK: Final = "elanus.app.commands.ui"


def add(commands: Any) -> None:
    command = commands.add_parser("ui", help="open the web console for a data directory", description=UI)
    command.add_argument("directory", metavar="DIR", help="the store; it is created if it does not exist")
    command.add_argument("--port", type=_port, default=0, help="port on 127.0.0.1 (default: a free one)")
    add_no_browser(command)
    command.set_defaults(action=lambda args: import_module(_WORK).run(args))


def add_no_browser(command: argparse.ArgumentParser) -> None:
    command.add_argument("--no-browser", action="store_true", help="only print the console's link")


def _port(text: str) -> int:
    if not text.isdecimal() or int(text) > 65535:
        raise argparse.ArgumentTypeError(f"{text} is not a port from 0 to 65535")
    return int(text)
