"""The primary process's side of read workers (see `protocol`).

The coordinator knows only the workers' proxies. Its commands to the primary's streaming node and query node are
recorded in passing (`border`), and one task per worker replicates that state shard by shard: load the segments, serve
the shard from them, then release what is no longer needed.

Workers may lag, because what they serve is always complete (a manifest and all rows after it), and they forward reads
of shards that they do not serve yet to the primary. Only a change in the loaded partitions waits for them. A worker
that is unresponsive or too slow is evicted: it learns this from its next call, exits, and rejoins as a new worker.

A worker gets a shard once it reports a forwarded read of it, and keeps it for as long as the primary serves it. So a
worker without readers follows no WAL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

import msgspec
import numpy as np

from elanus.base.errors import (
    ElanusError,
    FencedError,
    ReplyLostError,
    UnavailableError,
)
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.offload import LoopBudget
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.telemetry.events import Events
from elanus.expr import Filter
from elanus.meta.follow import follow
from elanus.meta.manifests import Manifests
from elanus.meta.records import SHARDS, NodeRecord, ShardPointer, decode
from elanus.meta.store import Item, MetaStore, Snapshot
from elanus.model.channel import Position
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.protocols.codec import methods
from elanus.nodes.protocols.contracts import DeleteRange, ProxyCache, Query, SegmentLoad, ShardTarget, Streaming
from elanus.nodes.protocols.local_segments import LocalSegments
from elanus.nodes.protocols.monitoring import ProcessMonitoring
from elanus.nodes.protocols.reads import SegmentRead
from elanus.nodes.protocols.transport import Transport
from elanus.nodes.read_workers.protocol import Records, WorkerMetrics
from elanus.quotas.errors import RateLimitError
from elanus.quotas.limiter import Limiter, RateLimit
from elanus.search.pending import StartedRead
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import Visibility
from elanus.wal.worker_feed import FeedingLog, StoredRecord

if TYPE_CHECKING:
    from elanus.wal.log import Payload


WORKER_CALL_S: Final = 2.0
AGAIN_S: Final = 0.2
WAIT_S_MAX: Final = 30.0
"""How long a load or release waits for a worker."""


class _PrimaryStreaming(Streaming, Protocol):
    def note_reads(self, vchannels: Iterable[str]) -> None: ...


@dataclass(slots=True)
class _Shard:
    """A shard's target and the load command for each of its segments."""

    target: ShardTarget | None = None
    loads: dict[int, SegmentLoad] = field(default_factory=dict)

    @property
    def is_served(self) -> bool:
        return self.target is not None and self.target.loaded


@dataclass(slots=True)
class _ReadWorker:
    """A worker and its replicated state. `due`: shards to synchronize. `current`: the one being synchronized."""

    number: int
    streaming: Streaming
    query: Query
    proxy: ProxyCache
    metrics_source: WorkerMetrics
    due: dict[str, None]
    current: str = ""
    shards: dict[str, _Shard] = field(default_factory=dict)
    """What the worker was sent of each shard that it has asked for."""
    job: Job | None = None
    metrics: bytes = b""
    turned: asyncio.Event = field(default_factory=asyncio.Event)
    """Set and replaced on every change to this state."""

    def turn(self) -> None:
        turned, self.turned = self.turned, asyncio.Event()
        turned.set()

    def mark(self, vchannel: str) -> None:
        if vchannel in self.shards:
            self.due[vchannel] = None
            self.turn()

    def serves_otherwise(self, target: ShardTarget) -> bool:
        """Return whether the worker serves different partitions of the shard than `target` specifies."""
        shard = self.shards.get(target.manifest.vchannel)
        sent_target = None if shard is None else shard.target
        return sent_target is not None and sent_target.loaded and sent_target.partition_ids != target.partition_ids


