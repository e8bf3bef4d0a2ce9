"""Wires up a server process's monitoring: its report about itself, the request observer, and its metrics page."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Final, NamedTuple

import elanus
from elanus.app.config.settings import Settings, SettingsError
from elanus.app.server.failing_calls import FailingCalls
from elanus.app.server.metrics import ServerMetrics, cpu_seconds, is_client_call, resident_bytes
from elanus.app.server.overload import warn_of_overload
from elanus.app.server.process_report import disk_use, process_warnings, setting_values
from elanus.app.server.request_metrics import RequestMetrics
from elanus.app.server.store_metrics import choose_largest, recall_metrics, store_metrics
from elanus.base.errors import ElanusError, OutcomeUnknownError, StorageError
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import available_cores
from elanus.base.telemetry.events import Events
from elanus.base.telemetry.metrics import Registry
from elanus.model.recall import RecallReport
from elanus.model.status import NodeSummary, StatusReport
from elanus.nodes.cluster.process_monitor import ProcessMonitor
from elanus.nodes.protocols.monitoring import ProcessReport, StoreMonitoring
from elanus.wire.telemetry.collection_counts import CollectionCounts
from elanus.wire.telemetry.observer import ObserverOptions, RequestObserver, Resolve

if TYPE_CHECKING:
    from elanus.app.server.tracing import OtlpTracer
    from elanus.objects.cache import CachedObjectStore

TRACING: Final = "elanus.app.server.tracing"
STORE_REPORT_S_MAX: Final = 5.0
"""Half of Prometheus's default scrape timeout."""


class ProcessIdentity(NamedTuple):
    """A process's place in its deployment.

    `roles` is empty if it has all. `directory` holds its data or cache. `is_open`: other machines can reach
    `client_address` without authentication. `cache` is its disk cache of objects.
    """

    mode: str = "standalone"
    node_id: int = 0
    roles: tuple[str, ...] = ()
    directory: str = ""
    client_address: str = ""
    is_open: bool = False
    cache: CachedObjectStore | None = None


async def _fetch_reports(coordinator: StoreMonitoring, collections_max: int) -> tuple[StatusReport, RecallReport]:
    largest = choose_largest(collections_max)
    return await asyncio.gather(coordinator.status_report(largest), coordinator.recall_report())


def import_tracer() -> type[OtlpTracer]:
    """Return the class that exports traces. Raises SettingsError if its library is missing."""
    try:
        tracer_class: type[OtlpTracer] = import_module(TRACING).OtlpTracer
    except ImportError as error:
        raise SettingsError("monitoring.trace_endpoint needs: pip install 'elanus[tracing]'") from error
    return tracer_class


