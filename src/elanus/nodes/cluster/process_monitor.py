"""One process's account of itself: memory, requests, slow queries and log level."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from elanus.base.limits import MIB
from elanus.base.process.memory_budget import BACKGROUND_SHARE, MemoryBudget
from elanus.base.telemetry.events import Events, Level
from elanus.functions.providers.local import LocalModels
from elanus.model.fitness import Verdict
from elanus.model.recall import IndexRecall
from elanus.model.status import MemoryUse, MethodCounts, SettingValue, SlowQuery, StatusWarning
from elanus.nodes.protocols.monitoring import DeviceBuild, ProcessReport

SLOW_QUERIES_MAX: Final = 200
"""The slow queries that one process retains."""


class ProcessMonitor:
    """Implements `ProcessMonitoring`. The callbacks add what only a server knows."""

    def __init__(
        self,
        memory: MemoryBudget,
        events: Events,
        slow_query_s: float = -1.0,
        *,
        describe: Callable[[], ProcessReport] = ProcessReport,
        requests: Callable[[], dict[str, MethodCounts]] = dict,
        settings: Callable[[], tuple[SettingValue, ...]] = tuple,
    ) -> None:
        self._memory = memory
        self._events = events
        self.slow_query_s = slow_query_s
        self.slow_queries: deque[SlowQuery] = deque(maxlen=SLOW_QUERIES_MAX)
        self.describe = describe
        self.requests = requests
        self.settings = settings
        self.built_rows: Callable[[], dict[int, int]] = dict
        """The progress of the data node's builds, if the process has one."""
        self.device_builds: Callable[[], tuple[DeviceBuild, ...]] = tuple
        self.warners: list[Callable[[], list[StatusWarning]]] = []
        """What the process's roles have to warn of."""
        self.recall: Callable[[], tuple[IndexRecall, ...]] = tuple
        """A proxy registers its measurements here when it is created."""
        self.local_models: LocalModels | None = None
        self.purge_cache: Callable[[], Awaitable[None]] | None = None
        self.verdicts: Callable[[], tuple[Verdict, ...]] = tuple
        self.doubt_storage: Callable[[], None] = lambda: None
        """Has the process's checks look for the cause of a failed call."""

    @property
    def log_level(self) -> str:
        """The name of the lowest severity that is logged."""
        return self._events.level.name.lower()

    async def process_report(self) -> ProcessReport:
        report, budget = self.describe(), self._memory
        consumers = budget.consumers()
        memory = MemoryUse(
            limit_bytes=budget.limit_bytes,
            used_bytes=sum(consumers.values()),
            consumers=consumers,
            model_bytes=0 if self.local_models is None else self.local_models.measure_memory(),
        )
        return replace(
            report,
            node=replace(report.node, memory=memory, log_level=self.log_level),
            warnings=(
                *report.warnings,
                *_memory_warnings(memory),
                *(warning for warn in self.warners for warning in warn()),
            ),
            requests=self.requests(),
            built_rows=self.built_rows(),
            device_builds=self.device_builds(),
            verdicts=self.verdicts(),
            misread_models=() if self.local_models is None else self.local_models.list_misread(),
        )

    async def check_pooling(self, models: tuple[tuple[str, str], ...]) -> None:
        if self.local_models is not None:
            self.local_models.check_pooling(models)

    async def ping(self) -> None:
        """Do nothing: the reply shows that the process is running."""

    async def purge_own_cache(self) -> None:
        if self.purge_cache is not None:
            await self.purge_cache()

    async def own_slow_queries(self) -> tuple[SlowQuery, ...]:
        return tuple(self.slow_queries)

    async def own_recall(self) -> tuple[IndexRecall, ...]:
        return self.recall()

    async def set_own_log_level(self, level: str) -> None:
        self._events.level = Level[level.upper()]


def _memory_warnings(memory: MemoryUse) -> tuple[StatusWarning, ...]:
    if not 0 < BACKGROUND_SHARE * memory.limit_bytes < memory.used_bytes:
        return ()
    largest = max(memory.consumers, key=memory.consumers.__getitem__)
    used = f"{memory.used_bytes // MIB} of {memory.limit_bytes // MIB} MiB of memory are in use"
    return (
        StatusWarning(
            kind="memory",
            message=f"{used} (largest consumer: {largest}), so index builds and compactions wait",
            advice="Release collections that are not needed, or raise memory.limit (--memory).",
        ),
    )
