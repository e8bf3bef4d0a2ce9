"""The entry point of the `elanus` command and of `python -m elanus`.

It handles stop signals before it imports a command, which may take a second or more. A container's first process
ignores every signal for which it has no handler, so a SIGTERM during those imports would be lost.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from importlib import import_module

from elanus.base.platform import SYSTEM
from elanus.base.process.blas_threads import import_numpy_without_threads

SERVER_COMMANDS = ("serve", "run", "up", "milvus")
DEMO_GREETING = "Starting a server for the demo.\n"
"""Printed before the imports, so that a newcomer's first command responds at once."""
EXIT_BY_SIGNAL = 128
"""Plus the signal's number: the exit code that shells report for a process that a signal ended."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run `app.cli.main`. If `arguments` is given, the caller owns the process, its signals and its collector."""
    if arguments is None:
        command = sys.argv[1] if sys.argv[1:] else ""
        shows_help = not {"-h", "--help"}.isdisjoint(sys.argv)
        _exit_on_stop_signals(command)
        if command in SERVER_COMMANDS and not shows_help:
            import_numpy_without_threads()
        if command == "demo" and not shows_help:
            sys.stdout.write(DEMO_GREETING)
            sys.stdout.flush()
    import_module("elanus.app.cli").main(arguments)


def _exit_on_stop_signals(command: str) -> None:
    """Exit on a stop signal. A server replaces these handlers before it opens anything, so its exit here is clean."""
    if command in SERVER_COMMANDS:
        for number in SYSTEM.stop_signals:
            signal.signal(number, lambda *_: os._exit(0))
    elif os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(EXIT_BY_SIGNAL + number))
