"""The coordinator distributes rate limit shares to proxies that join, leave or are unreachable."""

from __future__ import annotations

import asyncio
import random

import pytest

from elanus.base.errors import ReplyLostError, UnavailableError
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.enforcement.rate_limit_shares import RateLimitShares
from elanus.nodes.protocols.contracts import WHOLE_LIMIT
from elanus.testing.fakes.virtual_time import VirtualClock


class Told:
    """A proxy that may be unreachable or whose reply may be lost."""

    def __init__(self, rng: random.Random) -> None:
        self.part = 0
        self.trouble = 0.0
        self._rng = rng

    async def invalidate(self, collection_id: int) -> None:
        return

    async def allot(self, part: int, grows: bool) -> int:
        if self._rng.random() < self.trouble:
            raise UnavailableError("no way")
        self.part = part if grows else min(part, self.part)
        if self._rng.random() < self.trouble:
            raise ReplyLostError("no answer")
        return self.part


@pytest.mark.parametrize("seed", range(20))
def test_shares_never_exceed_the_limit_and_become_equal(seed: int) -> None:
    rng = random.Random(seed)
    proxies: dict[int, Told] = {}

    async def play() -> None:
        allotment = RateLimitShares(VirtualClock(), Peers(proxies=proxies))
        for step in range(60):
            if rng.random() < 0.3:
                proxies[step] = Told(rng)
            if proxies and rng.random() < 0.2:
                del proxies[rng.choice(list(proxies))]
            if rng.random() < 0.1:
                allotment = RateLimitShares(VirtualClock(), Peers(proxies=proxies))
            for proxy in proxies.values():
                proxy.trouble = rng.choice((0.0, 0.0, 0.5, 1.0))
            await allotment.distribute()
            assert sum(proxy.part for proxy in proxies.values()) <= WHOLE_LIMIT
        for proxy in proxies.values():
            proxy.trouble = 0.0
        while not await allotment.distribute():
            pass
        assert {proxy.part for proxy in proxies.values()} <= {WHOLE_LIMIT // max(len(proxies), 1)}

    asyncio.run(play())
