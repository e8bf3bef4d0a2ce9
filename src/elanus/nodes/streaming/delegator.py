"""The shard delegator: meets a read's consistency level, and then hands it to a `ShardReader`.

*Term check.* A newer owner could have acknowledged writes that this node lacks. So a Strong read first reads the
channel's record, and proceeds only if it still has this node's term (like Raft's read index). Reads that arrive during
a check share the next one. Bounded reads accept a check up to `BOUNDED_STALENESS_S` old. Session reads need one only
for a timestamp above the last applied one, and Eventually reads never do.

*Followers.* A follower instead checks that it has every acknowledged record (`follower`). One that tails the WAL can
expose a record before the owner knows that it is stored, so the owner makes Strong reads wait for in-flight appends,
unless its followers are of the kind that never does (`replication`). While an append's outcome is unknown, the owner
rejects Strong reads.

*Imports.* Committed rows appear once their segments are loaded. A repeatable read whose timestamp may have such rows
waits for that, and so does the read of a partial upsert if they replace rows. A Strong read waits only from when all
shards have loaded them until this one shows them. Any other read goes on without them (`Shard.awaits_import`).
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from elanus.base.errors import (
    CorruptedError,
    ElanusError,
    QuarantinedError,
    UnavailableError,
    suppress_transient,
)
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import LoopBudget
from elanus.base.telemetry.profile import is_recording, stage
from elanus.model.errors import (
    ChannelNotAvailableError,
    CollectionNotLoadedError,
    DeletesBehindError,
    ReadTimeoutError,
    SegmentNotFoundError,
    ShardLoadingError,
    ShardNotReadyError,
)
from elanus.model.reads import ShardRead
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.model.types import ConsistencyLevel
from elanus.nodes.cluster.replica_choice import ReplicaChooser
from elanus.nodes.protocols.contracts import Query
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.interim import InterimBuilds
from elanus.nodes.streaming.key_filters import KeyFilterLoader
from elanus.nodes.streaming.query_batching import UNBATCHED, QueryNodeCaller
from elanus.nodes.streaming.sealed_sources import SealedSources
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.shard_reader import ReadServices, ShardReader
from elanus.nodes.streaming.term_check import TermCheck
from elanus.search.execute import SegmentExecutor
from elanus.search.pending import PendingRead, StartedRead, WaitReason, defer, finish

BOUNDED_STALENESS_S: Final = 5.0
READ_ATTEMPTS_MAX: Final = 5
READ_WAIT_S: Final = 10.0
STATUS_WAIT_S: Final = 1.0
_READ_FAULTS: Final = (CorruptedError, SegmentNotFoundError, DeletesBehindError)
_POLL_S: Final = 0.02
_STRONG: Final = ConsistencyLevel.STRONG
_BOUNDED: Final = ConsistencyLevel.BOUNDED


class Delegator:
    """Serves reads of one channel's shards."""

    def __init__(
        self,
        runtime: Runtime,
        channel: Channel,
        term_check: TermCheck,
        nodes: Mapping[int, Query],
        execution: SegmentExecutor,
        interims: InterimBuilds,
        *,
        replicas: ReplicaChooser,
        segment_ratio: float,
        followers_confirm: bool,
        wait_view: Callable[[Shard], Coroutine[Any, Any, None]],
        key_filters: KeyFilterLoader,
    ) -> None:
        """The delegators of one node share `replicas`. `followers_confirm`: whether the followers obey
        `Channel.check_confirmed`. `wait_view` also wakes a dormant collection."""
        self._wait_view = wait_view
        self._clock = runtime.clock
        self._tasks = runtime.tasks
        self._channel = channel
        self._term_check = term_check
        self._nodes = nodes
        self._execution = execution
        self.replicas = replicas
        self.followers_confirm = followers_confirm
        self.services = ReadServices(
            runtime=runtime,
            channel=channel,
            execution=execution,
            sealed=SealedSources(runtime, nodes, self.replicas),
            interims=interims,
            key_filters=key_filters,
            segment_ratio=segment_ratio,
        )

    async def read(self, read: ShardRead, caller: QueryNodeCaller = UNBATCHED) -> Any:
        """Return the shard's best `Hits`, or a `QueryResult`."""
        return await finish(self.start(read, LoopBudget(self._execution.inline_us_max), caller))

    def start(self, read: ShardRead, budget: LoopBudget, caller: QueryNodeCaller, attempt: int = 1) -> StartedRead:
        """Read as far as possible without waiting, and within the budget."""
        shard = self._channel.shard(read.vchannel)
        if self.is_behind(shard, read.level, max(read.guarantee_timestamp, read.at_timestamp)):
            return defer(WaitReason.CONSISTENCY, partial(self._wait_and_start, read, caller, attempt))
        if shard.awaits_import(read, read.at_timestamp or shard.last_timestamp):
            return defer(WaitReason.CONSISTENCY, partial(self._wait_and_start, read, caller, attempt))
        if is_recording():
            with stage("wait", consistency=read.level.name.title()):
                pass  # A profile has this stage at every level.
        return self._start_reader(ShardReader(self.services, shard, read, budget, caller), attempt)

    async def _wait_and_start(self, read: ShardRead, caller: QueryNodeCaller, attempt: int) -> StartedRead:
        with stage("wait", consistency=read.level.name.title()):
            await self.wait(read)
        shard = self._channel.shard(read.vchannel)
        budget = LoopBudget(self._execution.inline_us_max)
        return self._start_reader(ShardReader(self.services, shard, read, budget, caller), attempt)

    def _start_reader(self, reader: ShardReader, attempt: int) -> StartedRead:
        try:
            started = reader.start()
        except _READ_FAULTS as error:
            return defer(WaitReason.SEGMENTS, partial(self._recover, reader, attempt, error))
        if isinstance(started, PendingRead):
            return PendingRead(started.reason, partial(self._finish_reader, reader, attempt, started), started.pin)
        return started

    async def _finish_reader(self, reader: ShardReader, attempt: int, pending: PendingRead) -> StartedRead:
        try:
            return await finish(pending)
        except _READ_FAULTS as error:
            return defer(WaitReason.SEGMENTS, partial(self._recover, reader, attempt, error))

    async def _recover(self, reader: ShardReader, attempt: int, error: ElanusError) -> StartedRead:
        """Start over on the newest view after segments have moved. Report damage, and raise its error."""
        if isinstance(error, CorruptedError):
            await self._channel.report_damage(reader.shard, error)
            raise error
        if attempt == READ_ATTEMPTS_MAX:
            await self._channel.report_damage(reader.shard, error)
            raise UnavailableError(f"{reader.read.vchannel}: its segments keep moving")
        await self._clock.sleep(_POLL_S)
        return self.start(reader.read, LoopBudget(self._execution.inline_us_max), reader.caller, attempt + 1)

    # --- consistency ------------------------------------------------------------------------------------------------
    def is_behind(self, shard: Shard, level: ConsistencyLevel, timestamp: int) -> bool:
        """Return whether a read at this level, which has to see `timestamp`, must `wait` first."""
        if shard.view is None or level is _STRONG or timestamp > shard.last_timestamp:
            return True
        return level is _BOUNDED and self._term_check.is_older(BOUNDED_STALENESS_S)

    async def wait(self, read: ShardRead) -> None:
        """Meet the read's consistency level, and return once the shard has a view to serve."""
        shard = self._channel.shard(read.vchannel)
        term = self._channel.term
        if read.level is ConsistencyLevel.STRONG:
            await self.confirm_newest()
        elif read.level is ConsistencyLevel.BOUNDED:
            await self._term_check.verify_within(term, BOUNDED_STALENESS_S)
        required = max(read.guarantee_timestamp, read.at_timestamp)
        if required > shard.last_timestamp:
            await self._term_check.verify_any(term)
            if not self._channel.follows:
                await self._reach(shard, required)
            elif read.at_timestamp > shard.last_timestamp:
                # Only the owner can guarantee that no further record gets a timestamp that low.
                raise ChannelNotAvailableError(read.vchannel)
        if shard.view is None:
            try:
                await self._tasks.timeout(READ_WAIT_S, self._wait_view(shard))
            except TimeoutError:
                kind = ShardLoadingError if await self._is_loading(shard) else ShardNotReadyError
                if shard.view is None:
                    raise kind(f"{read.vchannel} is not serviceable yet") from None
        if shard.view is None:
            shard.check_quarantine()
            if shard.unloaded_reason:
                raise QuarantinedError(f"the collection is quarantined: {shard.unloaded_reason}")
            raise CollectionNotLoadedError(shard.manifest.collection_id)
        await self._wait_import(shard, read)  # If the shard loses its view meanwhile, the read starts over.

    async def _wait_import(self, shard: Shard, read: ShardRead) -> None:
        timestamp = read.at_timestamp or TIMESTAMP_MAX
        if not shard.awaits_import(read, timestamp):
            return
        try:
            await self._tasks.timeout(READ_WAIT_S, shard.wait_import(read, timestamp))
        except TimeoutError:
            raise ShardLoadingError(f"{shard.vchannel} is still loading the rows of a bulk import") from None

    async def _is_loading(self, shard: Shard) -> bool:
        """Return whether a query node is loading segments of the shard's collection."""
        for node in list(self._nodes.values()):
            with suppress(TimeoutError), suppress_transient():
                if shard.manifest.collection_id in (await self._tasks.timeout(STATUS_WAIT_S, node.status())).loading:
                    return True
        return False

    async def confirm_newest(self) -> None:
        """Return once this node has applied every write that was acknowledged or exposed before the call."""
        channel = self._channel
        if channel.follows:
            await self._term_check.verify_any(channel.term)
            return
        await self._term_check.verify_afresh(channel.term)
        if self.followers_confirm:
            channel.check_owned()
        elif channel.log_is_shared:
            # A follower may have exposed a record whose append has not returned here yet.
            await channel.settle()

    async def _reach(self, shard: Shard, timestamp: int) -> None:
        """Wait until the shard is complete through `timestamp`: all earlier records are applied, and no more can come.

        If the oracle has not reached the timestamp, waits a limited time for it, unless it is far in the future.
        """
        deadline_s = self._clock.monotonic_s() + READ_WAIT_S
        while not self._channel.stamps.is_granted(timestamp):
            await self._channel.stamps.reserve(1)
            if self._channel.stamps.is_granted(timestamp):
                break
            if self._channel.stamps.is_far_ahead(timestamp) or self._clock.monotonic_s() > deadline_s:
                raise ReadTimeoutError(f"timestamp {timestamp} lies ahead of the cluster's time")
            await self._clock.sleep(_POLL_S)
        self._channel.stamps.raise_floor(timestamp)
        await self._channel.settle()
        shard.advance_to(timestamp)
