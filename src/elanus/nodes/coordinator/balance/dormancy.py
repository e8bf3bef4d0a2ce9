"""Chooses which loaded collections are dormant: their segments are on no query node, and their shards have no view.

Clients still see them as loaded. A delegator that has a read for one wakes it, and the read waits for the view. The
least recently used collections become dormant while more shards are served than the limit allows, or while memory is
short. Idleness alone closes none. Nothing of this is stored: a new leader keeps open what the delegators serve.

Only placement treats a dormant collection differently. Compaction, the TTL, erasure, garbage collection, quotas,
backups and statistics work from the manifests, and need no view.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from elanus.base.errors import suppress_transient
from elanus.base.process.memory_budget import RECLAIM_SHARE
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.nodes.protocols.contracts import Streaming

WARM_SHARDS_MAX: Final = 64
"""A lack of memory leaves this many shards open."""
PRESSURE_SHARE: Final = 0.9
"""The share of the open shards that stays open in each round while memory is short."""
OPEN_S_MIN: Final = 0.25
"""A collection is served for at least this long, so that the read which woke it can start."""
NODE_CALL_S_MAX: Final = 1.0


class Dormancy:
    """Limits the served shards to `shards_max` for each streaming node. `changed` schedules a placement round."""

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        placement: Placement,
        peers: Peers,
        shards_max: int,
        changed: Callable[[int], None],
    ) -> None:
        self._context = context
        self._catalog = catalog
        self._placement = placement
        self._peers = peers
        self._shards_max = shards_max
        self._changed = changed
        self._loop: Loop | None = None

    @property
    def _limit(self) -> int:
        return self._shards_max * max(1, len(self._peers.streaming))

    async def prepare(self) -> None:
        """If more shards are loaded than may be open, leave all collections dormant until they are read."""
        catalog = self._catalog
        loaded_ids = catalog.loads.keys() & catalog.collections.keys()
        shard_count = sum(len(catalog.collections[collection_id].record.vchannels) for collection_id in loaded_ids)
        if shard_count > self._limit:
            for collection_id in loaded_ids:
                self._placement.make_dormant(collection_id)

    async def adopt(self) -> None:
        """Keep open what the delegators serve from an earlier leader. Placement closes what is missed here."""
        if not self._placement.dormant:
            return
        ranks = await self._fetch_ranks()
        for collection_id in sorted(self._placement.dormant):
            known = self._catalog.collections.get(collection_id)
            if known is not None and not ranks.keys().isdisjoint(known.record.vchannels):
                self._placement.wake(collection_id)

    def enforce_limit(self) -> None:
        """Start to make collections dormant if too many are open."""
        if self._count_excess() <= 0:
            return
        if self._loop is None:
            context = self._context
            self._loop = Loop(context.runtime, "dormancy", self._close_unused, LoopSchedule(), context.events)
            self._loop.start()
        self._loop.wake()

    def _count_excess(self) -> int:
        open_count, limit = sum(self._placement.open_shard_counts.values()), self._limit
        if open_count > WARM_SHARDS_MAX and self._context.runtime.memory.recent_share() > RECLAIM_SHARE:
            limit = min(limit, max(WARM_SHARDS_MAX, int(PRESSURE_SHARE * open_count)))
        return open_count - limit

    async def _close_unused(self) -> None:
        open_counts = self._placement.open_shard_counts
        candidate_ids = list(open_counts)
        await self._context.runtime.clock.sleep(OPEN_S_MIN)
        ranks = await self._fetch_ranks()

        def rank_of(collection_id: int) -> float:
            known = self._catalog.collections.get(collection_id)
            return 0.0 if known is None else max(ranks.get(vchannel, 0.0) for vchannel in known.record.vchannels)

        excess = self._count_excess()
        for collection_id in sorted(candidate_ids, key=rank_of):
            if excess > 0 and collection_id in open_counts:
                excess -= open_counts[collection_id]
                self._placement.make_dormant(collection_id)
                self._changed(collection_id)

    async def _fetch_ranks(self) -> dict[str, float]:
        """Return how recently each served shard was used, from 0 to 1. A node that does not respond is left out."""
        ranks: dict[str, float] = {}

        async def fetch(node: Streaming) -> None:
            with suppress(TimeoutError), suppress_transient():
                vchannels = await self._context.runtime.tasks.timeout(NODE_CALL_S_MAX, node.list_served_shards())
                for number, vchannel in enumerate(vchannels, 1):
                    ranks[vchannel] = max(ranks.get(vchannel, 0.0), number / len(vchannels))

        await asyncio.gather(*map(fetch, list(self._peers.streaming.values())))
        return ranks
