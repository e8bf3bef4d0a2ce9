"""All processes must agree on `access.enabled`: a proxy that disagrees exits, whichever started first."""

from __future__ import annotations

import msgspec
import pytest

from elanus.app.config.settings import SettingsError
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster


def differ(world: ClusterWorld) -> None:
    """Flip the setting for processes that start from now on."""
    world.options = msgspec.structs.replace(world.options, access=not world.options.access)


@pytest.mark.parametrize("access", [False, True])
def test_proxy_with_different_access_setting_fails_to_start(access: bool) -> None:
    async def scenario(world: ClusterWorld) -> None:
        differ(world)
        with pytest.raises(SettingsError, match=r"access\.enabled.*give every process the same"):
            await world.join("proxy")

    play_cluster(scenario, ClusterOptions(access=access))


@pytest.mark.parametrize("access", [False, True])
def test_running_proxy_exits_when_coordinator_disagrees(access: bool) -> None:
    async def scenario(world: ClusterWorld) -> None:
        await world.leave("coordinator 1")
        differ(world)
        await world.join("coordinator")
        await world.sleep(1.0)

    with pytest.raises(AssertionError, match="agreement on access"):
        play_cluster(scenario, ClusterOptions(access=access))


def test_access_setting_can_be_changed_by_rolling_restart() -> None:
    """The order is one coordinator, the proxies, then the other coordinator."""

    async def scenario(world: ClusterWorld) -> None:
        differ(world)
        for name in ("coordinator 1", "proxy 1", "coordinator 2"):
            await world.leave(name)
            await world.join(name.partition(" ")[0])
            await world.sleep(1.0)

    play_cluster(scenario, ClusterOptions(coordinators=2))
