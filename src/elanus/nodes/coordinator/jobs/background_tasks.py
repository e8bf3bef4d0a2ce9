"""What all kinds of background work share: their limits, the table of planned tasks, and the way to commit.

A task is idempotent and invisible until it commits. If its inputs have changed meanwhile, the commit is rejected and
the shard is checked again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final

import msgspec

from elanus.base.errors import ElanusError
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.keyed_queue import KeyedQueue
from elanus.meta.catalog import elected
from elanus.meta.manifests import CommitResult, EditRefusal, ShardEdit
from elanus.meta.records import Collection, CollectionState, PastDefinition
from elanus.model.properties import AUTO_COMPACTION_PROPERTY, is_enabled
from elanus.model.schema import FunctionSchema
from elanus.model.segment import Manifest
from elanus.model.timestamp import compose, physical_ms
from elanus.model.ttl import longest_ttl
from elanus.nodes.coordinator.balance.owner_calls import OwnerCalls
from elanus.nodes.coordinator.balance.shards import Shards
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.jobs.compaction.policy import (
    INDEX_ROWS_MIN,
)
from elanus.nodes.coordinator.jobs.compaction.settled_shards import SettledShards
from elanus.nodes.coordinator.jobs.data_room import DataRoom
from elanus.nodes.coordinator.jobs.reader_leases import ReaderLeases
from elanus.nodes.coordinator.jobs.task_slots import TaskSlots
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.nodes.protocols.contracts import UNLIMITED_BYTES

RETRY_S: Final = 1.0
TIMER_S_MIN: Final = 0.1
TIMER_S_MAX: Final = 3600.0
"""Timers stand still while a machine sleeps, and deadlines do not. So a wait looks at the wall clock this often."""
MERGE_LIMIT_S: Final = 3600.0
"""How long a collection's merges stay smaller after its work has lacked memory. Nodes may have grown by then."""


class BackgroundLimits(msgspec.Struct, frozen=True):
    """Settings for compaction and index building.

    `segment_bytes_max`: the largest segment that a merge may produce. `retention_ms`: how long deleted rows stay
    visible to reads at older timestamps. `compacts`: whether compaction runs automatically. `merge_count_min`: the
    number of small segments that triggers a merge; two suffice on an idle shard. `deleted_ratio_min`: the share of
    deleted rows that triggers a rewrite. `index_rows_min`: smaller segments get no index.
    `joins`: whether full segments are joined (`join_policy`).
    """

    segment_bytes_max: int
    retention_ms: int
    compacts: bool
    merge_count_min: int
    deleted_ratio_min: float
    erasure_deadline_s: float
    joins: bool
    index_rows_min: int = INDEX_ROWS_MIN


class TaskKind(Enum):
    """The kinds of background work."""

    BUILD = auto()
    MERGE = auto()
    STAGE = auto()
    VERIFY = auto()
    RESOLVE = auto()


@dataclass(slots=True, eq=False)
class BackgroundTask:
    """A planned task. `index_id` is that of a build. `is_running` is set once a data node has it."""

    kind: TaskKind
    vchannel: str
    segment_ids: frozenset[int]
    index_id: int = 0
    is_running: bool = False
    is_backfill: bool = False
    retry_s: float = RETRY_S
    is_join: bool = False


@dataclass(frozen=True, slots=True)
class BackfillFailure:
    """Why a task of this `kind` failed, with which `functions`, and until when the backfill pauses."""

    kind: TaskKind
    reason: str
    is_lasting: bool
    functions: tuple[FunctionSchema, ...]
    pause_s: float
    resumes_s: float


