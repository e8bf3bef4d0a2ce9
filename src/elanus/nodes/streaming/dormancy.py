"""Keeps a bounded number of shards in memory, and wakes the others when a request needs them.

A shard is *closed*, and becomes a `DormantShard`, only if a restart would recover exactly the same state:

- It pins no WAL, so its two newest manifests cover all its records.
- None of its records is queued or being appended, and the channel knows the outcome of every append.
- No DDL intent is open for it, so the catalog has its schema and partitions.
- It has no view. The coordinator takes views away (`nodes.coordinator.balance.dormancy`), and releases the segments.

Every call that could log a record for a dormant shard wakes it first, and the channel rejects one that is too late with
a retriable error. Followers close no shards, since records reach them without such a call.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from operator import attrgetter
from typing import Final, NamedTuple

from elanus.base.errors import suppress_transient
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.telemetry.events import Events
from elanus.meta.catalog import fetch_all
from elanus.meta.records import INTENTS, Intent
from elanus.model.channel import pchannel_of
from elanus.nodes.protocols.contracts import Coordinator, ShardStatus
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.flush import Flusher, Storage
from elanus.nodes.streaming.flush_policy import FlushPolicy
from elanus.nodes.streaming.flush_scheduler import FlushScheduler
from elanus.nodes.streaming.open_channel import OpenChannels
from elanus.nodes.streaming.recovery import ChannelRecovery
from elanus.nodes.streaming.shard import Shard

UNUSED_S_MIN: Final = 0.25
"""A shard stays open for this long after its last use, so that the request which woke it can finish."""
RECHECK_S: Final = 5.0
"""How often a node above its limit looks for shards whose flush has ended."""
WAKE_RETRY_S: Final = 1.0
_LAST_USE: Final = attrgetter("last_use")


class ShardServices(NamedTuple):
    """The parts of a streaming node that take part in waking and closing a shard."""

    coordinator: Coordinator
    recovery: ChannelRecovery
    flusher: Flusher
    scheduler: FlushScheduler
    policy: FlushPolicy


class ShardCache:
    """Closes a node's least recently used shards while it has more than `shards_max`."""

    def __init__(
        self, storage: Storage, events: Events, channels: OpenChannels, services: ShardServices, shards_max: int
    ) -> None:
        self._storage = storage
        self._tasks = storage.runtime.tasks
        self._events = events
        self._channels = channels
        self._services = services
        self._shards_max = shards_max
        self.use_count = 0
        """The number of requests so far. Each stores it in its shard's `last_use`."""
        self._waiting_reads = Counter[str]()
        self._loop: Loop | None = None

    def note_use(self, shard: Shard) -> None:
        """Make the shard the most recently used."""
        self.use_count = shard.last_use = self.use_count + 1

    def list_served(self) -> tuple[str, ...]:
        """Return the shards that have a view, least recently used first."""
        shards = (shard for owned in self._channels.values() for shard in owned.channel.shards.values())
        return tuple(shard.vchannel for shard in sorted(shards, key=_LAST_USE) if shard.view is not None)

    def dormant_status(self, vchannel: str) -> ShardStatus | None:
        """Return the status of a dormant shard without waking it, or None if the shard is not dormant here."""
        owned = self._channels.get(pchannel_of(vchannel))
        if owned is None or (dormant := owned.channel.dormant.get(vchannel)) is None:
            return None
        timestamp = owned.channel.stamps.last  # The shard has no record above its manifest, and gets only later ones.
        return ShardStatus(
            vchannel=vchannel,
            manifest_version=dormant.manifest_version,
            flushed_through=dormant.flushed_through,
            flushed_timestamp=timestamp,
            row_counts={},
            growing_bytes=0,
            served_version=-1,
            pinned_version=-1,
            last_timestamp=timestamp,
        )

    # --- waking -----------------------------------------------------------------------------------------------------
    async def wake(self, vchannel: str) -> None:
        """Open the shard if it is dormant."""
        owned = self._channels.get(pchannel_of(vchannel))
        shard = None if owned is None else await self._services.recovery.wake_shard(owned.channel, vchannel)
        if owned is not None and shard is not None:
            self._services.flusher.keep_moment(vchannel, owned.backup_timestamp)
            self._services.policy.written(owned, [shard], replayed=True)
            self.note_use(shard)
            self.enforce_limit()

    async def wait_view(self, shard: Shard) -> None:
        """Like `Shard.wait_view`, but have the coordinator wake the collection, and say whether it is loaded."""
        self._waiting_reads[shard.vchannel] += 1
        try:
            is_overdue = False
            while shard.view is None and not shard.quarantine and not shard.unloaded_reason:
                if not await self._wake_collection(shard, is_overdue) and not shard.dropped:
                    return
                shard.expect(True)
                try:
                    await self._tasks.timeout(WAKE_RETRY_S, shard.wait_view())
                    is_overdue = False
                except TimeoutError:
                    is_overdue = True
        finally:
            self._waiting_reads[shard.vchannel] -= 1
            if not self._waiting_reads[shard.vchannel]:
                del self._waiting_reads[shard.vchannel]

    async def _wake_collection(self, shard: Shard, is_overdue: bool) -> bool:
        """Return whether the collection is loaded, or may be: the coordinator does not respond."""
        with suppress(TimeoutError), suppress_transient():
            request = self._services.coordinator.wake_collection(shard.manifest.collection_id, is_overdue)
            return await self._tasks.timeout(WAKE_RETRY_S, request)
        return True

    # --- closing ----------------------------------------------------------------------------------------------------
    def enforce_limit(self) -> None:
        """Start to close shards if there are too many."""
        if self._count_excess() <= 0:
            return
        if self._loop is None:
            schedule = LoopSchedule(RECHECK_S)
            self._loop = Loop(self._storage.runtime, "closing of shards", self._close_unused, schedule, self._events)
            self._loop.start()
        self._loop.wake()

    def _owned_channels(self) -> list[Channel]:
        return [owned.channel for owned in self._channels.values() if owned.channel.is_owned]

    def _count_excess(self) -> int:
        return sum(len(channel.shards) + len(channel.deferred) for channel in self._owned_channels()) - self._shards_max

    async def _close_unused(self) -> None:
        if self._count_excess() <= 0:
            return
        # DDL whose intent is stored after the fetch uses its shard after this line.
        use_count = self.use_count
        await self._storage.runtime.clock.sleep(UNUSED_S_MIN)
        intents = [stored.record for stored in await fetch_all(self._storage.meta, Intent, INTENTS)]
        if any(intent.may_change_any_collection for intent in intents):
            return
        changing_ids = {intent.collection_id for intent in intents}
        unused = [
            shard
            for shard in self._list_closable()
            if shard.last_use <= use_count and shard.manifest.collection_id not in changing_ids
        ]
        unused.sort(key=_LAST_USE)
        scheduler = self._services.scheduler
        flushed = [shard for shard in unused if not shard.pins_log and not scheduler.is_flushing(shard.vchannel)]
        for shard in flushed[: max(0, self._count_excess())]:
            self._close(shard)
        # Shards that are only written get a limit of their own, or each write would cause a flush.
        unflushed = [shard for shard in unused if shard.pins_log]
        for shard in unflushed[: max(0, len(unflushed) - self._shards_max)]:
            if not scheduler.is_flushing(shard.vchannel):
                scheduler.unpin(shard, shard.last_position)

    def _list_closable(self) -> list[Shard]:
        """Return the shards that no read or append is using, and whose state in memory a restart could rebuild."""
        closable = []
        for channel in self._owned_channels():
            busy = channel.list_appending() | self._waiting_reads.keys()
            for shard in channel.shards.values():
                is_healthy = shard.committed and not (shard.dropped or shard.quarantine or shard.unloaded_reason)
                if is_healthy and not shard.has_views and shard.vchannel not in busy:
                    closable.append(shard)
        return closable

    def _close(self, shard: Shard) -> None:
        self._channels.of_shard(shard.vchannel).channel.close_shard(shard)
        self._services.policy.forget([shard])
        self._services.flusher.forget(shard.vchannel)
