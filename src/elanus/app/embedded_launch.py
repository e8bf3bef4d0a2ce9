"""The first code of an embedded store's helper process: imports the server as quickly as it can, and runs it."""

from __future__ import annotations

import gc
from importlib import import_module
from types import ModuleType
from typing import Final

from elanus.base import compat
from elanus.base.deferred_imports import defer_imports
from elanus.base.process.blas_threads import import_numpy_without_threads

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


def import_server() -> ModuleType:
    """Return `app.server.embedded_server`. Garbage collections during its imports would take a tenth of the start."""
    gc.disable()
    compat.set_call_aliases(enabled=False)
    import_numpy_without_threads()
    with defer_imports(DEFERRED):
        server = import_module("elanus.app.server.embedded_server")
    gc.freeze()
    gc.enable()
    return server
