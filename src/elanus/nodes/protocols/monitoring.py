"""The calls behind `elanus status`, the console and the metrics of a whole store.

Every process serves `ProcessMonitoring`. The coordinator asks all of them, adds what it knows about collections and
jobs, and serves `StoreMonitoring`. A proxy offers that to clients as `Monitoring`.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from elanus.model.collection_pages import ALL_COLLECTIONS, CollectionPage
from elanus.model.fitness import Verdict
from elanus.model.recall import IndexRecall, RecallReport
from elanus.model.requests import CollectionRequest
from elanus.model.status import (
    LogLevel,
    MethodCounts,
    NodeSummary,
    SegmentList,
    SettingList,
    SlowQuery,
    SlowQueryList,
    StatusReport,
    StatusWarning,
)
from elanus.nodes.protocols.call_traits import Effect, call, idempotent, reads


class DeviceBuild(msgspec.Struct, frozen=True, kw_only=True):
    """A running build that links its graph on the GPU `device`. `progress` is 0 to 1."""

    collection_id: int
    segment_id: int
    index_name: str
    row_count: int
    device: str
    progress: float


class ProcessReport(msgspec.Struct, frozen=True, kw_only=True):
    """What a process knows about itself. `mode` is `standalone`, `embedded` or `cluster`.

    `built_rows`: by index id, about how many rows its running builds have indexed.
    `misread_models`: the name, revision and pooling of local models whose export pools in another way.
    `now_ms`: its wall clock; 0 if it does not say. `verdicts`: on all nodes that it knows to be unfit.
    """

    node: NodeSummary = NodeSummary()
    mode: str = ""
    warnings: tuple[StatusWarning, ...] = ()
    requests: dict[str, MethodCounts] = {}
    built_rows: dict[int, int] = {}
    device_builds: tuple[DeviceBuild, ...] = ()
    misread_models: tuple[tuple[str, str, str], ...] = ()
    now_ms: int = 0
    verdicts: tuple[Verdict, ...] = ()


class ShardUsage(msgspec.Struct, frozen=True, kw_only=True):
    """What a shard holds above the manifest `manifest_version`. `rows` is by partition and includes `deleted_rows`."""

    manifest_version: int
    rows: dict[int, int] = {}
    deleted_rows: int = 0
    segment_count: int = 0
    growing_bytes: int = 0
    wal_bytes: int = 0


class WalUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The retained WAL of a streaming node's own pchannels, and the shards that pin it, by vchannel."""

    wal_bytes: dict[str, int] = {}
    shards: dict[str, ShardUsage] = {}
    write_units: dict[str, int] = {}
    """Each pchannel's writes since the node opened it."""


class WalUsageSource(Protocol):
    """A streaming node, as monitoring sees it."""

    @reads
    async def wal_usage(self) -> WalUsage: ...


class ProcessMonitoring(Protocol):
    """The interface that every server process serves in addition to its roles."""

    @reads
    async def process_report(self) -> ProcessReport: ...
    @reads
    async def own_slow_queries(self) -> tuple[SlowQuery, ...]: ...
    @reads
    async def own_recall(self) -> tuple[IndexRecall, ...]: ...
    @idempotent
    async def set_own_log_level(self, level: str) -> None: ...
    @idempotent
    async def check_pooling(self, models: tuple[tuple[str, str], ...]) -> None:
        """Start to check local models, by name and revision, for later reports' `misread_models`."""
        ...

    @reads
    async def ping(self) -> None: ...
    @call(Effect.SAME, lasts=True)
    async def purge_own_cache(self) -> None:
        """Remove the copies of deleted objects from the process's disk cache, if it has one."""
        ...


class StoreMonitoring(Protocol):
    """The state of all processes. A process that does not answer in time is reported as silent."""

    @reads
    async def status_report(self, page: CollectionPage = ALL_COLLECTIONS) -> StatusReport:
        """Return a report that lists at least the collections up to the end of `page`, and all that are not idle."""
        ...

    @reads
    async def segment_list(self, request: CollectionRequest) -> SegmentList: ...
    @reads
    async def slow_queries(self) -> tuple[SlowQuery, ...]:
        """Return the slow queries that the proxies retain, newest first."""
        ...

    @reads
    async def recall_report(self) -> RecallReport:
        """Return the recall of each index, from the samples of all proxies."""
        ...

    @idempotent
    async def set_log_level(self, level: str) -> None:
        """Set the log level of all running processes. Raises UnavailableError if one of them did not answer."""
        ...


class Monitoring(Protocol):
    """The monitoring calls of a proxy. `wire` removes what the caller may not see."""

    @reads
    async def status_report(self, page: CollectionPage = ALL_COLLECTIONS) -> StatusReport:
        """Return the coordinator's report. Without an active coordinator, it describes this process alone."""
        ...

    @reads
    async def is_cluster(self) -> bool:
        """Return whether this proxy is part of a cluster."""
        ...

    @reads
    async def segment_list(self, request: CollectionRequest) -> SegmentList: ...
    @reads
    async def slow_query_list(self, request: CollectionRequest) -> SlowQueryList:
        """Return the slow queries of the named collection, or of all if none is named."""
        ...

    @reads
    async def recall_of(self, request: CollectionRequest) -> RecallReport:
        """Return the recall of the named collection's indexes, or of all if none is named."""
        ...

    @reads
    async def setting_list(self) -> SettingList: ...
    @idempotent
    async def log_level(self, level: str) -> LogLevel:
        """Set the log level of all processes, unless `level` is empty, and return the current one."""
        ...
