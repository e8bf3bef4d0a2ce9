"""Cleans up after a shard is dropped.

The shard frees its rows when it applies the drop. An empty tombstone stays in the channel, because the coordinator may
send the drop again until the catalog has recorded it.
"""

from __future__ import annotations

from typing import Final

from elanus.base.errors import suppress_transient
from elanus.meta.catalog import fetch
from elanus.meta.records import Collection, CollectionState, collection_key
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.flush import Storage
from elanus.nodes.streaming.open_channel import OpenChannels
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.wal_truncation import WalTruncator

CHECKPOINT_WAIT_S: Final = 2.0
"""The WAL keeps DDL records until a catalog checkpoint covers them, which usually takes no longer than this."""
TOMBSTONE_S: Final = 60.0


class DroppedShards:
    """Releases the WAL of dropped shards and removes their tombstones."""

    def __init__(self, storage: Storage, channels: OpenChannels, truncator: WalTruncator) -> None:
        self._storage = storage
        self._channels = channels
        self._truncator = truncator

    def add(self, channel: Channel, shard: Shard) -> None:
        """Start the cleanup of a shard that has just applied its drop."""
        self._storage.runtime.tasks.spawn(self._clean_up(channel, shard), name=f"drop {shard.vchannel}")

    async def _clean_up(self, channel: Channel, shard: Shard) -> None:
        await self._truncate_after(channel, CHECKPOINT_WAIT_S)
        while channel.shards.get(shard.vchannel) is shard and not channel.is_closed:
            await self._truncate_after(channel, TOMBSTONE_S)
            with suppress_transient():
                stored = await fetch(self._storage.meta, Collection, collection_key(shard.manifest.collection_id))
                if stored is None or stored.record.state is not CollectionState.CREATED:
                    shard.discard()
                    del channel.shards[shard.vchannel]

    async def _truncate_after(self, channel: Channel, seconds: float) -> None:
        await self._storage.runtime.clock.sleep(seconds)
        if (owned := self._channels.get(channel.pchannel)) is not None:
            self._truncator.start(owned)
