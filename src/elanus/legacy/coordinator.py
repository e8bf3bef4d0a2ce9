"""Released constructors and methods of the coordinator's parts. Each takes `self` first."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, cast

from elanus.meta.catalog import elected
from elanus.meta.manifests import RecentHeads
from elanus.meta.store import Transaction
from elanus.model.channel import ORIGIN, Position
from elanus.model.errors import UnsupportedError
from elanus.model.jobs import JobDescription, JobKind, JobOwner
from elanus.model.requests import CompactRequest
from elanus.model.schema import DEFAULT_DATABASE
from elanus.model.segment import SegmentEntry
from elanus.nodes.coordinator.allocators import IdAllocator
from elanus.nodes.coordinator.api.base import DdlRunner, Service
from elanus.nodes.coordinator.balance.copies import LoadedSegment
from elanus.nodes.coordinator.balance.group_reconciler import GroupReconciler
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.balance.streaming_probe import PROBE_S, StreamingProbe
from elanus.nodes.coordinator.context import NOT_ELECTED, CoordinatorContext
from elanus.nodes.coordinator.coordinator import Coordinator
from elanus.nodes.coordinator.jobs.erasure import ErasureJob
from elanus.nodes.coordinator.jobs.imports import GROUP_S, ImportManager
from elanus.nodes.coordinator.jobs.quarantine import Quarantine
from elanus.nodes.coordinator.jobs.runner import POLL_S, RequestedJob
from elanus.nodes.coordinator.jobs.scheduler import BackgroundScheduler
from elanus.nodes.coordinator.jobs.task_slots import TaskSlots
from elanus.nodes.coordinator.metadata.catalog_checkpoints import CatalogCheckpoints
from elanus.nodes.coordinator.metadata.ddl import ShardDdl
from elanus.nodes.coordinator.metadata.idle_collections import IdleCollections
from elanus.objects.export_locations import ExportLocations


# --- services, each of which was a coordinator with only some of the calls ------------------------------------------
def init_service(self: DdlRunner | Service, make: Callable[[Any], Any]) -> None:
    """Create a whole coordinator, and share the state of its part of the same class."""
    coordinator = Coordinator(make)
    calls = {name: call for name, call in vars(coordinator).items() if hasattr(call, "__self__") and name != "_make"}
    parts = [vars(coordinator)["_ddl"], *(call.__self__ for call in calls.values())]
    self.__dict__ = vars(next(part for part in parts if isinstance(self, type(part))))
    vars(self)["coordinator"] = coordinator
    # The released classes inherited calls from each other.
    vars(self).update({name: call for name, call in calls.items() if not hasattr(self, name)})


def _coordinator_of(service: DdlRunner | Service) -> Coordinator:
    coordinator: Coordinator = vars(service)["coordinator"]
    return coordinator


async def take_over(self: DdlRunner | Service, lead: Any) -> None:
    await _coordinator_of(self).take_over(lead)


def step_down(self: DdlRunner | Service) -> None:
    _coordinator_of(self).step_down()


tasks = property(lambda self: self.leader.tasks)


async def commit(
    self: DdlRunner, transaction: Transaction, collection_id: int | None = None, *, names_it: bool = False
) -> None:
    """Every commit now reads back all that it changed, which `names_it` asked for."""
    await self.commit(transaction, collection_id)


# --- metadata -------------------------------------------------------------------------------------------------------
def init_context(
    self: CoordinatorContext,
    node_id: int,
    doors: Any,
    meta: Any,
    objects: Any,
    events: Any,
    right: Any = NOT_ELECTED,
    recent_heads: RecentHeads | None = None,
) -> None:
    """Allow exports only into the coordinator's own object store."""

    async def refuse(url: str, *, writes: bool) -> Any:
        raise UnsupportedError(f"an export to {url}")

    locations = ExportLocations(objects, (), refuse)
    CoordinatorContext.__init__(
        self, node_id, doors, meta, objects, events, locations, right, recent_heads or RecentHeads()
    )


def init_checkpoints(self: CatalogCheckpoints, ground: CoordinatorContext, ids: IdAllocator) -> None:
    CatalogCheckpoints.__init__(self, ground, ids, vars(ids)["_guard"])


async def write_checkpoints(self: CatalogCheckpoints) -> None:
    """Never return. The checkpoints are written until the context's tasks end."""
    self.start()
    await asyncio.Event().wait()


