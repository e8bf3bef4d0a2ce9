"""Which manifests a shard may serve."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest

from elanus.base.errors import UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.model.errors import ChannelNotAvailableError
from elanus.model.schema import CollectionSchema
from elanus.model.segment import Manifest
from elanus.nodes.protocols.contracts import Coordinator, ShardTarget
from elanus.nodes.streaming.channel import Channel, ChannelNode
from elanus.nodes.streaming.shard import Shard
from elanus.testing.client import ID, VECTOR
from elanus.testing.fakes.virtual_time import run

SCHEMA = CollectionSchema("c", (ID, VECTOR))


def manifest(version: int, flushed_through: Position) -> Manifest:
    return Manifest("dml_0_1v0", 1, version, f"token-{version}", 1, flushed_through)


def test_an_owner_serves_no_manifest_from_before_its_replay() -> None:
    """The previous owner flushed and left.

    The new owner replays from the new manifest, but the coordinator has not seen the flush and sends the old one. The
    rows between the two would be missing from the view.
    """
    older, newer = manifest(1, Position(1, 3)), manifest(2, Position(1, 9))
    shard = Shard(newer, SCHEMA, committed=True, replay_after=older.flushed_through)
    with pytest.raises(UnavailableError, match="a newer manifest is needed"):
        shard.serve(ShardTarget(manifest=older, loaded=True))
    assert shard.view is None
    shard.serve(ShardTarget(manifest=newer, loaded=True))
    assert shard.view is not None
    assert shard.view.manifest == newer


def test_an_owner_serves_the_manifest_before_its_own_flush() -> None:
    """The flushed rows are still in memory."""
    older, newer = manifest(1, Position(1, 3)), manifest(2, Position(1, 9))
    shard = Shard(older, SCHEMA, committed=True, replay_after=older.flushed_through)
    shard.serve(ShardTarget(manifest=older, loaded=True))
    shard.install(newer)
    shard.serve(ShardTarget(manifest=older, loaded=True))
    assert shard.view is not None
    assert shard.view.manifest == older


def test_reads_waiting_for_view_fail_when_channel_moves() -> None:
    """At cluster startup, the first streaming node gets every channel and soon loses some."""

    async def main(runtime: Runtime) -> None:
        channel = Channel(runtime, "dml_0", cast("Coordinator", None), cast("ChannelNode", None), log_is_shared=True)
        shard = Shard(manifest(1, Position(1, 3)), SCHEMA, committed=True, replay_after=ORIGIN)
        channel.shards[shard.vchannel] = shard
        shard.expect(True)
        waiting = asyncio.ensure_future(shard.wait_view())
        await asyncio.sleep(1)
        await channel.close()
        for read in (waiting, shard.wait_view()):
            with pytest.raises(ChannelNotAvailableError):
                await asyncio.wait_for(read, 1)

    run(main)
