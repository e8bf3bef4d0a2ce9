"""Decides when a shard is flushed. Each rule bounds one resource:

- Segment size: the growing segment is full, or the shard buffers too many deletes.
- Churn: most rows of the growing segment are replaced or deleted, and every search still scans them.
- Time: the shard is idle, or has pinned the WAL for too long. After a replay, both count from the records' timestamps.
- WAL size: the shard pins too many bytes or objects of its channel's WAL, however little of that is its own.
- Memory: growing rows exceed their share of the budget, or the server is short of memory. The largest segments of any
  collection go first, as with RocksDB's write buffer manager.
- Backfill: growing rows lack the output of a function that was added later, and only sealed rows are backfilled.
- Handover: the node is about to leave, and the next owner would take long to replay the WAL.

Compaction merges the small segments that the last five rules produce.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.model.timestamp import physical_ms
from elanus.nodes.streaming.flush_scheduler import FlushScheduler
from elanus.nodes.streaming.limits import GROWING_SHARE_FLUSH, StreamingLimits
from elanus.nodes.streaming.open_channel import OpenChannel, OpenChannels
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.wal_rolling import WalRoller
from elanus.nodes.streaming.wal_truncation import WalTruncator

GROWING_SHARE_AFTER_FLUSH: Final = 0.15
"""Flushing for memory continues down to this share, so that the shards are not ranked again at every write."""
RECLAIMED_SHARE_MIN: Final = 1 / 32
"""Growing rows below this share of the budget are left alone: if others hold the memory, tiny flushes do not help."""
HANDOVER_BYTES_MAX: Final = 8 * MIB
"""The WAL that a shard may leave for its next owner to replay."""
FLUSHED_POLL_S: Final = 0.1
WAL_CHECKS: Final = 8
"""A channel's shards are checked this many times while its WAL grows by the smaller of its limits."""


