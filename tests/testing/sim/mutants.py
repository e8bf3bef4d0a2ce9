"""Mutants for the simulator: each disables one durability rule by breaking one component."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from elanus.app.server.roles import MakeRoles, ProcessContext, Roles
from elanus.base.errors import ElanusError, OutcomeUnknownError, ReplyLostError, UnavailableError
from elanus.meta.etcd import EtcdMetaStore
from elanus.meta.etcd_client import CallRoute, Client
from elanus.meta.etcd_wire import TXN, decode_transaction, transaction
from elanus.meta.store import TransactionResult, absent
from elanus.model.channel import ORIGIN
from elanus.model.errors import ChannelNotAvailableError
from elanus.nodes.coordinator.api.snapshots import Snapshots
from elanus.nodes.coordinator.jobs.background_tasks import BackgroundTasks
from elanus.nodes.coordinator.jobs.compaction.merges import Merges
from elanus.nodes.coordinator.jobs.garbage_collector import Collector, files_of
from elanus.nodes.coordinator.jobs.imports.manager import ImportManager
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import WriteReply
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.proxy.reads.pinned import PinnedReader
from elanus.nodes.proxy.shard_router import ShardRouter
from elanus.nodes.query.node import QueryNode
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.flush import Flusher
from elanus.nodes.streaming.node import StreamingNode
from elanus.nodes.streaming.recovery import ChannelRecovery
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.term_check import TermCheck
from elanus.nodes.streaming.timestamp_allocator import TimestampAllocator
from elanus.objects import paths
from elanus.objects.store import ObjectExistsError
from elanus.testing.sim.faults import Fault
from elanus.testing.sim.plan import CLUSTER_MACHINES, LASTS_S, Plan, indexed, plan_of
from elanus.testing.sim.run import MakeShape, make_cluster, make_standalone
from elanus.wal.object_store.log import ObjectLog
from tests.nodes import test_mutants as broken


@dataclass(frozen=True)
class Mutant:
    """A deployment with one rule disabled. `harder` adjusts each plan to exercise the rule often."""

    shape: str
    make: MakeShape
    harder: Callable[[Plan], Plan] = lambda plan: plan

    def plan(self, seed: int) -> Plan:
        """Return the plan for a seed."""
        return self.harder(plan_of(seed, self.shape))


def alone(kind: MakeRoles, harder: Callable[[Plan], Plan] = lambda plan: plan) -> Mutant:
    """Return a mutant of the standalone server."""
    return Mutant("standalone", make_standalone(kind), harder)


def many(kind: MakeRoles, harder: Callable[[Plan], Plan] = lambda plan: plan) -> Mutant:
    """Return a mutant of a cluster."""
    return Mutant("cluster", make_cluster(kind), harder)


def with_more(emphasis: str, *kinds: str, roles: Sequence[str]) -> Callable[[Plan], Plan]:
    """Bias plans towards an operation, with these faults active most of the time on all machines of some roles."""

    def harder(plan: Plan) -> Plan:
        more = _everywhere(kinds, roles, [(at_s, 0.7, 0.6) for at_s in (0.3, 1.3, 2.3, 3.3)])
        return _with(plan, emphasis, (*plan.faults, *more))

    return harder


def with_little(emphasis: str, kind: str, role: str, *others: str) -> Callable[[Plan], Plan]:
    """Bias plans towards an operation, with one mild, lasting fault under which work continues.

    The plan's own faults are kept only if their kind is in `others`.
    """
    faults = _everywhere([kind], [role], [(0.0, LASTS_S, 0.2)])
    return lambda plan: _with(plan, emphasis, (*faults, *(fault for fault in plan.faults if fault.kind in others)))


def with_lagging_followers(plan: Plan) -> Plan:
    """Give the plan two replicas, and no fault but slow messages between the streaming nodes and the others."""
    slow = with_little("upsert", "delay", "streaming")(plan)
    return msgspec.structs.replace(slow, load=msgspec.structs.replace(slow.load, replicas=2))


def _everywhere(
    kinds: Sequence[str], roles: Sequence[str], spans: Sequence[tuple[float, float, float]]
) -> Sequence[Fault]:
    hosts = [name for name, role in CLUSTER_MACHINES.items() if role in roles]
    return [Fault(kind, host, *span) for kind in kinds for host in hosts for span in spans]


def _with(plan: Plan, emphasis: str, faults: Sequence[Fault]) -> Plan:
    load = msgspec.structs.replace(plan.load, emphasis=emphasis)
    return msgspec.structs.replace(plan, load=load, faults=tuple(sorted(faults, key=_start_s)))


def _start_s(fault: Fault) -> float:
    return fault.at_s


# --- broken components of a cluster ---------------------------------------------------------------------------------
class Aging(Collector):
    """Deletes files missing from the newest manifest, even if a writer may still commit them."""

    async def _collect_shard(self, vchannel: str, placement: Any) -> bool:
        head = await self._manifests.read(vchannel)
        if head is None:
            return True
        live = files_of(head.manifest) | {head.pointer.record.file.key}
        collection_id = head.manifest.collection_id
        for key in await self._objects.list(paths.collection_prefix(collection_id)):
            if f"/{vchannel}/" in key and key not in live:
                await self._objects.delete(key)
        return True


class Hasty(Collector):
    """Keeps the files of the newest manifest but not those of the previous one."""

    async def _named_before(self, pointer: Any) -> set[str]:
        return set()


def collectors(kind: type[Collector]) -> type[Roles]:
    """Return roles that use this collector."""
    return leaders(lambda leader: leader.collector, kind)


class Inheriting(Merges):
    """Lets a merged segment inherit the index of a source segment."""

    async def _index_outputs(self, collection_id: int, vchannel: str, merged: Any) -> Any:
        old = tuple(index for entry in merged.inputs for index in entry.indexes)
        outputs = tuple(msgspec.structs.replace(made, indexes=old[:1]) for made in merged.outputs)
        return merged._replace(outputs=outputs)


class Claiming(Merges):
    """Claims that a merged segment reflects deletes up to its commit, including those during its index build."""

    async def _replace(self, merge: Any, merged: Any) -> Any:
        state = await self._tasks.shards.read(merge.vchannel)
        if state is not None:
            through = state.manifest.flushed_through
            outputs = tuple(msgspec.structs.replace(made, deletes_through=through) for made in merged.outputs)
            merged = merged._replace(outputs=outputs)
        return await super()._replace(merge, merged)


def backgrounds(kind: type[Merges]) -> type[Roles]:
    """Return roles that run merges with this class."""
    return leaders(lambda leader: leader.background.merges, kind)


class Overlooking(DataNode):
    """Overlooks the deletes that name a partition when it resolves them."""

    async def resolve_deletes(self, task: Any) -> Any:
        segments = tuple(msgspec.structs.replace(one, partition_id=0) for one in task.segments)
        return await super().resolve_deletes(msgspec.structs.replace(task, segments=segments))


class Replacing(DataNode):
    """Keeps only a segment's newest deletion vector."""

    async def resolve_deletes(self, task: Any) -> Any:
        segments = tuple(msgspec.structs.replace(one, deletion_vectors=()) for one in task.segments)
        return await super().resolve_deletes(msgspec.structs.replace(task, segments=segments))


