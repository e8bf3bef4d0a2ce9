"""Starts the joins that `join_policy` allows, and shows each as a job.

Searches, free memory and free disk change without an event, so a timer checks the served collections. Nothing is
stored: a new leader waits for `START_DELAY_S`, and plans again.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from elanus.base.errors import Action, ElanusError
from elanus.base.limits import KIB
from elanus.base.lru import LruCache
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.index.errors import IndexBuildError
from elanus.index.file import read_trailer
from elanus.index.graphs.hnsw import walks_codes_with_slack
from elanus.index.native.graph import KERNEL_ROWS_MIN
from elanus.meta.records import Collection
from elanus.model.channel import pchannel_of
from elanus.model.erasure import REWRITE_SHARE_MIN
from elanus.model.jobs import JobDescription, JobKind, JobOwner
from elanus.model.segment import FileRef, Manifest
from elanus.model.timestamp import physical_ms
from elanus.nodes.coordinator.jobs.compaction.join_policy import (
    BEST_CASE,
    INPUT_COUNT,
    Hold,
    JoinFacts,
    JoinInputs,
    LeaderFacts,
    NodeFacts,
    RunningFacts,
    find_obstacle,
    list_dense_indexes,
    list_large,
    list_neighbours,
    plan_join,
)
from elanus.nodes.coordinator.jobs.compaction.long_merges import LongMerge
from elanus.nodes.coordinator.jobs.compaction.policy import unapplied_deletes
from elanus.nodes.coordinator.jobs.runner import JobCancelledError, RequestedJob
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.coordinator.status.placement import warn_of_caches
from elanus.objects import paths
from elanus.objects.transfers import is_local
from elanus.segment.memory_estimate import walk_footprint

CHECK_S: Final = 30.0
START_DELAY_S: Final = 600.0
"""No join starts for this long after a start: a short script, or a server that keeps restarting, would waste it."""
PAUSE_S: Final = 3600.0
PAUSE_S_MAX: Final = 1024 * PAUSE_S
"""A collection waits for `PAUSE_S` after an abandoned join, and twice as long after each further one."""
POLL_S: Final = 0.25
ASK_S_MAX: Final = 10.0
"""The time in which the nodes must have reported. Otherwise the join waits for the next check."""
TRAILER_BYTES_MAX: Final = 64 * KIB
KNOWN_GRAPHS_MAX: Final = 65536
INDEXING_PROGRESS: Final = 0.1
"""The share of a join's time that copying its rows takes."""


@dataclass(slots=True)
class _History:
    """What one collection's joins have met. `logged` has the holds that were logged since its last join."""

    pause_s: float = 0.0
    paused_until_s: float = -math.inf
    failed_ids: set[int] = field(default_factory=set)
    logged: set[Hold] = field(default_factory=set)


