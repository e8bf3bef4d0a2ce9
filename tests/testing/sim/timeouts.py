"""Retry helper for scenarios on a cluster that loses requests and replies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from elanus.base.errors import ElanusError
from elanus.testing.sim.scenario import VirtualCluster


async def answered[T](cluster: VirtualCluster, call: Callable[[], Awaitable[T]]) -> T:
    """Retry a call until it returns."""
    while True:
        try:
            return await call()
        except ElanusError:
            await cluster.sleep(0.1)