class Skipping(QueryNode):
    """Loads a segment without its deletion vectors."""

    async def _fold_deletes(self, segment: Any, manifest: Any) -> None:
        segments = tuple(msgspec.structs.replace(one, deletion_vectors=()) for one in manifest.segments)
        await super()._fold_deletes(segment, msgspec.structs.replace(manifest, segments=segments))


def with_indexes(emphasis: str) -> Callable[[Plan], Plan]:
    """Bias plans towards an operation and enable indexes."""
    return lambda plan: indexed(_with(plan, emphasis, plan.faults))


class Sinking(TimestampAllocator):
    """Does not allocate timestamps above those it has seen."""

    def raise_floor(self, timestamp: int) -> None:
        return

    async def reserve(self, count: int) -> None:
        await super().reserve(count)
        self._clock_limit = 0

    def _soonest(self, at_least: int) -> int:
        return max(self._last + 1, at_least, self._window.first - (5000 << 18))


class SinkingNode(StreamingNode):
    def _new_channel(self, pchannel: str) -> Any:
        owned = super()._new_channel(pchannel)
        owned.channel.stamps = Sinking(self._storage.runtime.clock, self._coordinator)
        return owned


class Heedless:
    """A store that reports success when a WAL slot already exists, so fencing never stops a writer."""

    def __init__(self, store: Any) -> None:
        self._store = store

    async def put(self, key: str, data: Any) -> None:
        try:
            await self._store.put(key, data)
        except ObjectExistsError:
            if isinstance(data, bytes):  # a fence
                raise

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)


class UnfencedRoles(Roles):
    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        log: Any = context.log
        log._log._store = Heedless(log._log._store)