class Joins:
    """The joins of one leader."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._tasks = leader.background.tasks
        self._merges = leader.background.merges
        self._runtime = leader.context.runtime
        self._events = leader.context.events
        self._time_scale = self._runtime.thresholds.join_time_scale
        self._starts_s = self._runtime.clock.monotonic_s() + self._time_scale * START_DELAY_S
        self._histories: dict[int, _History] = {}
        self._fit_graphs = LruCache[str, bool](KNOWN_GRAPHS_MAX)
        """Whether each index file that was read, by key, walks its codes with a calibrated slack."""
        self._loop = Loop(self._runtime, "joins", self._check, LoopSchedule(self._time_scale * CHECK_S), self._events)

    def start(self) -> None:
        self._loop.start()

    # --- starting ---------------------------------------------------------------------------------------------------
    async def _check(self) -> None:
        leader = self._leader
        for collection_id in self._histories.keys() - leader.catalog.collections.keys():
            del self._histories[collection_id]
        for vchannel, state in list(leader.shards.items()):
            manifest = state.manifest
            if len(manifest.segments) <= INPUT_COUNT or state.served_version < 0:
                continue
            if not any(list_neighbours(manifest, self._tasks.limits.segment_bytes_max)):
                continue
            if any(task.is_join for task in self._tasks.of(manifest.collection_id)):
                continue
            try:
                await self._check_shard(manifest.collection_id, vchannel)
            except TimeoutError:
                self._events.warning("background.task_failed", shard=vchannel, error="a node did not report in time")
            except ElanusError as error:
                if error.action is Action.FENCED:
                    raise
                self._events.warning("background.task_failed", shard=vchannel, error=error.message)
                leader.quarantine.suspect(manifest.collection_id, error)

    async def _check_shard(self, collection_id: int, vchannel: str) -> None:
        """Start the shard's next join, or log what holds it back. Nodes are asked only if nothing else does."""
        await self._tasks.room.refresh()
        if self._plan(collection_id, vchannel, BEST_CASE) is None:
            return
        reported = await self._runtime.tasks.timeout(ASK_S_MAX, self._ask_nodes(collection_id, vchannel))
        if reported is None or self._plan(collection_id, vchannel, reported) is None:
            return
        job_id = await self._leader.ids.allocate_handle()
        # No await follows, so no other task can take the inputs between the plan and the start.
        if (planned := self._plan(collection_id, vchannel, reported)) is not None:
            self._start(job_id, vchannel, *planned)

    def _plan(self, collection_id: int, vchannel: str, reported: NodeFacts) -> tuple[Collection, JoinInputs] | None:
        collection, state = self._tasks.collection(collection_id), self._leader.shards.get(vchannel)
        if collection is None or state is None or self._leader.quarantine.reason(collection_id):
            return None
        running = self._gather_running_facts(collection, state.manifest)
        known = self._gather_leader_facts(collection, state.manifest)
        plan = plan_join(collection, state.manifest, JoinFacts(running, known, reported))
        if not isinstance(plan, Hold):
            return None if plan is None else (collection, plan)
        logged = self._history(collection_id).logged
        if plan not in logged:
            logged.add(plan)
            self._events.info("join.held", collection=collection_id, shard=vchannel, reason=plan.value)
        return None

    def _history(self, collection_id: int) -> _History:
        return self._histories.setdefault(collection_id, _History())

    def _start(self, job_id: int, vchannel: str, collection: Collection, inputs: JoinInputs) -> None:
        merge = LongMerge(is_join=True)
        job = JoinJob(self._leader, job_id, collection, inputs, merge)
        merge.obstacles.append(partial(self._find_obstacle, job, collection, vchannel, inputs))
        merge.changes.subscribe(partial(self._record_end, collection.collection_id, vchannel, inputs, merge))
        self._merges.join(collection, vchannel, inputs, merge)
        self._leader.jobs.add(job)
        row_count = sum(entry.row_count for entry in inputs)
        self._events.info("join.started", shard=vchannel, job=job_id, rows=row_count)

    def _find_obstacle(self, job: JoinJob, planned: Collection, vchannel: str, inputs: JoinInputs) -> str:
        collection, state = self._tasks.collection(planned.collection_id), self._leader.shards.get(vchannel)
        if job.is_cancelled:
            return job.cancel_reason
        if collection is None or state is None or self._leader.quarantine.reason(planned.collection_id):
            return "the collection is no longer served"
        if collection.built_indexes != planned.built_indexes:
            return "the collection's indexes have changed"
        return find_obstacle(collection, inputs, self._gather_running_facts(collection, state.manifest)) or ""

    def _record_end(self, collection_id: int, vchannel: str, inputs: JoinInputs, merge: LongMerge) -> None:
        if not merge.has_ended:
            return
        history, error = self._history(collection_id), merge.error
        history.logged.clear()
        if error is None:
            history.pause_s = 0.0
            self._events.info("join.committed", shard=vchannel)
            return
        history.pause_s = min(2 * history.pause_s or PAUSE_S, PAUSE_S_MAX)
        history.paused_until_s = self._runtime.clock.monotonic_s() + self._time_scale * history.pause_s
        if isinstance(error, IndexBuildError):
            history.failed_ids.update(entry.segment_id for entry in inputs)
        self._events.info("join.abandoned", shard=vchannel, reason=error.message, pause_s=history.pause_s)
        self._leader.quarantine.suspect(collection_id, error)

    # --- facts ------------------------------------------------------------------------------------------------------
    def _gather_running_facts(self, collection: Collection, manifest: Manifest) -> RunningFacts:
        leader, tasks, collection_id = self._leader, self._tasks, collection.collection_id
        output_ids = [field.field_id for field in collection.schema.fields if field.is_function_output]
        lacks_outputs = any(entry.lacks_output(one) for entry in manifest.segments for one in output_ids)
        return RunningFacts(
            is_enabled=tasks.limits.joins,
            compacts=tasks.compacts(collection),
            is_backfilling=lacks_outputs or leader.background.backfills.task_count(collection_id) > 0,
            is_erasing=leader.jobs.find(collection_id) is not None,  # An erasure has its collection's id.
            is_compacting=self._merges.manual.is_waiting(collection_id) or tasks.slots.has_waiting_long_task,
            is_exiting=leader.background.is_exiting,
            due_ids=set(self._list_due_ids(collection, manifest)),
        )

    def _list_due_ids(self, collection: Collection, manifest: Manifest) -> Iterator[int]:
        """Yield the segments that erasure has to rewrite, or may have to once their deletes are resolved."""
        erasure = self._merges.erasure_policy(collection)
        due_ms = erasure.purge_ms - 1000 * REWRITE_SHARE_MIN * erasure.deadline_s
        for entry in list_large(manifest, self._tasks.limits.segment_bytes_max):
            has_old_deletes = any(physical_ms(one.timestamp_max) < due_ms for one in unapplied_deletes(entry, manifest))
            if has_old_deletes or erasure.due_in_s(entry) <= 0:
                yield entry.segment_id

    def _gather_leader_facts(self, collection: Collection, manifest: Manifest) -> LeaderFacts:
        leader, tasks, collection_id = self._leader, self._tasks, collection.collection_id
        history, now_s = self._history(collection_id), self._runtime.clock.monotonic_s()
        segment_bytes_max = tasks.limits.segment_bytes_max
        large = list_large(manifest, segment_bytes_max)
        used_ids = {segment_id for task in tasks.of(collection_id) for segment_id in task.segment_ids}
        unindexed_ids = {
            entry.segment_id
            for entry in large
            if any(leader.background.needs_index(collection, entry, index) for index in collection.built_indexes)
        }
        pinned_keys = leader.collector.pinned_files(collection)
        data_ids = leader.peers.non_draining(leader.peers.data)
        siblings = [leader.shards.get(vchannel) for vchannel in collection.vchannels if vchannel != manifest.vchannel]
        return LeaderFacts(
            segment_bytes_max=segment_bytes_max,
            has_just_started=now_s < self._starts_s,
            is_paused=now_s < history.paused_until_s or tasks.lacked_memory(collection_id),
            is_lane_free=self._merges.long_count < len(data_ids),
            failed_ids=history.failed_ids,
            busy_ids=used_ids | unindexed_ids,
            pinned_ids={entry.segment_id for entry in large if entry.scalars.key in pinned_keys},
            unfit_ids={
                entry.segment_id
                for entry in large
                if any(self._fit_graphs.peek(index.file.key) is False for index in entry.indexes)
            },
            replica_node_count=max(map(len, self._list_replicas(collection)), default=1),
            other_large_count=sum(len(list_large(one.manifest, segment_bytes_max)) for one in siblings if one),
            memory_bytes=min(map(self._measure_memory, data_ids), default=math.inf),
            room=tasks.room.latest,
        )

    def _list_replicas(self, collection: Collection) -> list[tuple[int, ...]]:
        """Return the query nodes of each replica."""
        load = self._leader.catalog.loads.get(collection.collection_id)
        return [] if load is None else [one.nodes for one in self._leader.placement.replicas(collection, load.record)]

    def _measure_memory(self, node_id: int) -> float:
        """Return what loaded graphs leave of a data node's memory. In a cluster, it has no graphs."""
        peers = self._leader.peers
        loaded = () if peers.is_cluster else self._leader.shards.values()
        graph_bytes = sum(walk_footprint(entry) for state in loaded for entry in state.served_segments)
        return (peers.resources(node_id).memory_bytes or math.inf) - graph_bytes

    async def _ask_nodes(self, collection_id: int, vchannel: str) -> NodeFacts | None:
        """Return what the nodes report, or None if the shard is gone. Also read how its graphs are walked."""
        peers = self._leader.peers
        collection, manifest = await self._tasks.newest(collection_id, vchannel) or (None, None)
        if collection is None or manifest is None:
            return None
        serving_ids = sorted({node_id for nodes in self._list_replicas(collection) for node_id in nodes})
        statuses = {one: await node.status() for one in serving_ids if (node := peers.query.get(one)) is not None}
        reports = [await monitor.process_report() for one in serving_ids if (monitor := peers.monitors.get(one))]
        exceeds_memory = any(one.kind == "graphs_exceed_memory" for report in reports for one in report.warnings)
        caches = [one.cache_bytes_max - one.warm_bytes for one in statuses.values() if one.cache_bytes_max]
        limits = [one.memory_bytes_max - one.resident_bytes for one in statuses.values() if one.memory_bytes_max]
        await self._read_graphs(collection, manifest)
        return NodeFacts(
            search_age_s=await self._ask_search_age_s(collection),
            has_warning=exceeds_memory or any(warn_of_caches(statuses)),
            disk_bytes=min([await self._measure_disk(), *caches]),
            loadable_bytes=min(limits, default=math.inf),
        )

    async def _ask_search_age_s(self, collection: Collection) -> float:
        """Return the time since a vector search last reached one of the delegators of the collection's first shard."""
        channels, vchannel = self._leader.channels, collection.vchannels[0]
        ages_s = [math.inf]
        for node_id in channels.delegators(pchannel_of(vchannel)):
            with suppress(ElanusError):  # It does not serve the shard yet.
                status = await channels.call_node(node_id, lambda node: node.status(vchannel))
                ages_s.append(math.inf if status.search_age_s is None else status.search_age_s)
        return min(ages_s)

    async def _measure_disk(self) -> float:
        """Return the free space of a local object store. A bucket has no limit."""
        objects = self._leader.context.objects
        if not is_local(objects):
            return math.inf
        directory = str(objects.local_path(paths.CLUSTER)).rpartition("/")[0]
        return await self._runtime.compute.run_io(self._runtime.files.free_bytes, directory)

    async def _read_graphs(self, collection: Collection, manifest: Manifest) -> None:
        """Learn how the graphs of the full segments are walked, which only their files say. Tiny ones are not."""
        index_ids = {definition.index_id for definition, _ in list_dense_indexes(collection)}
        for entry in list_large(manifest, self._tasks.limits.segment_bytes_max):
            if entry.bytes_max or entry.row_count < KERNEL_ROWS_MIN:
                continue
            for index in entry.indexes:
                if index.index_id in index_ids and index.file.key not in self._fit_graphs:
                    self._fit_graphs.put(index.file.key, await self._is_fit(index.file))

    async def _is_fit(self, file: FileRef) -> bool:
        length = min(TRAILER_BYTES_MAX, file.size_bytes)
        end = await self._leader.context.objects.get_range(file.key, file.size_bytes - length, length)
        return walks_codes_with_slack(read_trailer(memoryview(end)))


