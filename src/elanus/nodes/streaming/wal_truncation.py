"""Truncates the WAL of a channel below the records that a shard or the catalog checkpoint still needs."""

from __future__ import annotations

from elanus.base.errors import ElanusError
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.telemetry.events import Events
from elanus.meta.catalog import advance_replay, fetch, fetch_channel, run
from elanus.meta.records import SAVED_DEFINITION, SavedDefinition
from elanus.nodes.streaming.flush import Storage, replay_position
from elanus.nodes.streaming.open_channel import OpenChannel
from elanus.wal.log import Log


class WalTruncator:
    """Truncates the channels that one node owns."""

    def __init__(self, storage: Storage, log: Log, events: Events) -> None:
        self._storage = storage
        self._log = log
        self._events = events

    async def truncate(self, owned: OpenChannel) -> None:
        """Advance the start of replay over what committed manifests cover, then truncate the WAL below it."""
        channel, meta = owned.channel, self._storage.meta
        if channel.deferred:
            return
        async with owned.truncating:
            position = replay_position(list(channel.shards.values()), channel.applied)
            if channel.retained_ddl_records:
                saved = await fetch(meta, SavedDefinition, SAVED_DEFINITION)
                position = min(position, channel.ddl_records_after(0 if saved is None else saved.record.number))
            record = await fetch_channel(meta, channel.pchannel)
            if record is None or owned.owner is None or position <= record.replay_from.record.position:
                return
            advance = advance_replay(record, position, channel.stamps.last, channel.applied_writes.save(position))
            await run(meta, advance, (owned.guard,))
            channel.log_meter.truncate(position)
            await self._log.truncate(channel.pchannel, position)

    def start(self, owned: OpenChannel) -> None:
        """Truncate in the background, unless a truncation is running. A failure is logged and not retried."""
        if owned.channel.is_owned and not owned.truncating.locked():
            self._storage.runtime.tasks.spawn(self._try(owned), name=f"truncate {owned.channel.pchannel}")

    async def _try(self, owned: OpenChannel) -> None:
        try:
            with isolate_errors(self._storage.runtime.tasks, f"truncation of {owned.channel.pchannel}"):
                await self.truncate(owned)
        except ElanusError as error:
            self._events.info("log.not_released", pchannel=owned.channel.pchannel, error=error.message)
