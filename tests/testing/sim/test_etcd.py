"""The simulated etcd gives the guarantees of a real one."""

from __future__ import annotations

import asyncio
import random

import pytest

from elanus.meta.store import Put
from elanus.testing.sim.etcd import MetaServer
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.loop import SimLoop
from elanus.testing.sim.meta import MetaClient
from elanus.testing.sim.trace import Trace


@pytest.mark.parametrize("others", [0, 1, 63, 64, 65, 500])
def test_a_watch_finds_the_one_change_among_many(others: int) -> None:
    async def watched() -> int:
        loop = asyncio.get_running_loop()
        trace = Trace(loop.time)
        server = MetaServer(random.Random(1), trace, lambda promise: pytest.fail(str(promise)))
        host = Host("proxy-1", "proxy", 1, trace)
        client = MetaClient(server, host, host.runtime(lambda *_: None))
        begun = server.state.revision
        for number in range(others):
            server.execute([Put("other", str(number).encode())])
        changed = server.execute([Put("mine/one", b"")])
        async for batch in client.watch("mine/", begun):
            assert batch.revision == changed
            return len(batch.events)
        raise AssertionError("the watch ended")

    loop = SimLoop()
    try:
        assert loop.run_until_complete(asyncio.wait_for(watched(), 60.0)) == 1
    finally:
        loop.close()
