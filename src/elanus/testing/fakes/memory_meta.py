"""A non-durable, in-memory MetaStore for tests, the simulator and throwaway servers."""

from __future__ import annotations

from elanus.base.runtime.interfaces import Runtime
from elanus.meta.local import LocalMetaStore
from elanus.meta.state import State


def open_memory(runtime: Runtime) -> LocalMetaStore:
    """Return an empty store."""
    return LocalMetaStore(runtime, State(), None)