class Unmerged:
    """A store in which a merged WAL object appears only after a while, so that its slots are deleted first."""

    def __init__(self, store: Any, runtime: Any) -> None:
        self._store = store
        self._runtime = runtime

    async def put(self, key: str, data: Any) -> None:
        if paths.parse_log_merged(key) is None:
            await self._store.put(key, data)
        else:
            self._runtime.tasks.spawn(self._put_later(key, data), name="late merge")

    async def _put_later(self, key: str, data: Any) -> None:
        await self._runtime.clock.sleep(1.0)
        with suppress(ElanusError):
            await self._store.put(key, data)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)


class HastilyMergingRoles(Roles):
    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        log: Any = context.log
        if isinstance(log._log, ObjectLog):
            log._log._store = Unmerged(log._log._store, context.runtime)


def with_short_runs(plan: Plan) -> Plan:
    """Have the plan's owners merge their WAL objects often."""
    return msgspec.structs.replace(plan, thresholds=msgspec.structs.replace(plan.thresholds, merged_batches=5))


class OwnWord(TermCheck):
    """Skips the term check."""

    async def verify_afresh(self, term: int) -> None:
        return


class Trusting(StreamingNode):
    """Assumes, without checking, that it is the owner or has read to the end of the WAL."""

    def _new_channel(self, pchannel: str) -> Any:
        owned = super()._new_channel(pchannel)
        owned.delegator._term_check.__class__ = OwnWord
        return owned


class CarelessRecovery(ChannelRecovery):
    async def load_shards(self, channel: Any) -> None:
        await super().load_shards(channel)
        for shard in channel.shards.values():
            shard.__class__ = broken.CarelessShard


class Careless(StreamingNode):
    """Its shards never detect a write conflict."""

    recovery_kind = CarelessRecovery

    def new_shard(self, change: Any, before: Any) -> Any:
        shard = super().new_shard(change, before)
        shard.__class__ = broken.CarelessShard
        return shard


class Parochial(StreamingNode):
    """Replaces rows only in the partition that a record writes to."""

    async def write(self, write: Any) -> WriteReply:
        if write.delete_keys is not None and write.partition_ids is not None:
            write = msgspec.structs.replace(write, delete_partition_id=int(write.partition_ids[0]))
        return await super().write(write)


class Uncutting(Channel):
    """Batches all waiting writes, even conflicting conditional ones."""

    def _take_batch(self) -> list[Any]:
        batch = list(self._queue)
        self._queue.clear()
        self._queued_bytes = 0
        return batch


class Joining(StreamingNode):
    """Uses `Uncutting` channels."""

    def _new_channel(self, pchannel: str) -> Any:
        owned = super()._new_channel(pchannel)
        owned.channel.__class__ = Uncutting
        return owned


class Confident:
    """A meta store that treats an unknown outcome as a failure."""

    def __init__(self, meta: Any) -> None:
        self._meta = meta

    async def transact(self, compares: Any, operations: Any) -> Any:
        try:
            return await self._meta.transact(compares, operations)
        except OutcomeUnknownError as error:
            raise UnavailableError(error.message) from None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._meta, name)


class Unconditional(Flusher):
    """Commits without its precondition, ignoring flushes since it began, and commits again after an unknown outcome."""

    async def _commit(self, shard: Any, guard: Any, edit: Any, right: Any, after: Any) -> Any:
        began = shard.manifest.flushed_through

        def careless(manifest: Any) -> Any:
            new = edit(msgspec.structs.replace(manifest, flushed_through=began))
            return msgspec.structs.replace(new, flushed_through=max(new.flushed_through, manifest.flushed_through))

        while True:
            try:
                return await super()._commit(shard, guard, careless, right, after)
            except UnavailableError:
                continue


class Unconditioned(StreamingNode):
    """Flushes with `Unconditional`."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._flusher.__class__ = Unconditional
        storage = self._flusher._storage
        self._flusher._storage = replace(storage, meta=Confident(storage.meta))


class Disowned(Flusher):
    """Commits without checking that it still owns the channel."""

    async def _commit(self, shard: Any, guard: Any, edit: Any, right: Any, after: Any) -> Any:
        return await super()._commit(shard, ALWAYS, edit, right, after)


class Unowned(StreamingNode):
    """Flushes with `Disowned`."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._flusher.__class__ = Disowned


class Uncut(Shard):
    """Keeps growing rows that a manifest already holds."""

    def _cut(self, manifest: Any) -> None:
        return


