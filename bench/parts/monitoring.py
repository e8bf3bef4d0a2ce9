"""What monitoring costs at its default settings.

  python -m bench.parts.monitoring [COLLECTIONS]

Searches go straight to the dispatcher, without a socket, so the share is of the server's cheapest work. The two
dispatchers run in short alternating rounds, because a machine's speed drifts. All times are CPU time.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time
import timeit
from tempfile import TemporaryDirectory
from typing import Final

import numpy as np
import prometheus_client

from bench.support.raw_calls import DIM, ROWS, fill, search_call
from elanus.app.config.settings import ServerSettings, Settings, StorageSettings
from elanus.app.server.metrics import ServerMetrics
from elanus.app.server.standalone import Standalone
from elanus.app.server.telemetry import Telemetry
from elanus.base.telemetry.metrics import SECONDS_BUCKETS, Histogram
from elanus.model.caller import Caller
from elanus.model.requests import CreateCollectionRequest
from elanus.model.schema import CollectionSchema
from elanus.testing.client import FIELDS
from elanus.wire.dispatch import RpcDispatcher

ROUNDS: Final = 400
SEARCHES: Final = 25
PLAIN_DIM: Final = 12


async def search_cost(server: Standalone, settings: Settings) -> None:
    """Print the CPU time of a search without any metrics, and the ratio with all of them."""
    chance = np.random.default_rng(5)
    vectors = (chance.standard_normal((ROWS, PLAIN_DIM)) @ chance.standard_normal((PLAIN_DIM, DIM))).astype(np.float32)
    await asyncio.to_thread(fill, int(server.address.rpartition(":")[2]), vectors)
    await asyncio.sleep(2)
    proxy, metrics, caller = server.roles.proxy, ServerMetrics(str), Caller()
    bare = RpcDispatcher(proxy, server.runtime, report=print, observe=lambda *call: None)
    observed = RpcDispatcher(proxy, server.runtime, report=print, observe=metrics.observe)
    observed.observer = Telemetry(server.runtime, server.events, settings, metrics).observer(proxy.resolve)
    requests = [search_call(vectors[row : row + 1], 10).request for row in range(SEARCHES)]

    async def round_us(dispatcher: RpcDispatcher) -> float:
        began_s = time.process_time()
        for request in requests:
            await dispatcher.answer("Search", request, caller)
        return 1e6 * (time.process_time() - began_s) / SEARCHES

    gc.freeze()
    rounds = np.array([[await round_us(one) for one in (bare, observed, observed, bare)] for _ in range(ROUNDS // 2)])
    without, with_all = rounds[:, [0, 3]].mean(axis=1), rounds[:, [1, 2]].mean(axis=1)
    low, middle, high = np.percentile(with_all / without, (25, 50, 75))
    print(f"search: {np.median(without):.0f} us; with monitoring {middle:.3f} x (quartiles {low:.3f} to {high:.3f})")


async def report_cost(server: Standalone, count: int) -> None:
    """Print the CPU time of a status report and of a scrape with `count` more collections."""
    for number in range(count):
        schema = CollectionSchema(name=f"c{number}", fields=FIELDS)
        await server.roles.proxy.create_collection(CreateCollectionRequest(schema=schema))
    await asyncio.sleep(3)
    reports_ms, scrapes_ms = [], []
    for _ in range(9):
        began_s = time.process_time()
        await server.roles.proxy.status_report()
        reported_s = time.process_time()
        await server.collect_metrics()
        page = server.metrics()
        reports_ms.append(1000 * (reported_s - began_s))
        scrapes_ms.append(1000 * (time.process_time() - reported_s))
    print(f"{count} collections: status {np.median(reports_ms):.0f} ms, scrape {np.median(scrapes_ms):.0f} ms", end="")
    print(f" for {len(page.splitlines())} lines")


def histogram_cost() -> None:
    """Print the cost of one observation, here and in the standard client."""
    standard = prometheus_client.Histogram("seconds", "", buckets=SECONDS_BUCKETS, registry=None)
    for name, observe in (("own", Histogram(SECONDS_BUCKETS).observe), ("prometheus_client", standard.observe)):
        timer = timeit.Timer("observe(0.0003)", timer=time.process_time, globals={"observe": observe})
        print(f"histogram, {name}: {min(timer.repeat(5, 20_000)) / 20_000 * 1e6:.2f} us")


async def main() -> None:
    """Measure and print."""
    histogram_cost()
    with TemporaryDirectory() as folder:
        settings = Settings(storage=StorageSettings(data=folder), server=ServerSettings(port=0, metrics_port=-1))
        server = await Standalone.start(settings)
        try:
            await search_cost(server, settings)
            await report_cost(server, int(sys.argv[1]) if sys.argv[1:] else 1000)
        finally:
            await server.stop(1.0)


if __name__ == "__main__":
    asyncio.run(main())