class Telemetry:
    """The monitoring of one process."""

    def __init__(
        self,
        runtime: Runtime,
        events: Events,
        settings: Settings,
        metrics: ServerMetrics,
        identify: Callable[[], ProcessIdentity],
    ) -> None:
        self.identify = identify
        self._runtime = runtime
        self._events = events
        self._settings = settings
        self._metrics = metrics
        self.shows_names = settings.monitoring.shows_names(settings.access.enabled)
        self._counts = CollectionCounts(settings.monitoring.collections_max if self.shows_names else 0)
        self._requests = RequestMetrics(self._counts)
        self._store_page = ""
        self._tracer: OtlpTracer | None = None
        self._started_s = runtime.clock.monotonic_s()
        self._started_ms = runtime.clock.now_ms()
        self.certificates: dict[str, int] = {}
        """Certificate expiry times in Unix milliseconds, keyed by the setting that names the file."""
        self.monitor = ProcessMonitor(
            runtime.memory,
            events,
            settings.monitoring.slow_query_s,
            describe=self._describe,
            requests=metrics.client_requests,
            settings=partial(setting_values, settings),
        )
        self._failing_calls = FailingCalls(runtime.clock)
        metrics.on_failure = self._record_failure

    def _record_failure(self, method: str, code: int, seconds: float) -> None:
        if code in (StorageError.code, OutcomeUnknownError.code):
            self.monitor.doubt_storage()
        if is_client_call(method):
            self._failing_calls.record(method, code, seconds, self._metrics.call_count)

    def observer(self, resolve: Resolve) -> RequestObserver:
        """Create the observer of the process's client requests. Raises SettingsError if traces lack their library."""
        chosen = self._settings.monitoring
        if chosen.trace_endpoint:
            self._tracer = import_tracer()(
                self._runtime, self._events, chosen.trace_endpoint, chosen.trace_ratio, self.identify().node_id
            )
        keep = self.monitor.slow_queries.append
        options = ObserverOptions(chosen.slow_query_s, chosen.profile_all, chosen.request_log, keep, self._tracer)
        return RequestObserver(self._runtime, self._events, self._counts, resolve, options)

    def _describe(self) -> ProcessReport:
        clock, identity = self._runtime.clock, self.identify()
        disk = disk_use(identity.directory)
        node = NodeSummary(
            id=identity.node_id,
            roles=identity.roles,
            state=self._metrics.fault() or "ready",
            address=identity.client_address,
            version=elanus.__version__,
            up_s=clock.monotonic_s() - self._started_s,
            cpu_s=cpu_seconds(),
            resident_bytes=int(resident_bytes()),
            disk=disk,
            cores=available_cores(),
            machine_memory_bytes=SYSTEM.physical_memory_bytes(),
        )
        open_address = identity.client_address if identity.is_open else ""
        warnings = process_warnings(disk, self.certificates, clock.now_ms(), open_address)
        failing = self._failing_calls.warnings(self._metrics.call_count)
        return ProcessReport(
            node=node,
            mode=identity.mode,
            warnings=(*warnings, *failing, *warn_of_overload(self._runtime)),
            now_ms=clock.now_ms(),
        )

    # --- the metrics page -------------------------------------------------------------------------------------------
    async def collect_store(self, coordinator: StoreMonitoring) -> None:
        """Prepare the metrics of the whole store for the next `page`, which lacks them if the coordinator fails."""
        collections_max = self._settings.monitoring.collections_max
        try:
            fetching = _fetch_reports(coordinator, collections_max)
            report, recall = await self._runtime.tasks.timeout(STORE_REPORT_S_MAX, fetching)
        except (ElanusError, TimeoutError) as error:
            self._events.info("metrics.store_skipped", error=str(error))
            return
        self._store_page = store_metrics(report, collections_max, shows_names=self.shows_names)
        self._store_page += recall_metrics(recall, collections_max, shows_names=self.shows_names)

    def page(self) -> bytes:
        """Return all metrics of the process as Prometheus text."""
        self._counts.evict_idle(self._runtime.clock.monotonic_s())
        requests = self._requests.render(self.identify().node_id, self._metrics.client_requests())
        store, self._store_page = self._store_page, ""
        return self._metrics.render() + (self._resources().render() + requests + store).encode()

    def _resources(self) -> Registry:
        registry, memory, identity = Registry(), self._runtime.memory, self.identify()
        consumers = registry.gauge("elanus_memory_bytes", "Memory in use, by consumer.", ("consumer",))
        for name, size_bytes in memory.consumers().items():
            consumers.of(name).set(size_bytes)
        registry.gauge("elanus_memory_limit_bytes", "The memory limit; 0 if none.").of().set(memory.limit_bytes)
        if (disk := disk_use(identity.directory)) is not None:
            free = registry.gauge("elanus_disk_free_bytes", "Free space for the data directory or a node's cache.")
            free.of().set(disk.free_bytes)
            registry.gauge("elanus_disk_size_bytes", "Size of that file system.").of().set(disk.total_bytes)
        if identity.cache is not None:
            reads = registry.counter("elanus_object_cache_reads_total", "Disk cache hits and misses.", ("outcome",))
            reads.of("hit").inc(identity.cache.hits)
            reads.of("miss").inc(identity.cache.misses)
            registry.gauge("elanus_object_cache_bytes", "Size of the disk cache.").of().set(identity.cache.disk_bytes)
        registry.counter("process_cpu_seconds_total", "CPU time of the process.").of().inc(cpu_seconds())
        registry.gauge("process_resident_memory_bytes", "Resident memory of the process.").of().set(resident_bytes())
        started = registry.gauge("process_start_time_seconds", "When the server started, in Unix time.")
        started.of().set(self._started_ms / 1000)
        return registry

    def close(self) -> None:
        """Send the remaining spans. Blocking."""
        if self._tracer is not None:
            self._tracer.close()