class FlushPolicy:
    """Applies the rules to the shards that one node owns."""

    def __init__(
        self,
        runtime: Runtime,
        limits: StreamingLimits,
        channels: OpenChannels,
        scheduler: FlushScheduler,
        truncator: WalTruncator,
        roller: WalRoller,
    ) -> None:
        self._roller = roller
        self._runtime = runtime
        self._limits = limits
        self._channels = channels
        self._scheduler = scheduler
        self._truncator = truncator
        self._timers: dict[Shard, Job] = {}
        """One for every shard that is filling or pins the WAL, which includes all that have growing rows."""

    def written(self, owned: OpenChannel, shards: Sequence[Shard], *, replayed: bool = False) -> None:
        """Apply the rules after these shards of a channel were written or `replayed`."""
        for shard in shards:
            if not shard.pins_log or shard.quarantine:
                continue
            if self._is_full(shard) or self._is_mostly_hidden(shard) or _awaits_backfill(shard):
                shard.is_filling |= shard.active.size_bytes >= self._limits.growing_bytes_max
                self._scheduler.flush(shard)
            if shard not in self._timers:
                timer = self._flush_later(shard, *self._ages_s(shard) if replayed else ())
                self._timers[shard] = self._runtime.tasks.spawn(timer, name=f"idle {shard.vchannel}")
        self._bound_wal(owned)
        self._bound_wal_objects(owned)
        self._bound_memory()
        if owned.roll_timer is None:
            self._roller.schedule(owned)

    def forget(self, shards: Iterable[Shard]) -> None:
        """Let go of shards that were dropped or have moved to another node."""
        for shard in shards:
            if (timer := self._timers.pop(shard, None)) is not None:
                timer.cancel()

    # --- size and churn ---------------------------------------------------------------------------------------------
    def _is_full(self, shard: Shard) -> bool:
        limits = self._limits
        return shard.active.size_bytes >= limits.growing_bytes_max or shard.deletes.count >= limits.deletes_max

    def _is_mostly_hidden(self, shard: Shard) -> bool:
        return shard.hidden_rows >= max(self._limits.hidden_rows_min, shard.active.row_count // 2)

    # --- time -------------------------------------------------------------------------------------------------------
    def _ages_s(self, shard: Shard) -> tuple[float, float]:
        """Return the ages of the shard's newest record and of its oldest unflushed one."""
        deletes = shard.deletes.parts_between(shard.manifest.flushed_through, shard.last_position)
        oldest = min(
            shard.last_timestamp,
            *(segment.timestamp_min for segment in shard.growing()),
            *(int(part.timestamps[0]) for part in deletes[:1] if len(part)),
        )
        now_ms = self._runtime.clock.now_ms()
        return max(0, now_ms - physical_ms(shard.last_timestamp)) / 1000, max(0, now_ms - physical_ms(oldest)) / 1000

    async def _flush_later(self, shard: Shard, idle_s: float = 0.0, pinned_s: float = 0.0) -> None:
        """Flush once the shard is idle, and at the latest when the WAL's age limit is reached.

        The shard has been idle for `idle_s` already, and has pinned the WAL for `pinned_s`.
        """
        clock, seen = self._runtime.clock, None
        left_s = self._limits.log_age_s_max - pinned_s
        while (shard.pins_log or shard.is_filling) and seen != shard.last_position and left_s > 0:
            seen, pause_s = shard.last_position, min(max(0.0, self._limits.growing_idle_s - idle_s), left_s)
            await clock.sleep(pause_s)
            left_s, idle_s = left_s - pause_s, 0.0
        del self._timers[shard]
        shard.is_filling = False
        if shard.pins_log:
            self._scheduler.unpin(shard, shard.last_position)

    # --- WAL size ---------------------------------------------------------------------------------------------------
    def _bound_wal(self, owned: OpenChannel) -> None:
        channel, limits = owned.channel, self._limits
        meter = channel.log_meter
        allowed = min(limits.log_bytes_max, channel.usage.total_bytes + limits.log_obsolete_bytes_max)
        step = min(limits.log_bytes_max, limits.log_obsolete_bytes_max) // WAL_CHECKS
        if meter.retained_bytes <= allowed or meter.total_bytes < meter.checked_bytes + step:
            return
        meter.checked_bytes = meter.total_bytes
        for shard in channel.shards.values():
            if shard.pins_log and not shard.quarantine and meter.bytes_after(shard.replay_after) > allowed:
                flushed = shard.manifest.flushed_through
                self._scheduler.unpin(shard, shard.last_position if meter.bytes_after(flushed) > allowed else flushed)
        self._truncator.start(owned)  # DDL records may be all that pins the WAL

    def _bound_wal_objects(self, owned: OpenChannel) -> None:
        channel = owned.channel
        horizon = self._truncator.replay_horizon(channel.pchannel)
        if horizon <= channel.log_meter.checked_horizon or channel.deferred:
            return
        channel.log_meter.checked_horizon = horizon
        for shard in channel.shards.values():
            if shard.pins_log and not shard.quarantine and shard.replay_after < horizon:
                flushed = shard.manifest.flushed_through
                self._scheduler.unpin(shard, shard.last_position if flushed < horizon else flushed)
        self._truncator.start(owned)

    async def shorten_replay(self) -> None:
        """Flush the shards that pin more than `HANDOVER_BYTES_MAX` of their WAL, and wait for that."""
        flushed = []
        for channel in [one.channel for one in self._channels.values() if one.following is None]:
            for shard in channel.shards.values():
                is_long = shard.pins_log and channel.log_meter.bytes_after(shard.replay_after) > HANDOVER_BYTES_MAX
                if is_long and not shard.quarantine:
                    self._scheduler.unpin(shard, shard.last_position)
                    flushed.append(shard.vchannel)
        while any(map(self._scheduler.is_flushing, flushed)):
            await self._runtime.clock.sleep(FLUSHED_POLL_S)

    # --- memory -----------------------------------------------------------------------------------------------------
    def _bound_memory(self) -> None:
        limit_bytes = self._runtime.memory.limit_bytes
        active_bytes, _ = self._channels.owned_bytes()
        if 0 < GROWING_SHARE_FLUSH * limit_bytes < active_bytes:
            self._flush_largest(active_bytes - int(GROWING_SHARE_AFTER_FLUSH * limit_bytes))

    def reclaim(self, needed_bytes: int) -> int:
        """Flush for the memory budget. Return how much memory the flushes under way will release."""
        active_bytes, frozen_bytes = self._channels.owned_bytes()
        least_bytes = int(RECLAIMED_SHARE_MIN * self._runtime.memory.limit_bytes)
        if frozen_bytes >= needed_bytes or active_bytes < least_bytes:
            return frozen_bytes
        return frozen_bytes + self._flush_largest(max(needed_bytes - frozen_bytes, least_bytes))

    def _flush_largest(self, needed_bytes: int) -> int:
        """Flush the largest shards until they add up to `needed_bytes`, and return their sum."""
        chosen = largest_shards(self._timers, needed_bytes)
        size_bytes = sum(shard.usage.active_bytes for shard in chosen)
        for shard in chosen:
            shard.is_filling = True
            shard.freeze()  # now, so that these rows are not chosen again while their flush is queued
            self._scheduler.flush(shard)
        return size_bytes


def _awaits_backfill(shard: Shard) -> bool:
    # Frozen segments count as well: the first row with an output may have frozen those without.
    flushed_through = shard.manifest.flushed_through
    return bool(shard.schema.functions) and any(
        segment.unfilled_rows and segment.last_position > flushed_through for segment in shard.growing()
    )


def largest_shards(shards: Iterable[Shard], needed_bytes: int) -> list[Shard]:
    """Return the fewest shards whose flush releases `needed_bytes`, or all whose flush releases something."""
    chosen: list[Shard] = []
    for shard in sorted(shards, key=lambda shard: -shard.usage.active_bytes):
        if needed_bytes <= 0 or not shard.usage.active_bytes:
            break
        if shard.has_unflushed and not shard.quarantine:
            chosen.append(shard)
            needed_bytes -= shard.usage.active_bytes
    return chosen
