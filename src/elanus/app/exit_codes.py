"""How a command or a server ends its process."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import NoReturn

from elanus.base.errors import Action, ElanusError, InUseError, StorageError

EXIT_FAILED = 1
EXIT_WRONG_SETTINGS = 2  # argparse's code for invalid flags; restarting would not help
EXIT_IN_USE = 3
EXIT_REPLACED = 4  # a restart would take the store back from its new server
EXIT_CUT = 70
ERROR_PREFIX = "elanus: "
"""The prefix of the line that says why a process exited."""


def exit_code(error: ElanusError) -> int:
    """Return the exit code, distinguishing transient failures from those that need an operator's change."""
    if isinstance(error, InUseError):
        return EXIT_IN_USE
    if isinstance(error, StorageError) and isinstance(error, import_module("elanus.objects.remote").StoreRefusesError):
        return EXIT_WRONG_SETTINGS
    return EXIT_WRONG_SETTINGS if error.action in (Action.FIX_REQUEST, Action.UNSUPPORTED) else EXIT_FAILED


def leave(code: int) -> NoReturn:
    """Exit immediately, without interpreter shutdown.

    A thread may still be inside an index build or the object store library, and finalizing around it would crash. No
    cleanup remains: every file is closed, and every acknowledged write is in the WAL.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)