class _UnloggedDdl:
    """Stands for the DDL log, which the first release lacked: checkpoints alone copied its catalog."""

    def __init__(self, ids: IdAllocator) -> None:
        self._ids = ids

    async def next_number(self) -> int:
        return (await self._ids.allocate(1)).first

    async def logged(self, transaction: Transaction, vchannel: str = "") -> Transaction:
        return transaction


def init_shard_ddl(
    self: ShardDdl, ground: CoordinatorContext, catalog: Any, guard: Any, owners: Any, term: int
) -> None:
    ddl_log = _UnloggedDdl(IdAllocator(ground.meta, ground.runtime.clock, guard))
    ShardDdl.__init__(self, ground, catalog, guard, owners, cast(Any, ddl_log), term)


# --- placement ------------------------------------------------------------------------------------------------------
class _GroupsOnDemand(GroupReconciler):
    """Assigns nodes to resource groups when asked, since a released caller never starts it."""

    def nodes_of(self, name: str) -> tuple[int, ...]:
        self.decide()
        return super().nodes_of(name)


def init_placement(
    self: Placement, ground: CoordinatorContext, catalog: Any, owners: Any, peers: Any, term: int
) -> None:
    Placement.__init__(
        self, ground, catalog, owners, peers, _GroupsOnDemand(ground, catalog, peers, elected(term)), term
    )


def list_replica_nodes(self: Placement, collection_id: int) -> tuple[tuple[int, ...], ...]:
    return tuple(replica.nodes for replica in self._replicas.get(collection_id, ()))


def init_loaded_segment(
    self: LoadedSegment, entry: SegmentEntry | None = None, deletes_through: Position = ORIGIN
) -> None:
    LoadedSegment.__init__(self, 0 if entry is None else entry.size_bytes, entry, deletes_through)


async def probe_forever(self: StreamingProbe) -> None:
    while True:
        await self._ping_all()
        await self._runtime.clock.sleep(PROBE_S)


# --- jobs -----------------------------------------------------------------------------------------------------------
def start_scheduler(self: BackgroundScheduler) -> None:
    self.start(Quarantine(self._context, vars(self._tasks)["_catalog"], self._tasks.guard, self.mark))


async def compact(self: BackgroundScheduler, collection: Any, compaction_id: int, clustered_by: int = 0) -> Any:
    request = CompactRequest(collection_id=collection.collection_id, major=bool(clustered_by))
    return await self.compact(collection, compaction_id, request, collection.schema.field_by_id(clustered_by))


async def run_task(self: TaskSlots, vchannel: str, begin: Callable[..., Any]) -> Any:
    """Run a task of unknown duration among the long ones."""
    return await self.run(vchannel, GROUP_S, begin)


async def start_imports(self: ImportManager, *, resumes: bool = True) -> None:
    self.runner.is_read_only = not resumes
    await self.load()
    self.runner.start()


async def resume_jobs(self: Service) -> None:
    """Nothing is left to resume, since a coordinator does that when it takes over."""


class _CallbackJob(RequestedJob):
    kind = JobKind.RESTORE

    def __init__(self, job_id: int, tasks: Any, step: Callable[[], Any], give_up: Callable[[str], Any]) -> None:
        super().__init__(job_id, tasks)
        self._step = step
        self._give_up = give_up

    def describe(self) -> JobDescription:
        owner = JobOwner("RestoreSnapshot", DEFAULT_DATABASE)
        return JobDescription(database=DEFAULT_DATABASE, collection="", owner=owner, progress=0.0)

    async def step(self) -> bool:
        await self._step()
        return True

    async def clean_up(self, reason: str) -> None:
        await self._give_up(reason)


def run_job(self: Service, job_id: int, step: Callable[[], Any], give_up: Callable[[str], Any]) -> None:
    self.leader.jobs.add(_CallbackJob(job_id, self.leader.tasks, step, give_up))


async def run_erasure(self: ErasureJob) -> None:
    """Return once the erasure has ended."""
    self.leader.jobs.add(self)
    while self.leader.jobs.find(self.job_id) is self:
        await self.leader.context.runtime.clock.sleep(POLL_S)


def take_due(self: IdleCollections) -> Iterator[int]:
    now_ms = self._context.runtime.clock.now_ms()
    return iter([record.collection_id for record in self.records.values() if record.due_ms <= now_ms])


def _count_slots(self: TaskSlots) -> int:
    return max(1, sum(self._peers.resources(one).cores for one in self._peers.non_draining(self._peers.data)))


slots = property(_count_slots)
