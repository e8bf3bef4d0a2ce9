"""Evicts changed collections from the proxies' caches.

A proxy that goes by a stale entry usually gets an error, and then fetches a new one. That covers new collections,
partitions, aliases and indexes, loads, releases, dropped collections and moved shards, so they are only *announced*: a
proxy that is slow to respond is not waited for. Any other change takes a meaning away from a name, which no shard can
notice. If a proxy misses such a change, the coordinator *fences* the collection: its shards then refuse every request
that was planned earlier (`DdlRunner.changed`). Where nodes cannot do that, it waits for the proxy instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from elanus.base.errors import ElanusError, ReplyLostError, UnavailableError
from elanus.base.runtime.interfaces import Job
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.protocols.contracts import ProxyCache

ANNOUNCE_S_MAX: Final = 2.0
ANNOUNCED_COLLECTIONS_MAX: Final = 16
"""For more collections, one message evicts all."""


class CacheInvalidator:
    """Calls all proxies concurrently, for one period of leadership."""

    def __init__(self, context: CoordinatorContext, peers: Peers) -> None:
        self._context = context
        self._peers = peers
        self._overdue: dict[int, Job] = {}
        """For each proxy that missed a deadline, that call. The proxy is not waited for again until it has ended."""

    async def invalidate(self, collection_id: int) -> None:
        """Evict the collection (0: all collections) everywhere, and wait for every proxy."""
        await asyncio.gather(*(self._send(proxy, [collection_id]) for proxy in list(self._peers.proxies.values())))

    async def announce(self, *collection_ids: int) -> bool:
        """Like `invalidate`, but wait at most `ANNOUNCE_S_MAX`, and return whether every proxy has responded.

        Slower calls continue in the background.
        """
        if not self._peers.is_cluster:
            # In a standalone server, a client's next call may reach any of the read workers.
            for collection_id in collection_ids:
                await self.invalidate(collection_id)
            return True
        tasks = self._context.runtime.tasks
        evicted = collection_ids if len(collection_ids) <= ANNOUNCED_COLLECTIONS_MAX else (0,)
        self._overdue = {node_id: job for node_id, job in self._overdue.items() if not job.done()}
        told: set[int] = set()
        jobs = {
            node_id: tasks.spawn(self._try_send(node_id, proxy, evicted, told), name="invalidate a proxy's cache")
            for node_id, proxy in self._peers.proxies.items()
        }
        awaited = {node_id: job for node_id, job in jobs.items() if node_id not in self._overdue}
        with suppress(TimeoutError):
            await tasks.timeout(ANNOUNCE_S_MAX, _wait_all(list(awaited.values())))
        self._overdue |= {node_id: job for node_id, job in awaited.items() if not job.done()}
        return told == jobs.keys()

    async def _try_send(self, node_id: int, proxy: ProxyCache, collection_ids: Sequence[int], told: set[int]) -> None:
        try:
            if await self._send(proxy, collection_ids):
                told.add(node_id)
        except ElanusError as error:
            self._context.events.warning("proxy.not_told", error=error.message)

    async def _send(self, proxy: ProxyCache, collection_ids: Sequence[int]) -> bool:
        """Call a proxy, and return whether it has responded."""
        try:
            await asyncio.gather(*map(proxy.invalidate, collection_ids))
        except (UnavailableError, ReplyLostError) as error:
            self._context.events.info("proxy.not_told", error=error.message)
            return False
        return True


async def _wait_all(jobs: Sequence[Job]) -> None:
    for job in jobs:
        await job.wait()
