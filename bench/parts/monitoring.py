"""What monitoring costs at its default settings.

  python -m bench.parts.monitoring [COLLECTIONS]

Searches go straight to the dispatcher, without a socket, so the share is of the server's cheapest work. Each search
runs through three dispatchers in random order, because a machine's speed drifts. All times are CPU time. The background
searches that measure recall are off; `monitoring.recall_time_share` bounds them. The errors are two standard errors.
The cost of a histogram update is why Elanus has its own registry.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time
import timeit
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Final

import numpy as np
import prometheus_client

from bench.support.raw_calls import DIM, NAME, search_call
from bench.support.results import print_row, print_table
from elanus.app.config.monitoring import MonitoringSettings
from elanus.app.config.settings import ServerSettings, Settings, StorageSettings
from elanus.app.server.metrics import ServerMetrics
from elanus.app.server.standalone import Standalone
from elanus.app.server.telemetry import Telemetry
from elanus.base.telemetry.metrics import SECONDS_BUCKETS, Histogram
from elanus.model.caller import Caller
from elanus.model.requests import CreateCollectionRequest
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.testing.client import FIELDS, ID, Client
from elanus.wire.dispatch import RpcDispatcher

ROWS: Final = 5000
ROUNDS: Final = 3000
BLOCKS: Final = 10
WIDE_VECTOR: Final = FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": str(DIM)})
PLAIN_DIM: Final = 12


async def search_cost(server: Standalone, settings: Settings) -> None:
    """Print the CPU time of a search without any metrics, and what the call counters and the observer add to it."""
    rng, proxy, caller = np.random.default_rng(5), server.roles.proxy, Caller()
    vectors = (rng.standard_normal((ROWS, PLAIN_DIM)) @ rng.standard_normal((PLAIN_DIM, DIM))).astype(np.float32)
    client = Client(SimpleNamespace(proxy=proxy, sleep=asyncio.sleep), NAME, (ID, WIDE_VECTOR))
    await client.create(index_type="HNSW", metric="COSINE")
    await client.insert([{"id": row, "vector": vector} for row, vector in enumerate(vectors)])
    await client.flush()
    await client.wait_indexed()
    await asyncio.sleep(1)
    metrics = ServerMetrics(str)
    bare, counted, observed = (
        RpcDispatcher(proxy, server.runtime, report=print, observe=observe)
        for observe in (lambda *call: None, metrics.observe, metrics.observe)
    )
    observed.observer = Telemetry(server.runtime, server.events, settings, metrics).observer(proxy.resolve)
    dispatchers, requests = (bare, counted, observed), [search_call(one[None], 10).request for one in vectors[:50]]
    times_us = np.empty((ROUNDS, len(dispatchers)))
    gc.freeze()
    for turn in range(ROUNDS):
        request = requests[turn % len(requests)]
        await bare.handle_bytes(
            "Search", request, caller
        )  # The first run of a query is slower: its vectors are not cached.
        for position in rng.permutation(len(dispatchers)).tolist():
            began_s = time.process_time()
            await dispatchers[position].handle_bytes("Search", request, caller)
            times_us[turn, position] = 1e6 * (time.process_time() - began_s)
    assert metrics.client_requests()["Search"].errors == 0
    search_us = np.median(times_us[:, 0])
    print_row("A search without metrics", f"{search_us:.0f} µs")
    for name, with_it, without in (("counters by method", 1, 0), ("counters by collection", 2, 1), ("both", 2, 0)):
        added_us = np.median((times_us[:, with_it] - times_us[:, without]).reshape(BLOCKS, -1), axis=1)
        error_us = 2 * added_us.std(ddof=1) / BLOCKS**0.5
        print_row(f"Added by {name}", f"{added_us.mean():.1f} ± {error_us:.1f} µs")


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
    print_row(f"A status report of {count:,} collections", f"{np.median(reports_ms):.0f} ms")
    print_row(f"A scrape of their {len(page.splitlines()):,} lines", f"{np.median(scrapes_ms):.0f} ms")


def histogram_cost() -> None:
    """Print the cost of one observation, here and in the standard client."""
    standard = prometheus_client.Histogram("seconds", "", buckets=SECONDS_BUCKETS, registry=None)
    for name, observe in (("Elanus", Histogram(SECONDS_BUCKETS).observe), ("prometheus_client", standard.observe)):
        timer = timeit.Timer("observe(0.0003)", timer=time.process_time, globals={"observe": observe})
        print_row(f"A histogram update in {name}", f"{min(timer.repeat(5, 20_000)) / 20_000 * 1e6:.2f} µs")


async def main() -> None:
    """Measure and print."""
    print_table(["", "CPU time"])
    histogram_cost()
    with TemporaryDirectory() as directory:
        settings = Settings(
            storage=StorageSettings(data=directory),
            server=ServerSettings(port=0, metrics_port=-1),
            monitoring=MonitoringSettings(recall_sample_ratio=0),
        )
        server = await Standalone.start(settings)
        try:
            await search_cost(server, settings)
            await report_cost(server, int(sys.argv[1]) if sys.argv[1:] else 1000)
        finally:
            await server.stop(1.0)


if __name__ == "__main__":
    asyncio.run(main())
