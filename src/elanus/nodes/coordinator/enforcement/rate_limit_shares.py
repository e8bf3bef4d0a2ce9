"""Spreads every limit of the cluster over its proxies, in equal parts.

What they hold does not add up to more than the whole: first all give back what is more than fair, then a part grows by
what is free. One that does not answer may hold anything, so nobody's part grows before it answers or is listed no more.
Beyond the whole there is only what a proxy lets through that lives on although its lease has ended.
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
"""Stands for what a proxy holds that has not answered; more than any part."""


class Allotment:
    """The parts, while one coordinator leads."""

    def __init__(self, clock: Clock, peers: Peers) -> None:
        self._clock = clock
        self._peers = peers
        self._held: dict[int, int] = {}

    async def follow(self) -> None:
        """Deal anew whenever proxies come or go."""
        changed = asyncio.Event()
        leave = self._peers.changes.subscribe(changed.set)
        try:
            while True:
                changed.clear()
                if await self.deal():
                    await changed.wait()
                else:
                    await self._clock.sleep(RETRY_S)
        finally:
            leave()

    async def deal(self) -> bool:
        """One round; whether every proxy has its fair part."""
        proxies = dict(self._peers.proxies)
        held = self._held = {node_id: self._held.get(node_id, _UNKNOWN) for node_id in proxies}
        fair = WHOLE_LIMIT // max(len(proxies), 1)
        for node_id, proxy in proxies.items():
            if held[node_id] > fair:
                held[node_id] = await _told(proxy, fair, grows=False)
        for node_id, proxy in proxies.items():
            part = min(fair, WHOLE_LIMIT - sum(held.values()) + held[node_id])
            if held[node_id] < part:
                held[node_id] = await _told(proxy, part, grows=True)
        return all(part == fair for part in held.values())


async def _told(proxy: ProxyCache, part: int, *, grows: bool) -> int:
    try:
        return await proxy.allot(part, grows)
    except (UnavailableError, ReplyLostError):
        return _UNKNOWN
