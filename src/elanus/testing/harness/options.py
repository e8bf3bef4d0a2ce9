"""Building blocks of test servers: small settings, and `Parts`, which opens the stores of a `standalone.World`.

`Parts` can also create roles from their constructor arguments. Alternatively, pass a subclass of
`app.server.roles.Roles`, which also works for a cluster.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec

from elanus.app.config.settings import (
    CompactionSettings,
    ErasureSettings,
    LogSettings,
    SegmentSettings,
    Settings,
    StorageSettings,
)
from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.errors import StorageError
from elanus.base.limits import OPEN_SHARDS_MAX
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.functions.contract import Services
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.data.node import DataNode
from elanus.nodes.query.node import QueryNode
from elanus.nodes.streaming.node import StreamingNode
from elanus.objects.import_sources import ImportSources
from elanus.objects.posix import open_posix
from elanus.objects.store import ObjectStore
from elanus.search.execute import SegmentExecutor
from elanus.testing.fakes.disk import erratic_timer
from elanus.wal.local.log import FileLog
from elanus.wal.log import Log


class StoreOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Overrides of the settings with the same names, sized for small stores."""

    pchannel_count: int = 2
    growing_bytes_max: int = 64 * 1024 * 1024
    growing_idle_s: float = 600.0
    segment_bytes_max: int = 1024 * 1024 * 1024
    loaded_bytes_max: int = 1 << 60
    retention_ms: int = 300_000
    compacts: bool = True
    eager_shards_max: int = 32
    open_shards_max: int = OPEN_SHARDS_MAX
    inline_us_max: float = INLINE_US_MAX
    erasure_deadline_s: float = ErasureSettings().deadline_s

    def settings(self) -> Settings:
        """Return the `Settings` used to create the roles."""
        return Settings(
            storage=StorageSettings(free_bytes_min=0),
            log=LogSettings(pchannel_count=self.pchannel_count, eager_shards_max=self.eager_shards_max),
            segment=SegmentSettings(
                flush_bytes_max=self.growing_bytes_max,
                flush_idle_s=self.growing_idle_s,
                segment_bytes_max=self.segment_bytes_max,
                loaded_bytes_max=self.loaded_bytes_max,
                open_shards_max=self.open_shards_max,
            ),
            compaction=CompactionSettings(retention_ms=self.retention_ms, enabled=self.compacts),
            erasure=ErasureSettings(deadline_s=self.erasure_deadline_s),
        )


class Options(StoreOptions, frozen=True, kw_only=True):
    """Options of a test server.

    `codec` routes all calls between roles through the codec. `log_file_bytes_max` may be smaller than the setting of
    that name allows.
    """

    codec: bool = False
    query_nodes: int = 1
    log_file_bytes_max: int = 64 * 1024


class Parts:
    """Creates the stores and roles of a test server; override a method to inject a fault."""

    async def objects(
        self, runtime: Runtime, directory: str, on_failure: Callable[[StorageError], None]
    ) -> ObjectStore:
        """Open the object store."""
        return await open_posix(runtime, f"{directory}/objects", on_failure)

    def log(self, runtime: Runtime, directory: str, options: Options) -> Log:
        """Create the log."""
        timer = erratic_timer(runtime.random.below(1 << 32))
        return FileLog(runtime, f"{directory}/wal", file_bytes_max=options.log_file_bytes_max, timer=timer)

    def streaming(self, *arguments: Any) -> StreamingNode:
        """Create the streaming node."""
        return StreamingNode(*arguments)

    def query(self, runtime: Runtime, objects: ObjectStore, execution: SegmentExecutor) -> QueryNode:
        """Create a query node. Unless this is overridden, the server's own factory does so, with its settings."""
        return QueryNode(runtime, objects, execution)

    def data(self, runtime: Runtime, objects: ObjectStore) -> DataNode:
        """Create the data node."""
        return DataNode(runtime, objects, 1, Services(runtime), ImportSources(runtime, objects), flush_bytes=0)

    def leader(self, leader: Leader) -> Leader:
        """Wrap or replace the leader before it starts."""
        return leader

    def __call__(self, context: ProcessContext) -> Roles:
        """Return a `Roles` that uses these methods."""
        return _RolesOfParts(self, context)


_DEFAULT_QUERY: Final = Parts.query
"""Saved at import, so that a patched `Parts.query` counts as overridden."""


class _RolesOfParts(Roles):
    def __init__(self, parts: Parts, context: ProcessContext) -> None:
        super().__init__(context)
        self._parts = parts
        self.streaming_kind = parts.streaming

    def query(self) -> QueryNode:
        if getattr(self._parts.query, "__func__", None) is _DEFAULT_QUERY:
            return super().query()
        return self._parts.query(self.context.runtime, self.context.objects, self.execution)

    def data(self) -> DataNode:
        return self._parts.data(self.context.runtime, self.context.objects)

    def leader(self, *arguments: Any) -> Leader:
        return self._parts.leader(super().leader(*arguments))
