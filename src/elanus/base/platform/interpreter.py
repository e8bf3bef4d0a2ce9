"""Builds the command of every Python child process.

`sys.executable` is the host program under uWSGI and in a frozen application, and must not be run then. A child finds
its parent's packages, also those added to `sys.path`, but no user's file that only shares the name of a module.
"""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from typing import Final

from elanus.base.errors import UnavailableError

_SET_PATH: Final = "import os, sys; sys.path[:] = dict.fromkeys([os.path.dirname(os.__file__), *{!a}, *sys.path])"
_RUN_MODULE: Final = "import runpy; runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"


def python_command(code: str, *arguments: str) -> list[str]:
    """Return the command that runs `code`, like `python -c`. Raises like `find_interpreter`."""
    return [find_interpreter(), "-P", "-c", f"{_SET_PATH.format(_import_path())}\n{code}", *arguments]


def module_command(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module, like `python -m`. Raises like `find_interpreter`."""
    return python_command(_RUN_MODULE, module, *arguments)


def find_interpreter() -> str:
    """Return the Python interpreter of this environment. Raises UnavailableError if there is none."""
    advice = "run `elanus serve` separately, and connect to its URL"
    if getattr(sys, "frozen", False):
        raise UnavailableError(f"a frozen application has no Python interpreter for Elanus's processes; {advice}")
    if os.path.basename(sys.executable or "").lower().startswith(("python", "platform-python")):
        return sys.executable
    names = (f"bin/python{sys.version_info.major}.{sys.version_info.minor}", "Scripts/python.exe", "python.exe")
    for prefix in (sys.prefix, sys.base_prefix):
        for name in names:
            if interpreter := shutil.which(os.path.join(prefix, name)):
                return interpreter
    raise UnavailableError(
        f"{sys.executable} is not Python, and {sys.prefix} has no interpreter; set sys.executable, or {advice}"
    )


def _import_path() -> list[str]:
    """Return `sys.path` without the directories of the user's own code, unless Elanus is installed there."""
    script = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    excluded = [os.curdir]
    if os.path.isfile(script):
        excluded.append(os.path.dirname(os.path.realpath(script)))
    existing = [entry for entry in sys.path if os.path.exists(entry)]
    inherited = [entry for entry in existing if not any(_is_same(entry, directory) for directory in excluded)]
    return [*map(os.path.abspath, inherited), str(Path(__file__).parents[3])]


def _is_same(path: str, directory: str) -> bool:
    return os.path.exists(directory) and os.path.samefile(path, directory)
