"""Helpers for scenarios in which a part of a simulated cluster is out of service."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, cast

from elanus.model.channel import pchannel_of
from elanus.model.requests import Consistency
from elanus.model.types import ConsistencyLevel
from elanus.nodes.streaming.node import StreamingNode
from elanus.testing.client import Client
from elanus.testing.sim.scenario import VirtualCluster

BOUNDED = Consistency(level=ConsistencyLevel.BOUNDED)


def client_via(cluster: VirtualCluster, proxy: str = "proxy-1", name: str = "c") -> Client:
    """Return a client that always calls the proxy on this host."""
    environment = SimpleNamespace(proxy=cluster.proxy_at(proxy), sleep=cluster.sleep)
    return Client(cast("Any", environment), name)


def leader(cluster: VirtualCluster) -> str:
    """Return the host of the active coordinator."""
    processes = cluster.shape.processes
    return next(name for name, one in processes.items() if one.coordinator is not None and one.coordinator.is_started)


def streaming(cluster: VirtualCluster, name: str) -> StreamingNode:
    """Return the streaming node on a host."""
    node = cluster.shape.processes[name].streaming
    assert node is not None
    return node


def owner(cluster: VirtualCluster) -> str:
    """Return the host that owns the only shard."""
    names = ("streaming-1", "streaming-2")
    (name,) = [
        name
        for name in names
        for shard in streaming(cluster, name).shards()
        if streaming(cluster, name).is_open(pchannel_of(shard.vchannel))
    ]
    return name


def other(name: str) -> str:
    """Return the second host of a role."""
    return name[:-1] + "21"[int(name[-1]) - 1]


async def slowest_s(cluster: VirtualCluster, call: Callable[[], Awaitable[object]], for_s: float) -> float:
    """Repeat a call five times a second, and return its longest duration. Every call must succeed."""
    end_s, longest_s = cluster.now_s() + for_s, 0.0
    while (begun_s := cluster.now_s()) < end_s:
        await call()
        longest_s = max(longest_s, cluster.now_s() - begun_s)
        await cluster.sleep(0.2)
    return longest_s
