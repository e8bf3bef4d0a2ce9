"""All processes of a cluster control access, or none: a proxy of the other opinion ends, whoever came first."""

from __future__ import annotations

import msgspec
import pytest

from elanus.app.config.settings import SettingsError
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster


def differ(world: ClusterWorld) -> None:
    """Let the processes that start from now on have the other setting."""
    world.options = msgspec.structs.replace(world.options, access=not world.options.access)


@pytest.mark.parametrize("access", [False, True])
def test_a_proxy_that_differs_from_its_cluster_does_not_start(access: bool) -> None:
    async def scenario(world: ClusterWorld) -> None:
        differ(world)
        with pytest.raises(SettingsError, match=r"access\.enabled.*give every process the same"):
            await world.join("proxy")

    play_cluster(scenario, ClusterOptions(access=access))


@pytest.mark.parametrize("access", [False, True])
def test_a_proxy_that_came_first_ends_with_the_first_coordinator_that_differs(access: bool) -> None:
    async def scenario(world: ClusterWorld) -> None:
        await world.leave("coordinator 1")
        differ(world)
        await world.join("coordinator")
        await world.sleep(1.0)

    with pytest.raises(AssertionError, match="agreement on access"):
        play_cluster(scenario, ClusterOptions(access=access))


def test_the_setting_is_changed_process_by_process() -> None:
    """A coordinator, the proxies, and the other coordinator."""

    async def scenario(world: ClusterWorld) -> None:
        differ(world)
        for name in ("coordinator 1", "proxy 1", "coordinator 2"):
            await world.leave(name)
            await world.join(name.partition(" ")[0])
            await world.sleep(1.0)

    play_cluster(scenario, ClusterOptions(coordinators=2))
