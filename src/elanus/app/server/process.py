"""The foundation of every server process: runtime, events, metrics and fatal error handling."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any, Final

import pyarrow as pa
from threadpoolctl import threadpool_limits

from elanus.app.config.settings import Settings
from elanus.app.server import certificate_expiry, log_format
from elanus.app.server.metrics import ServerMetrics
from elanus.app.server.telemetry import ProcessIdentity, Telemetry
from elanus.base.errors import ElanusError, suppress_transient
from elanus.base.jit import CompileListener
from elanus.base.process.collector import COLLECTOR
from elanus.base.process.malloc_tuning import keep_heap_small, page_cache_bytes, release_memory
from elanus.base.process.memory_budget import RECLAIM_SHARE, MemoryBudget
from elanus.base.process.memory_usage import HeapGrowth, server_memory_bytes
from elanus.base.runtime.core_reservation import LONG_WORK, SHORT_TIME_SLICE_S, set_time_slice
from elanus.base.runtime.core_shares import CORE_SHARES
from elanus.base.runtime.deferred_removal import keep_removing
from elanus.base.runtime.system import RealRuntime, available_cores, real_runtime
from elanus.base.runtime.tasks import wait_shielded
from elanus.base.telemetry.events import Events, Level
from elanus.base.telemetry.loop_lag import LoopWatch
from elanus.base.telemetry.metrics import METRICS
from elanus.index.scan.faiss_kernels import disable_signal_polling, initialize_thread
from elanus.model.skip_pandas import prevent_pandas_import
from elanus.nodes.protocols.health import ConditionSource

BLOCKED_WARNING_INTERVAL_S: Final = 60.0
CONDITIONS_S_MAX: Final = 0.8
"""Below the default timeout of a Kubernetes probe."""
CONDITIONS_SHOWN_MAX: Final = 100
TRACEBACK_FRAMES_MAX: Final = 30

_CONTAINED: Final = METRICS.counter(
    "elanus_contained_errors_total",
    "Unexpected errors that ended only a request or other work.",
    ("scope",),
)


class Host:
    """The process-wide services."""

    def __init__(
        self,
        settings: Settings,
        *,
        fault: Callable[[], str] | None = None,
        identify: Callable[[], ProcessIdentity] = ProcessIdentity,
    ) -> None:
        """`fault` returns why the server cannot serve now, and `identify` describes it. Neither is called here."""
        self._failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.serving_threads = settings.compute.serving_threads or available_cores()
        self.building_threads = settings.index.build_threads or available_cores()
        LONG_WORK.spared_cores = settings.index.spared_cores
        set_time_slice(SHORT_TIME_SLICE_S)  # inherited by new threads
        runtime = real_runtime(
            self.on_failure,
            on_fault=self.on_fault,
            cores=self.serving_threads,
            initialize_serving=initialize_thread,
            initialize_background=self._initialize_background_thread,
            task_cores=self.building_threads,
        )
        limit_bytes, write_share = settings.memory.limit_bytes(), settings.quotas.memory_share_max
        memory = MemoryBudget(limit_bytes, runtime.clock, server_memory_bytes, page_cache_bytes, write_share)
        self.runtime: RealRuntime = replace(runtime, memory=memory)
        runtime.calls.join_budget(memory)
        self._heap = HeapGrowth()
        keep_removing(runtime)
        level = Level[settings.logging.level.upper()]
        self.events = Events(self.runtime.clock.now_ms, level=level, sink=log_format.sink(settings.logging))
        self.fault = fault or self.failure
        self.metrics = ServerMetrics(lambda: self.fault())
        self.telemetry = Telemetry(self.runtime, self.events, settings, self.metrics, identify)
        self._watch = LoopWatch(self._on_beat, self._on_held)
        self._lag_logged_s = float("inf")
        """When a blocked event loop was last logged; infinite during startup, to suppress the warning."""
        self.certificates = self.telemetry.certificates
        self._warned_ms: dict[str, int] = {}

    def _initialize_background_thread(self) -> None:
        initialize_thread(self.building_threads)  # OpenMP would count the machine's cores, despite a CPU limit.

    def prepare_libraries(self) -> None:
        """Limit the numeric libraries' threads and memory. Must run before they are used."""
        CompileListener.notify = self._on_compiling
        CompileListener.fail = self._on_compile_failure
        prevent_pandas_import()
        initialize_thread()
        disable_signal_polling()
        keep_heap_small()
        threadpool_limits(1, user_api="blas")
        pa.set_cpu_count(min(pa.cpu_count(), available_cores()))
        pa.set_memory_pool(pa.system_memory_pool())

    def _on_compiling(self, name: str) -> None:
        note = "happens once per installation and takes seconds; large graph builds wait for it, searches do not"
        self.events.info("kernel.compiling", kernel=name, note=note)

    def _on_compile_failure(self, name: str, reason: str) -> None:
        self.events.warning("kernel.unavailable", kernel=name, reason=reason, note="a slower fallback is used")

    def _on_beat(self, late_s: float) -> None:
        """Handle an event loop lag measurement, which arrives a few times a second."""
        self.metrics.loop_delayed(late_s)
        LONG_WORK.update(self.metrics.read_count)
        self.runtime.compute.shrink(CORE_SHARES.cores_per_process)
        self._check_memory()

    def _check_memory(self) -> None:
        """React to memory pressure even while no request arrives, and return freed memory to the OS."""
        memory, now_s = self.runtime.memory, self.runtime.clock.monotonic_s()
        memory.start_reclaim()
        is_under_pressure = memory.used_share() > RECLAIM_SHARE
        COLLECTOR.tick(now_s, self.metrics.call_count, is_short_of_memory=is_under_pressure)
        if self._heap.is_trim_due(memory.unexplained_bytes, now_s, is_under_pressure=is_under_pressure):
            self.runtime.tasks.spawn(self._trim_heap(), name="trim heap")

    async def _trim_heap(self) -> None:
        with suppress_transient():
            await self.runtime.compute.run_io(release_memory)

    # --- certificates -----------------------------------------------------------------------------------------------
    def certificate_ends(self, setting: str, at_ms: int) -> None:
        """Record a certificate's expiry time, and warn once a day when it is near. Called on load and periodically."""
        self.certificates[setting] = at_ms
        self.metrics.certificates.of(setting).set(at_ms / 1000)
        now_ms = self.runtime.clock.now_ms()
        if now_ms >= self._warned_ms.get(setting, 0) + certificate_expiry.DAY_MS:
            for warning in certificate_expiry.warnings({setting: at_ms}, now_ms):
                self._warned_ms[setting] = now_ms
                self.events.warning("certificate.ends", note=warning)

    def warnings(self) -> tuple[str, ...]:
        """Return non-fatal warnings for the operator."""
        return certificate_expiry.warnings(self.certificates, self.runtime.clock.now_ms())

    # --- failures ---------------------------------------------------------------------------------------------------
    def _on_held(self, seconds: float, location: str) -> None:
        """Log that a callback blocked the event loop, at most once a minute."""
        now_s = self.runtime.clock.monotonic_s()
        if now_s - self._lag_logged_s >= BLOCKED_WARNING_INTERVAL_S:
            self._lag_logged_s = now_s
            self.events.warning("loop.held", held_ms=round(1000 * seconds), place=location)

    def on_failure(self, name: str, error: BaseException) -> None:
        """End the process: a task died of an error that nothing contained, so its state cannot be trusted."""
        self.events.error("task.failed", task=name, error=repr(error), traceback=_traceback(error))
        self.fail(error)

    def on_fault(self, name: str, error: BaseException) -> None:
        """Log and count an unexpected error that ended only the named job, shard or loop step."""
        _CONTAINED.of("work").inc()
        self.events.error("work.failed", work=name, error=repr(error), traceback=_traceback(error))

    def on_unexpected(self, error: BaseException) -> None:
        """Log and count an unexpected error that ended only one request."""
        _CONTAINED.of("request").inc()
        self.events.error("call.failed", error=repr(error), traceback=_traceback(error))

    async def condition_lines(self, source: ConditionSource) -> list[str]:
        """Return the source's conditions for the health port.

        That port asks for no credentials, so it identifies collections by id unless the settings allow names.
        """
        try:
            found = await self.runtime.tasks.timeout(CONDITIONS_S_MAX, source.conditions())
        except (ElanusError, TimeoutError) as error:
            return [f"the coordinator does not answer: {error}"]
        lines = [one.line(with_name=self.telemetry.shows_names) for one in found[:CONDITIONS_SHOWN_MAX]]
        return lines + [f"and {len(found) - len(lines)} more"] * (len(found) > len(lines))

    def fail(self, error: BaseException) -> None:
        """End the process with this error, unless it is already failing."""
        if not self._failed.done():
            self._failed.set_exception(error)

    def failure(self) -> str:
        """Return the fatal error's message, or an empty string."""
        return str(self._failed.exception()) if self._failed.done() else ""

    async def unless_failed(self, starting: Coroutine[Any, Any, None]) -> None:
        """Run the startup steps, but raise as soon as a task crashes, since they might otherwise wait forever."""
        task = asyncio.create_task(starting)
        try:
            await asyncio.wait((task, self._failed), return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                await self.wait_failed()
        finally:
            task.cancel()
            await asyncio.wait((task,))
        await task
        self._lag_logged_s = float("-inf")

    async def wait_failed(self) -> None:
        """Wait for a failure that ends the process, and raise it."""
        await wait_shielded(self._failed)

    async def close(self) -> None:
        """Stop all tasks and threads."""
        self._watch.close()
        self.telemetry.close()
        await self.runtime.stop_tasks()
        self.runtime.close()
        if self._failed.done():
            self._failed.exception()


def _traceback(error: BaseException) -> str:
    return "".join(traceback.format_exception(error, limit=-TRACEBACK_FRAMES_MAX))