class ReadWorkers:
    """Replicates the primary's serving state, from its single query node, to workers. Implements `protocol.Primary`."""

    def __init__(
        self, runtime: Runtime, events: Events, manifests: Manifests, log: FeedingLog, transport: Transport
    ) -> None:
        self._runtime = runtime
        self._events = events
        self._meta: MetaStore = manifests.meta
        self._log = log
        self._transport = transport
        self._shards: dict[str, _Shard] = {}
        self._vchannels: dict[int, str] = {}
        """Each segment's vchannel."""
        self._read_workers: dict[str, _ReadWorker] = {}
        self._count = 0
        self._peers = Peers()
        self._controls_access = False
        self._limiter = Limiter()

    def start(self, peers: Peers, *, controls_access: bool) -> None:
        """Start accepting workers, whose proxies are added to the coordinator's peers."""
        self._peers = peers
        self._controls_access = controls_access
        self._runtime.tasks.spawn(self._follow_pointers(), name="dropped shards of mirrors")
        Loop(
            self._runtime, "metrics of mirrors", self._collect_metrics, LoopSchedule(WORKER_CALL_S), self._events
        ).start()

    def count_workers(self) -> int:
        """Return the number of workers that have joined and still run."""
        return len(self._read_workers)

    # --- intercepted coordinator commands ---------------------------------------------------------------------------
    def boundary[T](self, role: object, protocol: type[T]) -> T:
        """Wrap one of the primary's roles so that the coordinator's commands are recorded. See `roles.RoleBoundary`."""
        instead: dict[str, Callable[..., Any]] = {}
        if protocol is Streaming:
            self._streaming = cast("_PrimaryStreaming", role)
            instead = {"set_target": self._set_target}
        elif protocol is Query:
            self._query = cast("Query", role)
            instead = {"load": self._load, "release": self._release}
            if isinstance(role, LocalSegments):
                return cast("T", _InterceptedQueryNode(role, instead))
        return cast("T", _InterceptedRole(role, protocol, instead)) if instead else cast("T", role)

    async def _load(self, load: SegmentLoad) -> None:
        if load.coordinator_term:  # A load from a delegator only repairs its own view.
            vchannel = load.manifest.vchannel
            shard = self._shards.setdefault(vchannel, _Shard())
            for entry in load.manifest.segments:
                shard.loads[entry.segment_id] = load
                self._vchannels[entry.segment_id] = vchannel
            self._mark(vchannel)
        await self._query.load(load)

    async def _release(self, segment_ids: tuple[int, ...], coordinator_term: int) -> None:
        for vchannel in {self._vchannels.pop(one) for one in segment_ids if one in self._vchannels}:
            shard = self._shards[vchannel]
            shard.loads = {one: load for one, load in shard.loads.items() if one not in segment_ids}
            self._mark(vchannel)
        await self._query.release(segment_ids, coordinator_term)

    async def _set_target(self, target: ShardTarget) -> None:
        await self._streaming.set_target(target)
        if not target.ready:
            return  # Reads wait at the primary, to which workers forward shards that they do not serve.
        vchannel = target.manifest.vchannel
        self._shards.setdefault(vchannel, _Shard()).target = target
        outdated = [name for name, worker in self._read_workers.items() if worker.serves_otherwise(target)]
        self._mark(vchannel)
        for name in outdated:
            try:
                await self._runtime.tasks.timeout(WAIT_S_MAX, self._until_served(name, vchannel))
            except TimeoutError:
                self._drop_worker(name, f"it took too long to load the new view of {vchannel}")

    def _mark(self, vchannel: str) -> None:
        for worker in self._read_workers.values():
            worker.mark(vchannel)
        self._forget(vchannel)

    async def _until_served(self, name: str, vchannel: str) -> None:
        """Wait until the worker serves the shard as the primary does, or is evicted."""
        while (worker := self._read_workers.get(name)) and (vchannel in worker.due or vchannel == worker.current):
            await worker.turned.wait()

    # --- synchronizing workers --------------------------------------------------------------------------------------
    async def _keep(self, name: str, worker: _ReadWorker) -> None:
        while True:
            if not worker.due:
                await worker.turned.wait()
                continue
            vchannel = worker.current = next(iter(worker.due))
            del worker.due[vchannel]
            try:
                await self._synchronize(worker, vchannel, self._shards.get(vchannel, _Shard()))
            except ElanusError as error:
                self._events.info("mirror.behind", mirror=worker.number, shard=vchannel, error=error.message)
                if name not in self._read_workers:
                    return
                await self._runtime.clock.sleep(AGAIN_S)
                worker.due[vchannel] = None
            worker.current = ""
            worker.turn()
            self._forget(vchannel)

    async def _synchronize(self, worker: _ReadWorker, vchannel: str, requested: _Shard) -> None:
        """Bring a worker's shard to the wanted state. Concurrent changes mark the shard as due again."""
        has = worker.shards.setdefault(vchannel, _Shard())
        target, loads = requested.target, requested.loads
        missing = {id(load): load for one, load in loads.items() if has.loads.get(one) is not load}
        for load in missing.values():
            entries = tuple(one for one in load.manifest.segments if loads.get(one.segment_id) is load)
            part = msgspec.structs.replace(load.manifest, segments=entries)
            await worker.query.load(msgspec.structs.replace(load, manifest=part))
            has.loads.update({entry.segment_id: load for entry in entries})
        # A target that was replaced during the loads is not sent: nothing has waited for this worker to replace it.
        if target is not None and target is requested.target and target is not has.target:
            has.target = target
            try:
                await worker.streaming.set_target(target)
            except ElanusError:
                has.target = None
                raise
        surplus = tuple(sorted(has.loads.keys() - loads.keys()))
        if surplus:
            await worker.query.release(surplus, 0)
            has.loads = {one: load for one, load in has.loads.items() if one in loads}
        if not loads and not requested.is_served and vchannel not in worker.due:
            worker.shards.pop(vchannel, None)

    def _forget(self, vchannel: str) -> None:
        """Drop the state of an unserved shard once every worker is up to date."""
        shard = self._shards.get(vchannel)
        busy = any(vchannel in worker.due or vchannel == worker.current for worker in self._read_workers.values())
        if shard is not None and not shard.loads and not shard.is_served and not busy:
            del self._shards[vchannel]

    # --- dropped shards ---------------------------------------------------------------------------------------------
    async def _follow_pointers(self) -> None:
        async for step in follow(self._runtime.clock, self._meta, SHARDS):
            if isinstance(step, Snapshot):
                continue  # A joining worker starts from the current manifests.
            for event in step.events:
                self._on_pointer(event.key.removeprefix(SHARDS), event.item)

    def _on_pointer(self, vchannel: str, item: Item | None) -> None:
        """Forget the target of a dropped shard, for which the coordinator sends no other."""
        shard = self._shards.get(vchannel)
        if shard is not None and (item is None or decode(ShardPointer, item.value, item.key).dropped):
            shard.target = None
            self._mark(vchannel)

    # --- membership -------------------------------------------------------------------------------------------------
    async def join(self, worker: str, address: str) -> int:
        known = self._read_workers.get(worker)
        if known is None:
            self._count += 1
            number = max(self._peers.streaming, default=0) + self._count
            connect = self._transport.connect
            roles = connect(address, Streaming), connect(address, Query), connect(address, ProxyCache)
            known = self._read_workers[worker] = _ReadWorker(number, *roles, connect(address, WorkerMetrics), {})
            known.job = self._runtime.tasks.spawn(self._keep(worker, known), name=f"mirror {number}")
        proxies, records, monitors = self._listed()
        monitors[known.number] = self._transport.connect(address, ProcessMonitoring)
        proxies[known.number] = known.proxy
        records[known.number] = NodeRecord(
            role="proxy", node_id=known.number, address=address, controls_access=self._controls_access
        )
        self._peers.changes.notify()
        return known.number

    async def leave(self, worker: str) -> None:
        if worker in self._read_workers:
            self._remove(worker)

    async def until_left(self, retry_timeout_s: float) -> None:
        """Wait until all workers have left, for at most `retry_timeout_s`."""

        async def left() -> None:
            while self._read_workers:
                await next(iter(self._read_workers.values())).turned.wait()

        with suppress(TimeoutError):
            await self._runtime.tasks.timeout(retry_timeout_s, left())

    async def _collect_metrics(self) -> None:
        for name, worker in list(self._read_workers.items()):
            try:
                worker.metrics = await worker.metrics_source.metrics()
            except (UnavailableError, ReplyLostError) as error:
                self._drop_worker(name, error.message)

    def metrics(self) -> dict[str, bytes]:
        """Return each worker's latest metrics, by worker number."""
        return {str(worker.number): worker.metrics for worker in self._read_workers.values()}

    def _drop_worker(self, name: str, reason: str) -> None:
        if name in self._read_workers:
            self._events.warning("mirror.given_up", mirror=self._read_workers[name].number, reason=reason)
            self._remove(name)

    def _remove(self, name: str) -> None:
        worker = self._read_workers.pop(name)
        self._log.leave(name)
        if worker.job is not None:
            worker.job.cancel()
        worker.turn()
        for listed in self._listed():
            listed.pop(worker.number, None)
        self._peers.changes.notify()

    def _listed(self) -> tuple[dict[int, ProxyCache], dict[int, NodeRecord], dict[int, ProcessMonitoring]]:
        """Return the coordinator's mutable peer maps, of which others hold live views."""
        peers = self._peers
        return cast("Any", peers.proxies), cast("Any", peers.records), cast("Any", peers.monitors)

    def _check(self, name: str) -> None:
        if name not in self._read_workers:
            raise FencedError("this read worker was given up because it did not respond; restart it")

    # --- calls from workers -----------------------------------------------------------------------------------------
    async def report_reads(self, worker: str, served: tuple[str, ...], forwarded: tuple[str, ...]) -> None:
        self._check(worker)
        self._streaming.note_reads(served)
        known = self._read_workers[worker]
        for vchannel in forwarded:
            shard = self._shards.get(vchannel)
            if shard is not None and shard.is_served and vchannel != known.current:
                sent = known.shards.setdefault(vchannel, _Shard())
                sent.target = sent.target and msgspec.structs.replace(sent.target)  # A copy makes it be sent again.
                known.mark(vchannel)

    async def records(self, worker: str, pchannel: str, after: Position) -> Records:
        self._check(worker)
        found = await self._log.next(worker, pchannel, after)
        return Records(tuple(at for at, _ in found), tuple(map(_sent, (data for _, data in found))))

    async def log_end(self, worker: str, pchannel: str) -> Position:
        self._check(worker)
        return self._log.last(pchannel)

    async def take_tokens(self, limits: tuple[RateLimit, ...], amount: float) -> None:
        if exhausted := self._limiter.take(limits, amount, self._runtime.clock.monotonic_s()):
            raise RateLimitError(exhausted.rate)

    async def item(self, key: str) -> Item | None:
        return await self._meta.get(key)

    async def items(self, prefix: str) -> tuple[Item, ...]:
        return tuple(await self._meta.range(prefix))


class _InterceptedRole:
    """Wraps a role, overriding some of its methods."""

    def __init__(self, role: object, protocol: type, instead: dict[str, Callable[..., Any]]) -> None:
        for name in methods(protocol):
            setattr(self, name, instead.get(name) or getattr(role, name))


class _InterceptedQueryNode(_InterceptedRole, LocalSegments):
    """Wraps a query node of this process, which stays local to its delegators."""

    def __init__(self, role: LocalSegments, instead: dict[str, Callable[..., Any]]) -> None:
        super().__init__(role, Query, instead)
        self._role = role

    def start_read(
        self,
        read: SegmentRead,
        filter_: Filter,
        visibility: Visibility,
        budget: LoopBudget,
        growing: Sequence[GrowingReader] = (),
    ) -> StartedRead:
        return self._role.start_read(read, filter_, visibility, budget, growing)

    def apply_deletes_now(self, deletes: DeleteRange, segment_ids: Iterable[int], budget: LoopBudget) -> bool:
        return self._role.apply_deletes_now(deletes, segment_ids, budget)


def _sent(data: Payload | StoredRecord) -> np.ndarray | StoredRecord:
    return data if isinstance(data, StoredRecord) else np.frombuffer(memoryview(data), np.uint8)
