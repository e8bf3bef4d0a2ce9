"""What access control adds to a search: `python -m bench.gate`.

One server in this process answers the same search again and again, now with the gate and now without, as drawn, so that
nothing else differs. Told is the processor time of the event loop's thread, from a request's bytes to the answer's.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from typing import Final

import numpy as np
from pymilvus import MilvusClient

from bench.milvus import AS_ROOT, TOKEN
from bench.plain import DIM, NAME, search_call
from elanus.app.config.settings import ServerSettings, Settings, StorageSettings
from elanus.app.server.standalone import NODE_ID, Standalone
from elanus.model.caller import Caller
from elanus.wire.auth.authenticate import Logins
from elanus.wire.auth.authorize import AccessGate
from elanus.wire.dispatch import Calls

SEARCHES: Final = 6000
ROWS: Final = 200
"""So few that the way to them is most of a search."""


def fill(uri: str, vectors: np.ndarray) -> None:
    """The collection that is searched."""
    client = MilvusClient(uri, token=TOKEN)
    client.create_collection(NAME, dimension=DIM)
    client.insert(NAME, [{"id": row, "vector": vector} for row, vector in enumerate(vectors)])
    client.close()


async def main() -> None:
    """Measure and print."""
    chance = np.random.default_rng(5)
    vectors = chance.standard_normal((ROWS, DIM)).astype(np.float32)
    with tempfile.TemporaryDirectory() as folder:
        server = ServerSettings(port=0, metrics_port=-1)
        standalone = await Standalone.start(Settings(server=server, storage=StorageSettings(data=folder)))
        await asyncio.to_thread(fill, f"http://{standalone.address}", vectors)
        proxy = standalone.roles.proxy
        hearing = asyncio.create_task(proxy.access.ask_for_ever(NODE_ID))
        calls = Calls(proxy, standalone.runtime, report=lambda error: None, observe=lambda *call: None)
        gate = AccessGate(proxy, Logins(standalone.runtime))
        caller = Caller(authorization=AS_ROOT[0][1], address="127.0.0.1:1")
        request = search_call(vectors[:1], 10).request
        spent_us: dict[bool, list[float]] = {False: [], True: []}
        for is_guarded in chance.random(SEARCHES) < 0.5:
            await asyncio.sleep(0)
            calls.gate = gate if is_guarded else None
            began_s = time.thread_time()
            await calls.answer("Search", request, caller)
            spent_us[bool(is_guarded)].append(1e6 * (time.thread_time() - began_s))
        hearing.cancel()
        await standalone.stop(0.0)
    without, behind = np.median(spent_us[False]), np.median(spent_us[True])
    print(f"a search: {without:.0f} us without the gate, {behind:.0f} us with it ({behind / without - 1:+.1%})")


if __name__ == "__main__":
    asyncio.run(main())