class ReplayingRecovery(ChannelRecovery):
    """Replays records that its shards' manifests already hold."""

    async def load_shards(self, channel: Any) -> None:
        await super().load_shards(channel)
        for shard in channel.shards.values():
            shard.__class__ = Uncut
            shard.manifest = msgspec.structs.replace(shard.manifest, flushed_through=ORIGIN, timestamp_max=0)
            shard.last_timestamp, shard.last_position = 0, ORIGIN


class Replaying(StreamingNode):
    recovery_kind = ReplayingRecovery


ALWAYS = absent("no such key")
"""A guard that always holds."""


class UnguardedRoles(Roles):
    """Roles whose coordinator keeps working after another is elected."""

    def leader(self, *arguments: Any) -> Leader:
        leader: Any = super().leader(*arguments)
        leader.guard = leader.background._tasks.guard = ALWAYS
        for part in (leader.channels, leader.oracle, leader.ids, leader.ddl, leader.collector):
            part._guard = ALWAYS
        return leader  # type: ignore[no-any-return]


class Timeless(Snapshots):
    """Restores everything that the backup point's files hold, whatever time was requested."""

    async def _source(self, job: Any) -> Any:
        return await super()._source(msgspec.structs.replace(job, timestamp=0))


class TimelessRoles(Roles):
    def coordinator(self, *arguments: Any, **named: Any) -> Any:
        coordinator = super().coordinator(*arguments, **named)
        coordinator.restore_snapshot.__self__.__class__ = Timeless
        return coordinator


class Unleased(BackgroundTasks):
    """Purges dead rows after the retention period, whatever the leases."""

    def purge_before(self, collection: Any) -> int:
        return self.retained_from(collection)


class Backdating(ImportManager):
    """Leaves imported rows with the timestamp of their job's start."""

    async def _take_commit_timestamp(self, job: Any) -> int:
        return 0


def leaders(part_of: Callable[[Any], object], kind: type) -> type[Roles]:
    """Return roles in which one part of the leader has this class."""

    class Leading(Roles):
        def leader(self, *arguments: Any) -> Leader:
            leader = super().leader(*arguments)
            part_of(leader).__class__ = kind
            return leader

    return Leading


class Forgetting(PinnedReader):
    """Reads the past with today's definition."""

    async def _rewind(self, entry: Any, timestamp: int, *, is_leased: bool) -> Any:
        return entry


class ForgettingRoles(Roles):
    def proxy(self, *arguments: Any, **named: Any) -> Any:
        proxy = super().proxy(*arguments, **named)
        proxy._reads._pinned.__class__ = Forgetting
        return proxy


class Resending(ShardRouter):
    """Treats a lost reply as a failed write, and sends it afresh under a new write id."""

    async def _send_with_id(self, request: Any, entry: Any, write: Any) -> WriteReply:
        try:
            return await self._call_owner(request, entry, write)
        except ReplyLostError:
            raise ChannelNotAvailableError(write.vchannel) from None


class ResendingRoles(Roles):
    def proxy(self, *arguments: Any, **named: Any) -> Proxy:
        proxy: Any = super().proxy(*arguments, **named)
        proxy._writer._routes.__class__ = Resending
        return proxy  # type: ignore[no-any-return]


# --- broken clients of etcd -----------------------------------------------------------------------------------------
class Believing(EtcdMetaStore):
    """Treats "no space" as a definite failure."""

    async def _read_back(self, receipt: Any, name: bytes, refusal: Any, *, silent: bool) -> Any:
        raise refusal


class Signed(EtcdMetaStore):
    """Resends a transaction without checking its receipt."""

    def _outcome_of(self, receipt: Any, name: bytes, answer: Any, *, silent: bool) -> Any:
        receipt.revision = answer.revision if answer.succeeded or not answer.read else answer.read[0].mod_revision
        return TransactionResult(answer.succeeded, answer.revision)


class Local(EtcdMetaStore):
    """Confirms with a transaction that reads nothing."""

    async def _confirm(self, compares: list[bytes]) -> Any:
        reply = decode_transaction(self._space, await self._client.read(TXN, transaction(compares, ()), 5.0))
        return TransactionResult(reply.succeeded, reply.revision)


class Loyal(Client):
    """Keeps the auth token of an etcd that has restarted."""

    def invalidate_token(self, way: CallRoute) -> None:
        return


class LoyalStore(EtcdMetaStore):
    """Uses the `Loyal` client."""

    async def grant(self, ttl_s: float) -> int:
        self._client.__class__ = Loyal
        return await super().grant(ttl_s)


