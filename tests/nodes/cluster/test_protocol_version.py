"""Which releases may join a cluster, and when its protocol version rises."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from elanus.app.server.roles import ProcessContext, Roles
from elanus.meta.catalog import ConflictError, fetch, run
from elanus.meta.catalog import replace as replace_record
from elanus.meta.records import PROTOCOL_VERSION, ProtocolVersion
from elanus.nodes.cluster.protocol_version import ClusterProtocol, IncompatibleReleaseError
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster

WINDOW_S = 20.0
SMALL = ClusterOptions(coordinators=1, streaming=1, query=0, data=0, proxies=0, lease_s=2.0)


class Releases:
    """Starts processes of release N, which supports the protocol versions N - 1 and N. The first is of release 5."""

    def __init__(self) -> None:
        self.started: list[ClusterProtocol] = []
        self._release = 5

    def make(self, context: ProcessContext) -> Roles:
        self.started.append(ClusterProtocol(self._release - 1, self._release))
        cluster = msgspec.structs.replace(context.settings.cluster, rollback_window_s=WINDOW_S)
        settings = msgspec.structs.replace(context.settings, cluster=cluster)
        return Roles(replace(context, protocol=self.started[-1], settings=settings))

    async def join(self, world: ClusterWorld, release: int) -> ClusterProtocol:
        self._release = release
        await world.join("data")
        return self.started[-1]


def test_version_rises_only_after_the_rollback_window_without_an_older_node() -> None:
    releases = Releases()

    async def scenario(world: ClusterWorld) -> None:
        assert releases.started[0].active == 5, "a new cluster starts at the newest version"
        first = await releases.join(world, 6)
        await world.leave("streaming 1")
        await world.leave("coordinator 1")
        await world.sleep(WINDOW_S * 0.4)
        rolled_back = await releases.join(world, 5)
        await world.sleep(SMALL.lease_s)
        await world.leave("data 2")
        second = await releases.join(world, 6)
        await world.sleep(WINDOW_S * 0.9)
        assert (first.active, second.active, rolled_back.active) == (5, 5, 5), "the window has begun again"
        await world.sleep(WINDOW_S * 0.1 + 2 * SMALL.lease_s)
        assert (first.active, second.active) == (6, 6)
        with pytest.raises(IncompatibleReleaseError, match="has moved to protocol version 6"):
            await releases.join(world, 5)

    play_cluster(scenario, SMALL, make=releases.make)


def test_a_release_can_be_skipped_only_after_a_full_stop() -> None:
    releases = Releases()

    async def scenario(world: ClusterWorld) -> None:
        with pytest.raises(IncompatibleReleaseError, match=r"coordinator 1 supports only up to .* 5"):
            await releases.join(world, 7)
        await world.leave("streaming 1")
        await world.leave("coordinator 1")
        assert (await releases.join(world, 7)).active == 6
        with pytest.raises(IncompatibleReleaseError):
            await releases.join(world, 5)

    play_cluster(scenario, SMALL, make=releases.make)


def test_a_raise_fails_if_a_node_has_joined_since_it_looked() -> None:
    releases = Releases()

    async def scenario(world: ClusterWorld) -> None:
        seen = await fetch(world.meta, ProtocolVersion, PROTOCOL_VERSION)
        assert seen is not None
        await releases.join(world, 5)
        with pytest.raises(ConflictError):
            await run(world.meta, replace_record(seen, ProtocolVersion(value=6)))

    play_cluster(scenario, SMALL, make=releases.make)


def test_an_older_node_that_returns_after_a_raise_exits() -> None:
    releases = Releases()

    async def scenario(world: ClusterWorld) -> None:
        newer = await releases.join(world, 6)
        await world.leave("streaming 1")
        world.cut("coordinator 1", "meta")
        await world.sleep(WINDOW_S + 3 * SMALL.lease_s)
        assert newer.active == 6
        world.mend("coordinator 1", "meta")
        await world.sleep(SMALL.lease_s)

    with pytest.raises(AssertionError, match="task lease of this node died") as caught:
        play_cluster(scenario, SMALL, make=releases.make)
    assert isinstance(caught.value.__cause__, IncompatibleReleaseError)
