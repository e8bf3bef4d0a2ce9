"""A data node's GPU (`index.device`): which builds link their graphs on it, and the life of its subprocess.

The device only saves time. A build that it cannot serve runs on the CPU, and never waits for memory on its account.
The subprocess's memory counts as a cache, which is given up whenever no build uses it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.base.errors import Action, ElanusError
from elanus.base.limits import GIB, MIB
from elanus.base.platform import SYSTEM
from elanus.base.process.blocking_rpc import BlockingRpcSubprocess
from elanus.base.process.memory_budget import RECLAIM_SHARE, Consumer
from elanus.base.process.subprocess_rpc import CompanionError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.runtime.thread_pools import thread_lock
from elanus.base.telemetry.events import Events
from elanus.index.contract import ResolvedIndex
from elanus.index.gpu.job import DEGREE_MAX, TORCH_CPU, Continue, Describe, LinkTask, Measure, Request, Start
from elanus.index.graphs.graph_reuse import REMOVED_SHARE_MAX
from elanus.index.graphs.hnsw import EF_CONSTRUCTION, Hnsw, M
from elanus.index.native.graph import KERNEL_ROWS_MIN
from elanus.index.progress import BuildProgress, report_progress, stop_if_abandoned
from elanus.model.schema import FieldSchema
from elanus.model.status import StatusWarning
from elanus.nodes.protocols.contracts import BuildTask
from elanus.nodes.protocols.monitoring import DeviceBuild
from elanus.nodes.task_cost import widened_bytes

WATCH_S: Final = 0.5
IDLE_S_MAX: Final = 60.0
STEP_S_MAX: Final = 300.0
"""A subprocess that takes longer to start, or for one step, counts as hung."""
FIRST_PAUSE_S: Final = 60.0
PAUSE_S_MAX: Final = 3600.0
"""After a failure, builds run on the CPU for a time that doubles with each further one, up to this."""
PROCESS_BYTES: Final = GIB
"""The memory of the subprocess, until it has been measured."""
KERNEL_ROW_S: Final = 150e-6
KERNEL_VALUE_S: Final = 0.1e-6
KERNEL_EF: Final = 240
"""The CPU time of inserting a row at this `efConstruction`, and what each of its dimensions adds."""
DEVICE_FIXED_S: Final = 0.15
DEVICE_ROW_PRODUCTS: Final = 5e8
"""The device's work for a row beside its search, as the number of int8 multiplications that take as long."""
_WORKER: Final = "from elanus.index.gpu.worker import main; main()"


class DeviceMissingError(ElanusError):
    """The device that the settings name cannot be used at all."""

    code = 1100
    action = Action.FIX_REQUEST


class GraphSize(NamedTuple):
    """A graph to build. On the CPU, `reused_count` of its rows would keep the links of an older graph."""

    row_count: int
    reused_count: int
    dimension: int
    degree: int
    ef_construction: int

    @classmethod
    def of(cls, task: BuildTask, field: FieldSchema, resolved: ResolvedIndex) -> GraphSize | None:
        """Return the size of a task's graph, or None unless it is an HNSW graph of float vectors for the kernel."""
        value_count = widened_bytes(task.entry, field) // np.dtype(np.float32).itemsize
        if not resolved.index_type.startswith(Hnsw.name) or value_count <= KERNEL_ROWS_MIN * field.dimension:
            return None
        indexed = [
            one for one in task.inputs if any(index.index_id == task.definition.index_id for index in one.indexes)
        ]
        reusable = [one for one in indexed if one.deleted_total < REMOVED_SHARE_MAX * one.row_count]
        reused_rows = max((one.row_count - one.deleted_total for one in reusable), default=0)
        vector_count = value_count // field.dimension
        reused_count = vector_count * min(reused_rows, task.entry.row_count) // task.entry.row_count
        params = resolved.params
        return cls(vector_count, reused_count, field.dimension, int(params[M.name]), int(params[EF_CONSTRUCTION.name]))

    def estimate_kernel_s(self, threads: int) -> float:
        row_s = (KERNEL_ROW_S + KERNEL_VALUE_S * self.dimension) * self.ef_construction / KERNEL_EF
        return (self.row_count - self.reused_count) * row_s / threads

    def estimate_device_s(self, products_per_s: float) -> float:
        products = self.row_count * (self.row_count * self.dimension / 2 + DEVICE_ROW_PRODUCTS)
        return DEVICE_FIXED_S + products / products_per_s


