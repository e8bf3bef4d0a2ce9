"""Runs the flushes of a streaming node: one task per shard, retried until it succeeds, then a WAL truncation."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final

from elanus.base.errors import Action, CorruptedError, ElanusError, FencedError, QuarantinedError, is_transient
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import Events
from elanus.model.channel import Position
from elanus.model.errors import ChannelNotAvailableError
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.flush import Flusher
from elanus.nodes.streaming.open_channel import OpenChannels
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.wal_truncation import WalTruncator
from elanus.objects.store import ObjectNotFoundError

FLUSH_RETRY_S: Final = 1.0
FLUSHES_AT_ONCE: Final = 16


@dataclass(slots=True)
class _Request:
    """What a shard's flush task has yet to do."""

    through: Position
    unpins: bool = False
    """Whether to release the WAL below the new manifest even if the shard is still being written."""


class FlushScheduler:
    """Runs flushes. `flush_policy.FlushPolicy` decides when."""

    def __init__(
        self, runtime: Runtime, channels: OpenChannels, flusher: Flusher, truncator: WalTruncator, events: Events
    ) -> None:
        self._runtime = runtime
        self._channels = channels
        self._flusher = flusher
        self._truncator = truncator
        self._events = events
        self._requests: dict[str, _Request] = {}
        self._slots = asyncio.Semaphore(FLUSHES_AT_ONCE)

    def is_flushing(self, vchannel: str) -> bool:
        """Return whether a flush of the shard is queued or running."""
        return vchannel in self._requests

    def flush(self, shard: Shard) -> None:
        """Start to flush everything that the shard has applied."""
        self._request(shard.vchannel, shard.last_position)

    def unpin(self, shard: Shard, through: Position) -> None:
        """Start to release the shard's WAL through a position, flushing if its manifest does not cover that."""
        self._request(shard.vchannel, through).unpins = True

    def _request(self, vchannel: str, through: Position) -> _Request:
        request = self._requests.get(vchannel)
        if request is None:
            request = self._requests[vchannel] = _Request(through)
            self._runtime.tasks.spawn(self._run(vchannel, request), name=f"flush {vchannel}")
        request.through = max(request.through, through)
        return request

    async def _run(self, vchannel: str, request: _Request) -> None:
        try:
            while True:
                async with self._slots:
                    if await self._attempt(vchannel, request):
                        return
                await self._runtime.clock.sleep(FLUSH_RETRY_S)
        finally:
            del self._requests[vchannel]

    async def _attempt(self, vchannel: str, request: _Request) -> bool:
        """Flush, commit and truncate once. Return False if that should be repeated later."""
        try:
            owned = self._channels.of_shard(vchannel)
            shard = owned.channel.shard(vchannel)
        except ChannelNotAvailableError, QuarantinedError:
            return True  # It was dropped, has moved to another node, or is reported as quarantined.
        if not shard.committed:
            return False
        term = owned.channel.term
        try:
            with isolate_errors(self._runtime.tasks, f"flush of {vchannel}"):
                while shard.manifest.flushed_through < request.through and not shard.dropped:
                    shard.check_quarantine()
                    await self._flusher.flush(shard, owned.guard, owned.channel.term)
                    self._events.info("shard.flushed", shard=vchannel, manifest=shard.manifest.version)
                if request.unpins or not shard.has_unflushed:
                    request.unpins = False
                    await self._flusher.settle(shard, owned.guard, owned.channel.term)
                await self._truncator.truncate(owned)
        except ElanusError as error:
            return shard.dropped or not await self._should_retry(owned.channel, shard, term, error)
        return shard.dropped or shard.manifest.flushed_through >= request.through

    async def _should_retry(self, channel: Channel, shard: Shard, term: int, error: ElanusError) -> bool:
        """Log the failure of a flush that began under `term`, and return whether to repeat it."""
        is_damage = isinstance(error, CorruptedError | ObjectNotFoundError)
        log = self._events.error if is_damage else self._events.warning
        log("flush.failed", shard=shard.vchannel, error=error.message)
        if is_damage:
            return await _may_succeed_later(channel, shard, error)
        if isinstance(error, FencedError):
            # If this node opens the channel under a newer term, or has done so, the rest is flushed under that one.
            return not channel.is_owned or channel.term != term
        return error.action in (Action.RETRY, Action.UNKNOWN)


async def _may_succeed_later(channel: Channel, shard: Shard, error: ElanusError) -> bool:
    """Report the damage that a flush met. Return whether the flush may succeed if it is repeated."""
    try:
        await channel.report_damage(shard, error)
    except ElanusError as outcome:
        return is_transient(outcome)
    return False
