"""The first code of an embedded store's helper process: takes the lock, imports the server quickly, and runs it."""

from __future__ import annotations

import gc
import os
import sys
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Final

from elanus.app.embedded_endpoint import BUSY, record_release
from elanus.base.deferred_imports import defer_imports
from elanus.base.errors import InUseError
from elanus.base.platform import SYSTEM
from elanus.base.process.blas_threads import import_numpy_without_threads
from elanus.base.process.directory_lock import DirectoryLock

DEFERRED: Final = {
    "pyarrow.compute": ("equal", "not_equal", "less", "less_equal", "greater", "greater_equal"),
    "pyarrow.csv": (),
    "urllib.request": ("getproxies", "proxy_bypass"),
    "importlib.metadata": ("EntryPoint", "entry_points", "version"),
    "difflib": ("get_close_matches",),
    "tomllib": (),
    "elanus.expr.parsing.error_hints": ("hint",),
    "elanus.wire.rest.dispatch": ("RestDispatcher",),
    "elanus.link.transport": ("Link", "StreamTransport"),
}
"""What opening a store and searching it does not need."""


def main(data: str, socket_dir: str, mode: str = "") -> None:
    """Run a helper. It locks before it imports the server, so that losing the race against another costs little."""
    if become_helper(socket_dir):
        import_server().serve_store(data, socket_dir, is_read_only=bool(mode))


def become_helper(socket_dir: str) -> bool:
    """Make this process the store's only helper. If there is another, report `BUSY` and return False."""
    os.umask(0o077)
    SYSTEM.use_utf8_output()
    try:
        DirectoryLock.acquire(socket_dir)  # until the process has ended, which `stop_helper` waits for
    except InUseError:
        report_status(BUSY)
        return False
    record_release(socket_dir)
    return True


def report_status(verdict: str) -> None:
    """Send the status line to the client that started this helper, ignoring a closed pipe."""
    with suppress(OSError):
        os.write(sys.stderr.fileno(), (" ".join(verdict.split()) + "\n").encode())


def import_server() -> ModuleType:
    """Return `app.server.embedded_server`. Garbage collections during its imports would take a tenth of the start."""
    gc.disable()
    import_numpy_without_threads()
    with defer_imports(DEFERRED):
        server = import_module("elanus.app.server.embedded_server")
    gc.freeze()
    gc.enable()
    return server
