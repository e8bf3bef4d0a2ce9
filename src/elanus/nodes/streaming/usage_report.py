"""Reports a streaming node's WAL and unflushed data to monitoring."""

from __future__ import annotations

from collections.abc import Iterable

from elanus.nodes.protocols.monitoring import ShardUsage, WalUsage
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.shard import Shard


def wal_usage(channels: Iterable[Channel]) -> WalUsage:
    """Return the usage of these channels. A shard that pins no WAL has no unflushed data and is left out."""
    wal_bytes: dict[str, int] = {}
    write_units: dict[str, int] = {}
    shards: dict[str, ShardUsage] = {}
    for channel in channels:
        wal_bytes[channel.pchannel] = channel.log_meter.retained_bytes
        write_units[channel.pchannel] = channel.log_meter.write_units
        shards |= {name: _usage(channel, shard) for name, shard in channel.shards.items() if shard.pins_log}
    return WalUsage(wal_bytes=wal_bytes, shards=shards, write_units=write_units)


def _usage(channel: Channel, shard: Shard) -> ShardUsage:
    flushed_through = shard.manifest.flushed_through
    unflushed = [one for one in shard.growing() if one.row_count and one.last_position > flushed_through]
    return ShardUsage(
        manifest_version=shard.manifest.version,
        rows=shard.status().row_counts if unflushed else {},
        deleted_rows=sum(one.deleted_count for one in unflushed),
        segment_count=len(unflushed),
        growing_bytes=sum(one.size_bytes for one in unflushed),
        wal_bytes=channel.log_meter.bytes_after(shard.replay_after),
    )