class JoinJob(RequestedJob):
    """Shows a join in `elanus jobs`, where a client can cancel it. One that is abandoned counts as cancelled."""

    kind = JobKind.JOIN

    def __init__(
        self, leader: Leader, job_id: int, collection: Collection, inputs: JoinInputs, merge: LongMerge
    ) -> None:
        super().__init__(job_id, leader.tasks)
        self._leader = leader
        self._collection_id = collection.collection_id
        self._names = leader.catalog.database_name(collection.database_id), collection.name
        self._row_count = sum(entry.row_count for entry in inputs)
        self._merge = merge

    def describe(self) -> JobDescription:
        live_names, merge = self._leader.catalog.names_of(self._collection_id), self._merge
        database, name = live_names or self._names
        detail = f"{INPUT_COUNT} segments of {self._row_count:,} rows"
        if merge.error is not None:
            detail += f": abandoned, as {merge.error.message}"
        elif not merge.has_ended:
            detail += ": indexing" if merge.is_indexing else ": copying"
        return JobDescription(
            database=database,
            collection=name,
            owner=JobOwner("Compaction", database, name if live_names else ""),
            progress=INDEXING_PROGRESS if merge.is_indexing else 0.0,
            detail=detail,
        )

    async def step(self) -> bool:
        while not self._merge.has_ended:
            await self._leader.context.runtime.clock.sleep(POLL_S)
        if self._merge.error is not None:
            raise JobCancelledError(self._merge.error.message)
        self.has_committed = True
        return True

    async def clean_up(self, reason: str) -> None:
        """Wait for the merge's end. It has removed its files by then, or committed."""
        with suppress(JobCancelledError):
            await self.step()