class BuildDevice:
    """The device `name`, beside `threads` cores. Only `link` is called outside the event loop."""

    def __init__(self, runtime: Runtime, events: Events, name: str, threads: int) -> None:
        self.name = name
        self.model = ""
        self._runtime = runtime
        self._events = events
        self._threads = threads
        self._process = BlockingRpcSubprocess(f"the device {name}", _WORKER)
        self._products_per_s = math.inf
        """Infinite unless it was measured, so that a build tries the device."""
        self._start_s = 0.0
        self._forgone_s = 0.0
        """What a running subprocess would have saved the latest builds. It is started once that exceeds its start."""
        self._held_bytes = 0
        """0 while the subprocess does not run."""
        self._lease_count = 0
        self._builds: dict[BuildProgress, BuildTask] = {}
        self._wanted_s = runtime.clock.monotonic_s()
        self._turn = thread_lock()
        self._step: tuple[BuildProgress | None, float] | None = None
        """The build whose request is in flight, and since when."""
        self._pause_s = 0.0
        self._resumes_s = -math.inf
        self._fallback = ""
        """Why the latest build that the device would have served ran on the CPU."""
        runtime.memory.track(Consumer.CACHES, lambda: self._held_bytes, self._reclaim)

    async def start(self) -> None:
        """Check and measure the device. Raises DeviceMissingError."""
        try:
            SYSTEM.create_shared_memory(1)
        except OSError as error:
            raise DeviceMissingError(f"the device {self.name} cannot be used: {error}") from None
        compute, started_s = self._runtime.compute, self._runtime.clock.monotonic_s()
        self._runtime.tasks.spawn(self._supervise(), name="device")
        with self._keeping_process():
            try:
                self.model = await compute.run_long_io(self._call, Describe(self.name), None)
            except CompanionError as error:
                raise DeviceMissingError(
                    f"{error.message}. Install elanus[gpu] and NVIDIA's driver, or leave index.device out"
                ) from None
            self._start_s = self._runtime.clock.monotonic_s() - started_s
            try:
                if self.name != TORCH_CPU:
                    self._products_per_s = float(await compute.run_long_io(self._call, Measure(self.name), None))
            except CompanionError as error:
                self._note_failure(error.message)
        self._events.info("device.ready", device=self.name, model=self.model)

    def list_builds(self) -> tuple[DeviceBuild, ...]:
        """Return the running builds that have a lease."""
        return tuple(
            DeviceBuild(
                collection_id=task.collection_id,
                segment_id=task.entry.segment_id,
                index_name=task.definition.name,
                row_count=task.entry.row_count,
                device=self.name,
                progress=progress.share(),
            )
            for progress, task in self._builds.items()
        )

    def list_warnings(self) -> list[StatusWarning]:
        """Return a warning while builds fall back to the CPU."""
        if not self._fallback:
            return []
        message = f"graphs are linked on the CPU instead of {self.name}: {self._fallback}"
        advice = "Builds are slower, and nothing is lost. Later builds try the device again."
        return [StatusWarning(kind="device_unused", message=message, advice=advice)]

    @contextmanager
    def lease(
        self, task: BuildTask, field: FieldSchema, resolved: ResolvedIndex, progress: BuildProgress
    ) -> Iterator[DeviceLease | None]:
        """Yield the linker for a build whose memory is reserved, or None if it is to link on the CPU."""
        size = GraphSize.of(task, field, resolved)
        walks_vectors = resolved.may_copy_vectors  # An earlier attempt has found that SQ8 codes do not suit them.
        if size is None or walks_vectors or not self._is_faster(size) or not self._has_room():
            yield None
            return
        lease = DeviceLease(self, progress)
        if not self._held_bytes:
            self._process.start()  # It starts while the build reads its vectors.
        self._builds[progress] = task
        try:
            with self._keeping_process():
                yield lease
        finally:
            del self._builds[progress]
        if lease.failure:
            self._note_failure(lease.failure)
        elif lease.linked_on:
            self._fallback, self._pause_s = "", 0.0

    def link(self, request: Start, progress: BuildProgress) -> None:
        """Run a task to its end, after any other. Raises CompanionError. Returns early if it is abandoned."""
        with self._turn:
            step: Request = request
            while not progress.is_abandoned:
                share = float(self._call(step, progress))
                if share == 1:
                    return
                report_progress(share)
                step = Continue()
            self._process.stop()  # That frees the device's memory.

    def _call(self, request: Request, progress: BuildProgress | None) -> str:
        self._step = progress, self._runtime.clock.monotonic_s()
        try:
            return self._process.call(msgspec.msgpack.encode(request)).decode()
        except CompanionError:
            self._process.stop()  # A failed CUDA context cannot be used again.
            raise
        finally:
            self._step = None

    def _is_faster(self, size: GraphSize) -> bool:
        now_s = self._runtime.clock.monotonic_s()
        if size.degree > DEGREE_MAX or now_s < self._resumes_s:
            return False
        if self.name == TORCH_CPU:
            return True  # It is never faster: it exists for tests.
        saved_s = size.estimate_kernel_s(self._threads) - size.estimate_device_s(self._products_per_s)
        if saved_s <= 0 or self._held_bytes:
            return saved_s > 0
        self._forgone_s = saved_s + (self._forgone_s if now_s < self._wanted_s + IDLE_S_MAX else 0.0)
        self._wanted_s = now_s
        return self._forgone_s > self._start_s

    def _has_room(self) -> bool:
        budget = self._runtime.memory
        free_bytes = RECLAIM_SHARE * budget.limit_bytes - budget.used_bytes()
        if self._held_bytes or not budget.limit_bytes or free_bytes >= PROCESS_BYTES:
            return True
        self._fallback = f"its process needs {PROCESS_BYTES // MIB} MiB of the memory budget beside the build"
        return False

    @contextmanager
    def _keeping_process(self) -> Iterator[None]:
        self._lease_count += 1
        self._held_bytes, self._forgone_s = self._held_bytes or PROCESS_BYTES, 0.0
        try:
            yield
        finally:
            self._lease_count -= 1
            self._wanted_s = self._runtime.clock.monotonic_s()
            self._held_bytes = self._process.measure_memory() or (PROCESS_BYTES if self._lease_count else 0)

    def _note_failure(self, reason: str) -> None:
        self._fallback = reason
        self._pause_s = min(2 * self._pause_s or FIRST_PAUSE_S, PAUSE_S_MAX)
        self._resumes_s = self._runtime.clock.monotonic_s() + self._pause_s
        self._events.warning("device.failed", device=self.name, error=reason, pause_s=self._pause_s)

    async def _supervise(self) -> None:
        try:
            await Loop(self._runtime, "device", self._watch, LoopSchedule(WATCH_S), self._events).run()
        finally:
            self._process.stop()

    async def _watch(self) -> None:
        """Stop the subprocess if it is idle, hangs, or works for an abandoned build."""
        now_s = self._runtime.clock.monotonic_s()
        if step := self._step:
            progress, since_s = step
            if now_s > since_s + STEP_S_MAX or (progress is not None and progress.is_abandoned):
                self._process.stop()
        elif now_s > self._wanted_s + IDLE_S_MAX:
            self._reclaim(0)

    def _reclaim(self, _wanted_bytes: int) -> int:
        if self._lease_count:
            return 0
        self._process.stop()
        freed_bytes, self._held_bytes = self._held_bytes, 0
        return freed_bytes


