"""Warmup delays a load and a planned move, but no failover."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, cast

import pytest

from elanus.segment.cache.files import CachedFile, CachedSegmentFiles
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.invariants import check_all
from tests.nodes.node_calls import Client, rows
from tests.nodes.query.test_evicted_files import RoomyRoles

pytestmark = pytest.mark.slow

WARMUP_S = 15.0


async def load_again(world: ClusterWorld, client: Client) -> None:
    await client.release()
    await client.load()


async def drain(world: ClusterWorld, _: Client) -> None:
    await world.join("query")
    await world.leave("query 1")


async def kill(world: ClusterWorld, _: Client) -> None:
    await world.join("query")
    await world.kill("query 1")


async def kill_while_draining(world: ClusterWorld, _: Client) -> None:
    await world.join("query")
    await world.sleep(1)
    await world.members["query 1"].process.set_draining(True)
    await world.sleep(1)
    await world.kill("query 1")


async def restart(world: ClusterWorld, _: Client) -> None:
    for role in ("coordinator", "query"):
        await world.kill(f"{role} 1")
    for role in ("query", "coordinator"):
        await world.join(role)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("event", "waits"),
    [(load_again, True), (drain, True), (kill, False), (kill_while_draining, False), (restart, False)],
)
def test_who_waits_for_warmup(
    monkeypatch: pytest.MonkeyPatch, event: Callable[[ClusterWorld, Client], Awaitable[None]], waits: bool
) -> None:
    warm_now = CachedSegmentFiles.warm
    warmed: list[CachedFile[Any]] = []

    async def warm_slowly(self: CachedSegmentFiles, files: Sequence[CachedFile[Any]]) -> None:
        if any(file.absent_bytes for file in files):
            await asyncio.sleep(WARMUP_S)
            warmed.extend(files)
        await warm_now(self, files)

    async def scenario(world: ClusterWorld) -> None:
        client = Client(cast("Any", world), "c")
        await client.create()
        await client.insert(rows(range(20)))
        await client.flush()
        await world.sleep(1)
        monkeypatch.setattr(CachedSegmentFiles, "warm", warm_slowly)
        await event(world, client)
        assert await client.ids() == list(range(20))
        assert bool(warmed) == waits
        await world.sleep(0 if waits else WARMUP_S + 1)
        assert warmed

    play_cluster(scenario, ClusterOptions(query=1, streaming=1, pchannel_count=1), make=RoomyRoles, check=check_all)