def stores(kind: type[EtcdMetaStore]) -> type[Roles]:
    """Return roles that use this etcd client as their meta store."""

    class Storing(Roles):
        def __init__(self, context: ProcessContext) -> None:
            super().__init__(context)
            meta: Any = context.meta
            meta.store.__class__ = kind

    return Storing


# --- the table ------------------------------------------------------------------------------------------------------
MUTANTS: dict[str, Mutant] = {
    "acknowledged-before-the-sync": alone(broken.Unsynced),
    "growing-released-before-the-swap": alone(broken.shards(broken.HastyShard), with_more("flush", roles=())),
    "delete-lost-at-segment-load": alone(broken.nodes(query=broken.Forgetful), with_more("flush", roles=())),
    "checkpoint-ahead-of-the-data": alone(broken.nodes(broken.RunningAhead)),
    "duplicate-replay": alone(broken.nodes(Replaying)),
    "unguarded-partial-upsert": many(broken.nodes(Careless), with_more("patch", "delay", roles=("streaming",))),
    "unguarded-conditional-upsert": Mutant("rivals", make_cluster(broken.nodes(Careless))),
    "unique-within-a-partition": Mutant("unique", make_cluster(broken.nodes(Parochial))),
    "restore-without-its-time": Mutant("history", make_cluster(TimelessRoles)),
    "purge-under-a-lease": Mutant("timeline", make_cluster(leaders(lambda leader: leader.background._tasks, Unleased))),
    "import-dated-at-its-start": Mutant("timeline", make_cluster(leaders(lambda leader: leader.imports, Backdating))),
    "past-read-with-todays-definition": Mutant("timeline", make_cluster(ForgettingRoles)),
    "guarded-in-one-batch-with-its-rival": Mutant("rivals", make_cluster(broken.nodes(Joining))),
    "collected-while-still-named": alone(broken.Sweeping),
    "one-timestamp-per-batch": alone(broken.nodes(broken.Stamping)),
    "delete-without-its-scope": alone(broken.shards(broken.UnscopedShard)),
    "deletes-claimed-and-not-applied": alone(broken.nodes(query=broken.Deaf)),
    "read-before-its-deletes": alone(broken.nodes(query=broken.Blind)),
    "read-at-another-time": alone(broken.nodes(query=broken.Timeless)),
    "compaction-claims-later-deletes": alone(broken.nodes(data=broken.Boastful)),
    "purge-within-the-retention": alone(broken.nodes(data=broken.Purging)),
    "compaction-of-more-than-its-inputs": alone(broken.nodes(data=broken.Doubling)),
    "resolved-without-scoped-deletes": alone(broken.nodes(data=Overlooking), with_more("flush", roles=())),
    "resolved-without-earlier-vectors": alone(broken.nodes(data=Replacing), with_more("flush", roles=())),
    "loaded-without-deletion-vectors": alone(broken.nodes(query=Skipping), with_more("flush", roles=())),
    "merged-and-not-reindexed": alone(backgrounds(Inheriting), with_indexes("compact")),
    "merge-claims-the-deletes-of-its-commit": alone(backgrounds(Claiming), with_indexes("flush")),
    "collected-by-age-alone": many(collectors(Aging)),
    "collected-while-the-manifest-before-names-it": many(collectors(Hasty)),
    "stamps-below-the-floor": many(broken.nodes(SinkingNode)),
    "fence-that-does-not-fence": many(UnfencedRoles),
    "wal-slots-deleted-before-their-merge": many(HastilyMergingRoles, with_short_runs),
    "strong-read-without-evidence": many(broken.nodes(Trusting), with_lagging_followers),
    "flush-without-its-precondition": many(
        broken.nodes(Unconditioned), with_more("flush", "meta_lost", roles=("streaming",))
    ),
    "flush-without-its-term": many(broken.nodes(Unowned), with_more("flush", roles=())),
    "coordinator-without-its-guard": many(UnguardedRoles),
    "refused-for-want-of-space-and-not-read-back": many(
        stores(Believing), with_more("flush", "meta_full", roles=("streaming", "coordinator"))
    ),
    "transaction-sent-again-without-its-receipt": many(
        stores(Signed), with_more("flush", "meta_full", roles=("streaming", "coordinator"))
    ),
    "term-confirmed-by-a-member-alone": many(stores(Local), with_little("balance", "meta_alone", "streaming", "crash")),
    "token-kept-over-a-restart-of-etcd": many(stores(LoyalStore), with_little("", "meta_restart", "streaming")),
    "write-sent-again-after-an-unknown-outcome": many(ResendingRoles, with_little("insert", "loss", "proxy")),
}
