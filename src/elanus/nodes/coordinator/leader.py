"""The active coordinator's state: the catalog, the channel owners, and the loops that reconcile them.

Startup order: load the stored state, answer calls, assign the channels, start the loops, and schedule every collection
that is not idle for reconciliation. Afterwards a watch on the shard pointers triggers placement and background work for
the affected collection, as do channel moves and membership changes.

In a cluster, the start does not depend on any channel: each operation waits for the owners of its own shards. So does
an open DDL intent, which is completed last, and before any new DDL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from elanus.base.errors import (
    Action,
    ElanusError,
    FencedError,
    is_transient,
)
from elanus.base.lru import LruCache
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Tasks
from elanus.base.runtime.keyed_queue import KeyedQueue
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.meta.catalog import check_guards, create, elected, fetch, run, stored
from elanus.meta.follow import follow
from elanus.meta.records import (
    BALANCING,
    SHARDS,
    Balancing,
    Collection,
    CollectionState,
    Database,
    LastBackup,
    LoadRecord,
    ShardPointer,
)
from elanus.meta.store import Item, Snapshot
from elanus.model.channel import collection_id_of, pchannel_name, pchannel_of
from elanus.model.properties import history_ms
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.cluster.coordinator_client import NotLeadingError
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.allocators import CLOCK_CHECK_S, IdAllocator, TimestampOracle
from elanus.nodes.coordinator.backup.file_pins import FilePins
from elanus.nodes.coordinator.balance.channel_assignment import ChannelAssigner
from elanus.nodes.coordinator.balance.channel_count import resolve_channel_count
from elanus.nodes.coordinator.balance.dormancy import Dormancy
from elanus.nodes.coordinator.balance.group_reconciler import GroupReconciler
from elanus.nodes.coordinator.balance.memory_check import MemoryCheck
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.balance.segment_moves import Move
from elanus.nodes.coordinator.election import Leadership
from elanus.nodes.coordinator.enforcement.cache_invalidation import CacheInvalidator
from elanus.nodes.coordinator.enforcement.disk_quotas import DiskQuotas
from elanus.nodes.coordinator.jobs.background_tasks import BackgroundLimits
from elanus.nodes.coordinator.jobs.garbage_collector import Collector
from elanus.nodes.coordinator.jobs.imports.manager import ImportManager
from elanus.nodes.coordinator.jobs.imports.read_only import withdraw_announcements
from elanus.nodes.coordinator.jobs.quarantine import Quarantine
from elanus.nodes.coordinator.jobs.runner import JobRunner
from elanus.nodes.coordinator.jobs.scheduler import BackgroundScheduler
from elanus.nodes.coordinator.jobs.scrubber import Scrubber, ScrubLimits
from elanus.nodes.coordinator.jobs.task_slots import TaskSlots
from elanus.nodes.coordinator.key_counter import KeyCounter
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.nodes.coordinator.metadata.catalog_checkpoints import CatalogCheckpoints
from elanus.nodes.coordinator.metadata.ddl import ShardDdl
from elanus.nodes.coordinator.metadata.ddl_log import DdlLog
from elanus.nodes.coordinator.metadata.idle_collections import IdleCollections
from elanus.nodes.crash_journal import JobCrashedError
from elanus.nodes.protocols.spill import collect_expired
from elanus.quotas.counts import CountLimits
from elanus.quotas.storage import StorageQuotas

SETTLE_S: Final = 0.1
SETTLE_S_MAX: Final = 2.0
SHOW_MOVES_S: Final = 0.25
"""The moves of a shard that end within this time are shown together, since a read restarts with each new location."""
FAULT_S: Final = 60.0
"""Retry interval after an unexpected error."""
PLACEMENTS_MAX: Final = 8
"""Collections reconciled concurrently."""
CLEANUP_S: Final = 60.0
ORPHAN_RETRY_S: Final = 1.0
RESCAN_S: Final = 3600.0
"""Interval between directory rescans, which find files from writers that were paused."""
LISTED_COLLECTIONS_MAX: Final = 1000
"""A standalone server with more collections does not list all files before it serves; see `garbage_collector`."""
ANNOUNCED_LOADS_MAX: Final = 16_384
DEFAULT_DATABASE_ID: Final = 1


@dataclass(frozen=True, slots=True)
class LeaderLimits:
    """Settings of a leader.

    `pchannel_count`: 0 if unset (`channel_count`). `adopts`: channel owners may have survived from an earlier
    leader. `storage`: the disk quotas. `runs_jobs`: whether it starts builds, compactions and clients' jobs.
    `open_shards_max`: see `Dormancy`.
    """

    background: BackgroundLimits
    pchannel_count: int
    adopts: bool
    storage: StorageQuotas
    scrub: ScrubLimits
    counts: CountLimits
    runs_jobs: bool
    open_shards_max: int


@dataclass(slots=True)
class _PlacementState:
    """What the leader knows about a collection's rounds. It has a `backoff` while work remains.

    `failure` is the last logged error. `serving_followers` has, by shard, those that the proxies were told of.
    """

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    backoff: Backoff | None = None
    failure: str = ""
    serving_followers: tuple[tuple[int, ...], ...] | None = None


class Leader:
    """An elected coordinator's state and loops."""

    def __init__(self, leadership: Leadership, peers: Peers, limits: LeaderLimits) -> None:
        context = leadership.context
        self.context = context
        self.peers = peers
        self.counts = limits.counts
        self.term = leadership.term
        self.guard = elected(self.term)
        self._adopts = limits.adopts or leadership.is_renewed
        self._scans_shards = self._adopts
        """Whether orphaned files are found shard by shard, rather than by one listing at the start."""
        self._limits = limits
        self.channels = ChannelAssigner(context, peers, self.term, (), self._adopts)
        self.catalog = Catalog(context.meta, self._note_catalog_change, context.events)
        self.oracle = TimestampOracle(context.meta, context.runtime.clock, self.guard, context.events)
        self.ids = IdAllocator(context.meta, context.runtime.clock, self.guard)
        self.snapshots = CatalogCheckpoints(context, self.ids, self.guard)
        self.ddl_lock = DdlLog(context, self.ids, self.snapshots, self.channels, pchannel_name(0), self.term)
        self.node_groups = GroupReconciler(context, self.catalog, peers, self.guard)
        self.placement = Placement(
            context, self.catalog, self.channels, peers, self.node_groups, self.term, self._move_ended
        )
        self.shards = self.placement.shards
        self.owner_calls = self.placement.owner_calls
        self.memory_check = MemoryCheck(
            context.runtime.tasks, peers, self.node_groups, self.shards, self.placement.copies
        )
        self.dormancy = Dormancy(context, self.catalog, self.placement, peers, limits.open_shards_max, self._mark_first)
        self.idle = IdleCollections(
            context,
            self.catalog,
            self.placement.dormant,
            limits.background,
            open_max=limits.open_shards_max,
            is_stored=not self._adopts,
        )
        self._pointer_revisions: dict[str, int] = {}
        """By key, the revision of each shard pointer that has been acted on."""
        self.collector = Collector(context, self.guard, self.channels.open_term, limits.background.erasure_deadline_s)
        workers = TaskSlots(context, peers, self._abandon_files)
        self.background = BackgroundScheduler(
            context,
            self.catalog,
            self.shards,
            self.ids,
            workers,
            limits.background,
            self.collector.note_commit,
            owner_calls=self.owner_calls,
            term=self.term,
        )
        self.keys = KeyCounter(context.meta, context.runtime, self.guard, self._announce_key_floor)
        self.jobs = JobRunner(context, is_read_only=not limits.runs_jobs)
        self.imports = ImportManager(
            context,
            self.catalog,
            self.placement,
            self.ids,
            workers,
            limits.background,
            keys=self.keys,
            runner=self.jobs,
        )
        self.ddl = ShardDdl(context, self.catalog, self.guard, self.channels, self.ddl_lock, self.term)
        self.caches = CacheInvalidator(context, peers)
        self.disk_quotas = DiskQuotas(context, self.catalog, self.shards, limits.storage, self.caches.announce)
        self.pins = FilePins(context, self.guard, self.collector, self.ddl_lock, self.mark)
        self.last_backup: LastBackup | None = None
        """The newest receipt that this leader got, which may not be stored yet."""
        self.quarantine = Quarantine(context, self.catalog, self.guard, self.mark)
        self.announced_loads: LruCache[int, int] = LruCache(ANNOUNCED_LOADS_MAX)
        """By collection, the revision of the load record that this leader has announced to the proxies. An earlier
        leader may have failed between storing a load and announcing it."""
        self._queue = KeyedQueue(context.runtime.clock.monotonic_s, _PlacementState)
        self._listed_s = context.runtime.clock.monotonic_s()
        self._no_dropped_left = False
        self._leave: Callable[[], None] | None = None

    @property
    def tasks(self) -> Tasks:
        """The task scope of this leadership, which is cancelled when it ends."""
        return self.context.runtime.tasks

    def step_down(self) -> None:
        """Step down, because the catalog's state is unknown or this process is unfit. The next leader reloads it."""
        self.ddl.doubt()

    @property
    def pchannels(self) -> tuple[str, ...]:
        """The names of all pchannels."""
        return self.channels.names

    async def prepare(self) -> None:
        """Load the stored state. Read-only calls can be served afterwards."""
        context, limits = self.context, self._limits
        count = await resolve_channel_count(context.meta, limits.pchannel_count, is_cluster=limits.adopts)
        self.channels.add(tuple(map(pchannel_name, range(count))))
        await self.catalog.refresh()
        await self._ensure_default_database()
        if not limits.runs_jobs:
            await withdraw_announcements(context, self.catalog, self.guard)
        await self.node_groups.learn()
        if (balancing := await fetch(context.meta, Balancing, BALANCING)) is not None:
            self.set_rebalancing(not balancing.record.is_suspended)
        await self.oracle.start()
        await self.keys.start()
        await self.background.leases.load()
        await self.imports.load()
        await self.dormancy.prepare()
        await self._load_idle()

    async def _load_idle(self) -> None:
        """Take from the idle collections' records what their first rounds would have found."""
        self._pointer_revisions = await self.idle.load()
        for key, revision in self._pointer_revisions.items():
            self.context.recent_heads.moved(key.removeprefix(SHARDS), revision)
        for collection_id, record in self.idle.records.items():
            self.disk_quotas.account(self.catalog.collections[collection_id].record, record.partition_bytes)

    async def start(self) -> None:
        """Assign the channels, complete open intents and start all loops."""
        self.node_groups.start()
        await self.pins.start()
        if self._limits.runs_jobs:
            await self.prepare_history(
                *(one.record.properties for one in self.catalog.databases.values()),
                *(one.record.properties for one in self.catalog.collections.values()),
            )
        self._scans_shards |= len(self.catalog.collections) > LISTED_COLLECTIONS_MAX
        if self._adopts:
            await self.placement.start()
        if not self._scans_shards:
            await self.collector.start(self.catalog)
        await self.channels.start(
            self._channel_moved, self._channel_opened, self._shard_channels, self.placement.lacks_views
        )
        if self._adopts:
            await self.dormancy.adopt()
        self.snapshots.start()
        if not self._adopts:
            await self._finish_intents()
        if self._limits.runs_jobs:
            self.background.start(self.quarantine)
        Scrubber(self.context, self.catalog, self.placement, self.peers, self.quarantine, self.mark).start(
            self._limits.scrub
        )
        self.jobs.start()
        self.disk_quotas.start()
        self.context.runtime.tasks.spawn(self._follow_pointers(), name="follow shard pointers")
        self.tasks.spawn(
            self._queue.run(self.tasks, "placement turn", self._take_turn, PLACEMENTS_MAX), name="placement"
        )
        Loop(
            self.context.runtime, "clock", self.oracle.check_clock, LoopSchedule(CLOCK_CHECK_S), self.context.events
        ).start()
        for name, step, is_needed in (
            ("tidying", self._clean_up, self._scans_shards),
            ("orphaned segments", self._release_orphans, self._adopts),
        ):
            if is_needed:
                Loop(self.context.runtime, name, step, LoopSchedule(CLEANUP_S), self.context.events).start(at_once=True)
        for collection_id in self.catalog.collections:
            self._mark_unless_idle(collection_id)
        if self.placement.dormant:
            for collection_id in sorted(self.catalog.loads.keys() - self.placement.dormant):
                self._mark_first(collection_id)
        self._leave = self.peers.changes.subscribe(self._mark_open)
        if self._adopts and await self._finish_intents():
            for collection_id in self.catalog.collections:
                self.mark(collection_id)

    async def _finish_intents(self) -> bool:
        """Complete the intents of earlier leaders. Return whether there were any."""
        had_intents = await self.ddl.finish_all()
        if had_intents:
            await self.catalog.refresh()
        return had_intents

    def stop(self) -> None:
        """Stop watching membership changes. The tasks end with the leadership."""
        self.channels.stop()
        self.node_groups.stop()
        if self._leave is not None:
            self._leave()

    async def _announce_key_floor(self, collection_id: int) -> None:
        self.snapshots.mark()  # A rebuild takes the counter from the newest checkpoint.
        await self.caches.announce(collection_id)

    async def prepare_history(self, *properties: Mapping[str, str]) -> None:
        """If any of these properties ask for a history, make sure that later writes carry the time of day."""
        if any(history_ms(one, {}) for one in properties):
            await self.oracle.wait_for_clock()

    async def confirm(self) -> None:
        """Verify leadership with the meta store, proving that the cached catalog is current.

        For replies that commit nothing: a former leader that missed the failover could otherwise report as absent a
        partition that its successor created. Raises NotLeadingError.
        """
        try:
            await check_guards(self.context.meta, (self.guard,))
        except FencedError as error:
            raise NotLeadingError("another coordinator is the leader") from error

    async def _ensure_default_database(self) -> None:
        if DEFAULT_DATABASE not in self.catalog.databases:
            default = Database(database_id=DEFAULT_DATABASE_ID, name=DEFAULT_DATABASE, created_timestamp=0)
            await run(self.context.meta, create(default), (self.guard,))
            await self.catalog.refresh()

    # --- reconciliation ---------------------------------------------------------------------------------------------
    def mark(self, collection_id: int) -> None:
        """Schedule placement and background work for a changed collection."""
        self._queue.add(collection_id)
        self.background.mark(collection_id)
        self.idle.note_change(collection_id)

    def _abandon_files(self, vchannel: str, token: str) -> None:
        """Have a task's files deleted now. They may be large, and no commit may follow."""
        self.collector.abandon(vchannel, token)
        self._queue.add(collection_id_of(vchannel))

    def _note_catalog_change(self, collection_id: int) -> None:
        self.idle.note_change(collection_id)

    def _mark_unless_idle(self, collection_id: int) -> None:
        is_importing = collection_id in self.placement.committing_imports.values()
        if self._adopts or is_importing or collection_id not in self.idle.records:
            self.mark(collection_id)

    def is_scheduled(self, collection_id: int) -> bool:
        """Return whether a placement round of the collection is queued, running or to be retried."""
        state = self._queue.states.get(collection_id)
        return self._queue.is_pending(collection_id) or (state is not None and state.backoff is not None)

    @property
    def is_reconciling(self) -> bool:
        """Whether placement or garbage collection has work left, other than work that fails."""
        states = self._queue.states.values()
        return self._queue.is_busy or any(state.backoff is not None and not state.failure for state in states)

    def prioritize(self, collection_id: int) -> None:
        """Move a collection that a client asks for to the head of the queue, which holds all of them after a start."""
        is_starting = self._leave is None
        if is_starting or self._queue.is_queued(collection_id):
            self._queue.add(collection_id, is_first=True)

    def wake(self, collection_id: int) -> None:
        """Serve a collection for which a read is waiting, before all others."""
        if collection_id in self.placement.dormant:
            self.placement.wake(collection_id)
            self._mark_first(collection_id)
        else:
            self.prioritize(collection_id)

    def _mark_first(self, collection_id: int) -> None:
        self.mark(collection_id)
        self._queue.add(collection_id, is_first=True)

    def _move_ended(self, move: Move, error: ElanusError | None) -> None:
        """Schedule the round that shows a moved segment, or look for the damage behind a failure."""
        manifest = move.order.manifest
        collection_id = manifest.collection_id
        if error is not None:
            self.quarantine.suspect(collection_id, error)
        elif any(self.placement.mover.list_unfinished([manifest.vchannel])):
            self._queue.add_at(collection_id, self.context.runtime.clock.monotonic_s() + SHOW_MOVES_S)
        else:
            self._queue.state(collection_id).backoff = None  # The old node is waiting for its release.
            self._queue.add(collection_id)

    def _mark_open(self) -> None:
        """Schedule the collections that a change of the nodes can concern."""
        for collection_id in self.catalog.collections:
            if collection_id not in self.placement.dormant:
                self.mark(collection_id)

    def regroup(self) -> None:
        """Reassign nodes and replicas after the resource groups have changed."""
        self.node_groups.decide()
        self._mark_open()

    def set_rebalancing(self, is_on: bool) -> None:
        """Allow or forbid moves of channels and segments that only even out the load."""
        self.placement.set_rebalancing(is_on)
        self.channels.set_rebalancing(is_on)
        if self._leave is not None:
            self._mark_open()

    def _shard_channels(self) -> list[tuple[str, ...]]:
        return [tuple(map(pchannel_of, known.record.vchannels)) for known in self.catalog.collections.values()]

    def _channel_opened(self, pchannel: str) -> None:
        """Scan a channel's shards for orphans: it is open under the current term, so former owners are fenced."""
        if not self._scans_shards:
            return
        for collection_id, known in self.catalog.collections.items():
            vchannels = [one for one in known.record.vchannels if pchannel_of(one) == pchannel]
            if vchannels:
                self.collector.schedule_scan(vchannels)
                self._mark_unless_idle(collection_id)

    async def _channel_moved(self, pchannel: str, node_id: int) -> None:
        """Resend targets and invalidate proxy caches after a channel's delegators have changed."""
        moved = []
        for collection_id, known in self.catalog.collections.items():
            vchannels = [one for one in known.record.vchannels if pchannel_of(one) == pchannel]
            if vchannels:
                for vchannel in vchannels:
                    self.placement.forget_delegator(vchannel, node_id)
                self._mark_unless_idle(collection_id)
                moved.append(collection_id)
        await self.caches.announce(*moved)

    async def _follow_pointers(self) -> None:
        seen = self._pointer_revisions
        async for step in follow(self.context.runtime.clock, self.context.meta, SHARDS):
            if isinstance(step, Snapshot):
                there = {item.key: item for item in step.items}
                events: dict[str, Item | None] = {**dict.fromkeys(seen), **there}
            else:
                events = {one.key: one.item for one in step.events}
            for key, item in events.items():
                if item is None:
                    seen.pop(key, None)
                    self.context.recent_heads.gone(key.removeprefix(SHARDS))
                elif seen.get(key) != item.mod_revision:
                    seen[key] = item.mod_revision
                    self.context.recent_heads.moved(key.removeprefix(SHARDS), item.mod_revision)
                    self.mark(stored(ShardPointer, item).record.collection_id)

    async def _take_turn(self, collection_id: int) -> None:
        await self.reconcile(collection_id)
        self.disk_quotas.mark(collection_id)

    async def _clean_up(self) -> None:
        """Clean up after nodes and tasks that crashed, paused or were abandoned."""
        context = self.context
        if context.runtime.clock.monotonic_s() - self._listed_s >= RESCAN_S:
            self._listed_s, self._no_dropped_left = context.runtime.clock.monotonic_s(), False
            for pchannel in self.pchannels:
                self._channel_opened(pchannel)
        await collect_expired(context.runtime, context.objects)
        self._no_dropped_left = self._no_dropped_left or await self.collector.collect_dropped()

    async def _release_orphans(self) -> None:
        """Release orphaned segments promptly, since a draining query node waits until it holds none."""
        backoff = Backoff(self.context.runtime.random, ORPHAN_RETRY_S, CLEANUP_S)
        while not await self.placement.release_orphans():
            await self.context.runtime.clock.sleep(backoff.next_s())

    async def reconcile(self, collection_id: int) -> None:
        """Run one placement round for a collection, and schedule another if work remains."""
        settled, failure, pause_s = True, "", 0.0
        state = self._queue.state(collection_id)
        async with state.lock:
            stored_collection = self.catalog.collections.get(collection_id)
            if stored_collection is None:
                self._queue.forget(collection_id)
                return
            load = self.catalog.loads.get(collection_id)
            self.channels.want_copies(self.catalog.replicas_by_channel())
            try:
                with isolate_errors(self.tasks, f"placement of collection {collection_id}"):
                    settled = await self._step(stored_collection.record, None if load is None else load.record)
            except JobCrashedError as error:
                self.quarantine.fail_load(collection_id, error.message)
            except ElanusError as error:
                if error.action is Action.FENCED:
                    raise
                self.quarantine.suspect(collection_id, error)
                settled, failure, pause_s = False, error.message, 0.0 if is_transient(error) else FAULT_S
                if stored_collection.record.state is CollectionState.CREATED and self.ddl.is_dropping(collection_id):
                    failure = ""  # The shards were dropped under this round; the next one cleans up.
                pchannels = map(pchannel_of, stored_collection.record.vchannels)
                if is_transient(error) and any(map(self.channels.is_changing_owner, pchannels)):
                    failure = state.failure  # A planned move is no failure; the next round finds the new owner.
        self._record_outcome(collection_id, state, failure)
        if collection_id not in self.catalog.collections:
            self._queue.forget(collection_id)
            self.disk_quotas.mark(collection_id)
        elif settled:
            state.backoff = None
        else:
            runtime = self.context.runtime
            state.backoff = state.backoff or Backoff(runtime.random, SETTLE_S, SETTLE_S_MAX)
            self._queue.add_at(collection_id, runtime.clock.monotonic_s() + max(pause_s, state.backoff.next_s()))
        self.dormancy.enforce_limit()

    async def _step(self, collection: Collection, load: LoadRecord | None) -> bool:
        """Reconcile placement and collect garbage. Return whether no work remains."""
        if reason := self.quarantine.reason(collection.collection_id):
            await self.placement.quarantine(collection, reason)
            await self._publish_followers(collection)
            return True
        settled = await self.placement.reconcile(collection, load)
        await self._publish_followers(collection)
        settled &= await self._collect(collection)
        if collection.state is CollectionState.DROPPING:
            await self.catalog.refresh_collection(collection.collection_id)
        return settled

    def load_failure(self, collection_id: int) -> str:
        """Return the error of the collection's last placement step; empty if it succeeded."""
        state = self._queue.states.get(collection_id)
        return "" if state is None else state.failure

    def _record_outcome(self, collection_id: int, state: _PlacementState, failure: str) -> None:
        """Log a change of the collection's error."""
        if failure and failure != state.failure:
            self.context.events.warning("placement.failed", collection=collection_id, error=failure)
        elif state.failure and not failure:
            self.context.events.info("placement.mended", collection=collection_id)
        state.failure = failure

    async def _collect(self, collection: Collection) -> bool:
        number = collection.collection_id
        is_worked_on = self.background.works_on(number) or self.imports.works_on(number)
        if collection.state is CollectionState.DROPPING and is_worked_on:
            return False  # Wait, so that the tasks' output is deleted with the rest.
        return await self.collector.collect(collection, self.shards)

    async def _publish_followers(self, collection: Collection) -> None:
        """Invalidate the proxies' caches when the followers serving the collection's shards change."""
        serving = tuple(
            self.placement.serving_followers(vchannel, self.channels.delegators(pchannel_of(vchannel))[1:])
            for vchannel in collection.vchannels
        )
        state = self._queue.state(collection.collection_id)
        if (state.serving_followers or ((),) * len(serving)) != serving:
            state.serving_followers = serving
            await self.caches.announce(collection.collection_id)
