"""Rolls a channel's WAL, so that the bytes of all earlier writes leave it.

Truncation alone retains the open file, or the last objects, however old they are. A roll appends no-op records, flushes
the shards that pin anything before them, and truncates there. It happens once a channel is flushed and idle, when its
oldest write has used up its share of the erasure deadline, and on request. Ages count from the writes' timestamps, so
restarts do not postpone a roll.
"""

from __future__ import annotations

import math
from typing import Final

from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.telemetry.events import Events
from elanus.model.channel import Position
from elanus.model.erasure import WAL_SHARE
from elanus.model.timestamp import physical_ms
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.flush import Storage
from elanus.nodes.streaming.flush_scheduler import FlushScheduler
from elanus.nodes.streaming.limits import StreamingLimits
from elanus.nodes.streaming.open_channel import OpenChannel
from elanus.nodes.streaming.wal_truncation import WalTruncator

CHECK_S_MIN: Final = 1.0
CHECK_S_MAX: Final = 60.0
RETRY_S_MAX: Final = 600.0
POLL_S: Final = 0.02
POLL_S_MAX: Final = 1.0
ROLL_S_MAX: Final = 60.0
"""A roll that takes longer fails. Its flushes go on, so the next one has less to do."""


class WalRoller:
    """Rolls the channels that one node owns."""

    def __init__(
        self,
        storage: Storage,
        limits: StreamingLimits,
        scheduler: FlushScheduler,
        truncator: WalTruncator,
        events: Events,
    ) -> None:
        self._runtime = storage.runtime
        self._idle_s = min(limits.growing_idle_s, limits.log_age_s_max)
        self._age_s_max = WAL_SHARE * limits.erasure_deadline_s
        self._scheduler = scheduler
        self._truncator = truncator
        self._events = events

    def schedule(self, owned: OpenChannel) -> None:
        """Start the channel's timer, which runs for as long as its WAL holds a write."""
        if owned.channel.write_ages.oldest:
            owned.roll_timer = self._runtime.tasks.spawn(self._roll_later(owned), name=f"roll {owned.channel.pchannel}")

    async def _roll_later(self, owned: OpenChannel) -> None:
        channel, clock = owned.channel, self._runtime.clock
        backoff = Backoff(None, CHECK_S_MIN, RETRY_S_MAX)
        while channel.write_ages.oldest:
            # The end of a flush can make a roll due at any time.
            await clock.sleep(max(CHECK_S_MIN, min(self._due_in_s(channel), self._idle_s, CHECK_S_MAX)))
            if not await self.roll_if_due(owned):
                await clock.sleep(backoff.next_s())
        owned.roll_timer = None

    def _due_in_s(self, channel: Channel) -> float:
        ages = channel.write_ages
        if not ages.oldest or not channel.is_owned:
            return math.inf
        due_s = physical_ms(ages.oldest) / 1000 + self._age_s_max
        if not channel.deferred and not any(shard.pins_log for shard in channel.shards.values()):
            due_s = min(due_s, physical_ms(ages.newest) / 1000 + self._idle_s)
        return due_s - self._runtime.clock.now_ms() / 1000

    async def roll_if_due(self, owned: OpenChannel) -> bool:
        """Roll the channel if it is time. Log a failure, and return False then."""
        channel = owned.channel
        try:
            with isolate_errors(self._runtime.tasks, f"roll of {channel.pchannel}"):
                if self._due_in_s(channel) <= 0:
                    await self.roll(owned)
        except ElanusError as error:
            self._events.warning("wal.roll_failed", pchannel=channel.pchannel, error=error.message)
            return False
        return True

    async def roll(self, owned: OpenChannel) -> None:
        """Return once the WAL holds no write that was acknowledged before this call.

        Raises QuarantinedError if a quarantined shard needs one, and UnavailableError if the caller should try again.
        """
        channel, ages = owned.channel, owned.channel.write_ages
        async with owned.rolling:
            channel.check_owned()
            if not ages.oldest:
                return
            ages.oldest_since_roll = 0
            await self._truncate_before(owned, await channel.roll())
            ages.oldest = ages.oldest_since_roll
            await self._truncator.save_write_ages(owned)
        self._events.info("wal.rolled", pchannel=channel.pchannel)

    async def _truncate_before(self, owned: OpenChannel, position: Position) -> None:
        channel, clock = owned.channel, self._runtime.clock
        backoff = Backoff(None, POLL_S, POLL_S_MAX)
        until_s = clock.monotonic_s() + ROLL_S_MAX
        while True:
            channel.check_owned()
            if self._truncator.needed_from(channel.pchannel, position) < position:
                cause = "a read worker lags"
            elif vchannels := self._flush_before(channel, position):
                cause = f"the flush of {vchannels[0]} has not finished"
            else:
                await self._truncator.truncate(owned)
                cause = "a shard's recovery or a catalog checkpoint has not finished"
            if owned.truncated_before >= position:
                return
            if clock.monotonic_s() > until_s:
                raise UnavailableError(f"the WAL of {channel.pchannel} cannot be truncated yet: {cause}")
            await clock.sleep(backoff.next_s())

    def _flush_before(self, channel: Channel, position: Position) -> list[str]:
        """Start to flush the shards that pin the WAL before `position`, and return their names."""
        shards = [shard for shard in channel.shards.values() if shard.pins_log and shard.replay_after < position]
        for shard in shards:
            if not shard.quarantine and not self._scheduler.is_flushing(shard.vchannel):
                self._scheduler.unpin(shard, min(position, shard.last_position))
        for shard in shards:
            shard.check_quarantine()
        return [shard.vchannel for shard in shards]
