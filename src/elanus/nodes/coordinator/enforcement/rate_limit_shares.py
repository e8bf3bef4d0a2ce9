"""Divides each cluster-wide rate limit equally among the proxies.

The shares never sum to more than the whole: oversized shares shrink first, then others grow into what is free. An
unresponsive proxy may hold any share, so no share grows until it responds or leaves the cluster. Only a proxy that
keeps running after its lease has expired can exceed the total.
"""

from __future__ import annotations

import asyncio
from typing import Final

from elanus.base.errors import ReplyLostError, UnavailableError
from elanus.base.runtime.interfaces import Clock
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.protocols.contracts import WHOLE_LIMIT, ProxyCache

RETRY_S: Final = 0.5
_UNKNOWN: Final = WHOLE_LIMIT + 1
"""The assumed share of an unresponsive proxy; larger than any real share."""


class RateLimitShares:
    """The proxies' rate limit shares during one period of leadership."""

    def __init__(self, clock: Clock, peers: Peers) -> None:
        self._clock = clock
        self._peers = peers
        self._held: dict[int, int] = {}

    async def follow(self) -> None:
        """Redistribute the shares whenever proxies join or leave."""
        changed = asyncio.Event()
        leave = self._peers.changes.subscribe(changed.set)
        try:
            while True:
                changed.clear()
                if await self.distribute():
                    await changed.wait()
                else:
                    await self._clock.sleep(RETRY_S)
        finally:
            leave()

    async def distribute(self) -> bool:
        """Run one round. Return whether every proxy has its fair share."""
        proxies = dict(self._peers.proxies)
        held = self._held = {node_id: self._held.get(node_id, _UNKNOWN) for node_id in proxies}
        fair = WHOLE_LIMIT // max(len(proxies), 1)
        for node_id, proxy in proxies.items():
            if held[node_id] > fair:
                held[node_id] = await _send_share(proxy, fair, grows=False)
        for node_id, proxy in proxies.items():
            part = min(fair, WHOLE_LIMIT - sum(held.values()) + held[node_id])
            if held[node_id] < part:
                held[node_id] = await _send_share(proxy, part, grows=True)
        return all(part == fair for part in held.values())


async def _send_share(proxy: ProxyCache, part: int, *, grows: bool) -> int:
    try:
        return await proxy.allot(part, grows)
    except UnavailableError, ReplyLostError:
        return _UNKNOWN