@dataclass(slots=True)
class CollectionWork:
    """What is known about a collection's background work. Times are monotonic.

    It has been unchanged since `changed_s`; while `awaits_idle`, later changes do not count. At `replan_s`, which is
    `replan_ms` by the wall clock, work becomes due only because time has passed. Before that, a turn does nothing
    unless it `needs_check`. Until `limited_until_s`, no automatic merge exceeds `limit_bytes`. Nor does one
    exceed `fitting_bytes`, which the last check of a shard has sized to the data nodes' memory. `is_ingesting` says
    that the last check found a shard that expects more rows.
    """

    settled: SettledShards
    changed_s: float = 0.0
    awaits_idle: bool = False
    needs_check: bool = False
    replan_s: float = math.inf
    replan_ms: float = math.inf
    merge_failure: str = ""
    backfill_failure: BackfillFailure | None = None
    limit_bytes: int = 0
    limited_until_s: float = -math.inf
    fitting_bytes: int = UNLIMITED_BYTES
    is_ingesting: bool = False


class BackgroundTasks:
    """The planned and running tasks by collection, and their access to the catalog, the manifests and data nodes.

    `ended` is called with the collection id, the task and its error, if any, once the task has left the table.
    `replaced` is called after each commit with the manifests before and after it.
    """

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        shards: Shards,
        slots: TaskSlots,
        limits: BackgroundLimits,
        ended: Callable[[int, BackgroundTask, ElanusError | None], None],
        replaced: Callable[[Manifest, Manifest], None],
        *,
        owner_calls: OwnerCalls,
        term: int,
    ) -> None:
        self.context = context
        self.shards = shards
        self.owner_calls = owner_calls
        self.slots = slots
        self.is_index_dropped = catalog.is_index_dropped
        self.room = DataRoom(context, slots.peers)
        self.limits = limits
        self.guard = elected(term)
        self.leases = ReaderLeases(context, self.guard)
        self._clock = context.runtime.clock
        self.queue = KeyedQueue(self._clock.monotonic_s, lambda: CollectionWork(SettledShards()))
        """The collections that the scheduler has to check."""
        self.count = 0
        self._catalog = catalog
        self._ended = ended
        self._replaced = replaced
        self._tasks: dict[int, list[BackgroundTask]] = {}

    def check_in(self, collection_id: int, wait_s: float) -> None:
        """Have all of the collection's segments checked again within `wait_s`, unless that is infinite."""
        work = self.queue.state(collection_id)
        wait_s = max(wait_s, TIMER_S_MIN)
        work.replan_s = min(work.replan_s, self._clock.monotonic_s() + wait_s)
        work.replan_ms = min(work.replan_ms, self._clock.now_ms() + 1000 * wait_s)
        self.set_timer(collection_id)

    def set_timer(self, collection_id: int) -> None:
        """Have the collection queued when its work becomes due, or may have."""
        replan_s = self.queue.state(collection_id).replan_s
        if math.isfinite(replan_s):
            self.queue.add_at(collection_id, min(replan_s, self._clock.monotonic_s() + TIMER_S_MAX))

    def merge_limit_bytes(self, collection_id: int) -> int:
        """Return the size limit of the collection's automatic merges."""
        work = self.queue.states.get(collection_id)
        if work is None:
            return self.limits.segment_bytes_max
        limit_bytes = work.limit_bytes if self.lacked_memory(collection_id) else self.limits.segment_bytes_max
        return min(limit_bytes, work.fitting_bytes)

    def lacked_memory(self, collection_id: int) -> bool:
        """Return whether a data node has refused one of the collection's merges or builds within `MERGE_LIMIT_S`."""
        work = self.queue.states.get(collection_id)
        return work is not None and self._clock.monotonic_s() < work.limited_until_s

    def limit_merges(self, collection_id: int, bytes_max: int) -> None:
        """Lower the size limit for a while, because a data node has refused a merge or a build."""
        work = self.queue.state(collection_id)
        work.limit_bytes = min(bytes_max, self.merge_limit_bytes(collection_id))
        work.limited_until_s = self._clock.monotonic_s() + MERGE_LIMIT_S

    def of(self, collection_id: int, kind: TaskKind | None = None) -> list[BackgroundTask]:
        """Return the collection's tasks, or those of one kind."""
        return [task for task in self._tasks.get(collection_id, ()) if kind in (None, task.kind)]

    def start(self, collection_id: int, task: BackgroundTask, steps: Coroutine[Any, Any, None]) -> None:
        """Run `steps` in the background, with `task` in the table meanwhile."""
        tasks = self.context.runtime.tasks

        async def run() -> None:
            failure = None
            try:
                with isolate_errors(tasks, f"background task on {task.vchannel}"):
                    await steps
            except ElanusError as error:
                failure = error
            finally:
                self.count -= 1
                self._tasks[collection_id].remove(task)
                if not self._tasks[collection_id]:
                    del self._tasks[collection_id]
            self._ended(collection_id, task, failure)

        self.count += 1
        self._tasks.setdefault(collection_id, []).append(task)
        tasks.spawn(run(), name="background task")

    def collection(self, collection_id: int) -> Collection | None:
        """Return the collection's current record, unless it is being created or dropped."""
        stored = self._catalog.collections.get(collection_id)
        return None if stored is None or stored.record.state is not CollectionState.CREATED else stored.record

    async def newest(self, collection_id: int, vchannel: str) -> tuple[Collection, Manifest] | None:
        """Return the current collection and manifest, since a task may get its slot long after it was planned."""
        collection = self.collection(collection_id)
        state = None if collection is None else await self.shards.read(vchannel)
        return None if collection is None or state is None else (collection, state.manifest)

    async def commit(self, edit: ShardEdit) -> CommitResult | EditRefusal:
        """Commit an edit as the leader."""
        edited: dict[int, Manifest] = {}

        def run(manifest: Manifest) -> Manifest | EditRefusal:
            edited[manifest.version] = manifest
            return edit.edit(manifest)

        outcome = await self.context.manifests.commit((ShardEdit(edit.vchannel, run),), (self.guard,))
        if isinstance(outcome, CommitResult):
            (after,) = outcome.manifests
            if (before := edited.get(after.version - 1)) is not None:
                self._replaced(before, after)
        return outcome

    def compacts(self, collection: Collection) -> bool:
        """Return whether the collection is compacted automatically."""
        return self.limits.compacts and is_enabled(collection.properties, AUTO_COMPACTION_PROPERTY)

    def retained_from_ms(self, collection: Collection) -> int:
        """Return when the retention period starts. Only a reader with a lease sees the rows that died earlier."""
        now_ms = self.context.runtime.clock.now_ms()
        erased_ms = 0 if collection.erasure is None else min(collection.erasure.time_ms, now_ms)
        return max(erased_ms, now_ms - self.retention_ms(collection))

    def retained_from(self, collection: Collection) -> int:
        """Like `retained_from_ms`, as a timestamp."""
        erased = 0 if collection.erasure is None else collection.erasure.timestamp
        return max(erased, compose(self.retained_from_ms(collection)))

    def purge_ms(self, collection: Collection) -> int:
        """Return the time before which expired rows may be purged, because no read can see them."""
        leased_ms = (physical_ms(lease.first) for lease in self.leases.active(collection))
        return min((self.retained_from_ms(collection), *leased_ms))

    def purge_before(self, collection: Collection) -> int:
        """Return the timestamp through which deleted rows may be purged."""
        leased = (lease.first for lease in self.leases.active(collection))
        return min((self.retained_from(collection), *leased))

    def recent_definitions(self, collection: Collection) -> list[PastDefinition]:
        """Return the definitions that were replaced within the retention period or under a lease, oldest first."""
        purge_before = self.purge_before(collection)
        return [past for past in collection.past_definitions if past.replaced_at > purge_before]

    def purge_ttl(self, collection: Collection) -> Mapping[str, str]:
        """Return the TTL properties to purge by. Rows that a shorter TTL has expired died only when it was set."""
        recent = (past.properties for past in self.recent_definitions(collection))
        return longest_ttl([collection.properties, *recent])

    def retention_ms(self, collection: Collection) -> int:
        """Return how long the collection's dead rows stay readable at earlier timestamps."""
        return self._catalog.history_ms(collection) or self.limits.retention_ms