class DeviceLease:
    """One build's use of the device. Implements `Linker`."""

    def __init__(self, device: BuildDevice, progress: BuildProgress) -> None:
        self._device = device
        self._progress = progress
        self._paths: dict[int, str] = {}
        """Those of the shared arrays, by address."""
        self.linked_on = ""
        """The device's name, once it has linked the graph."""
        self.failure = ""

    def allocate[T: np.generic](self, dtype: type[T], count: int) -> npt.NDArray[T]:
        memory, path = SYSTEM.create_shared_memory(count * np.dtype(dtype).itemsize)
        array = np.frombuffer(memory, dtype)
        self._paths[array.ctypes.data] = path
        return array

    def link(self, task: LinkTask) -> bool:
        request = Start(
            device=self._device.name,
            codes=self._paths[task.codes.ctypes.data],
            dimension=task.codes.shape[1],
            slots=self._paths[task.slots.ctypes.data],
            order=task.order.tobytes(),
            offsets=task.offsets.tobytes(),
            terms=task.terms.tobytes(),
            level_counts=task.level_counts,
            degree=task.degree,
            candidates=task.candidates,
        )
        try:
            self._device.link(request, self._progress)
        except CompanionError as error:
            self.failure = error.message
        stop_if_abandoned()
        self.linked_on = "" if self.failure else self._device.name
        return not self.failure
