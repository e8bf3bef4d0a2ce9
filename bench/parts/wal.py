"""Latency, throughput and recovery time of each kind of WAL: `make bench PART=wal`.

Name WALs by their `--wal` URLs, each with an unused prefix, and the object store with `--store`. Without them, it
starts a Ceph gateway in memory, and a Kafka and a Pulsar that sync each message. It measures:

- Acknowledgement: sequential small batches, as a channel appends them.
- Rows per second: batches of `ROWS` rows of 768 floats, `IN_FLIGHT` at a time.
- Recovery: a new owner opens the WAL and replays the small batches.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
from tests.support.services import BUCKET, Broker, Radosgw, free_port, s3_environment

from bench.parts.object_wal import confirmed, rate, timed
from bench.support.results import print_row, print_table
from elanus.app.config.store_urls import open_log, open_objects
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.model.channel import ORIGIN
from elanus.objects.store import ObjectStore
from elanus.wal.log import SharedLog

SMALL, LARGE = "elanus-dml_0", "elanus-dml_1"
RECORD_BYTES = 1024
ROWS, ROW_BYTES = 100, 768 * 4
IN_FLIGHT = 16


async def acknowledgements_ms(log: SharedLog, count: int) -> Sequence[float]:
    """Return the latency of each append."""
    writer = await log.open(SMALL, 1, ORIGIN, confirmed)
    return [1e3 * await timed(writer.append([os.urandom(RECORD_BYTES)])) for _ in range(count)]


async def rows_a_second(log: SharedLog, seconds: float) -> float:
    writer = await log.open(LARGE, 1, ORIGIN, confirmed)
    batch = os.urandom(ROWS * ROW_BYTES)

    async def append() -> int:
        await writer.append([batch])
        return len(batch)

    return 1e6 * await rate(append, IN_FLIGHT, seconds) / ROW_BYTES


async def recover(log: SharedLog, count: int) -> None:
    """Open the WAL and replay `count` batches."""
    await log.open(SMALL, 2, ORIGIN, confirmed)
    found = [position async for position, _ in log.read(SMALL, ORIGIN)]
    assert len(found) == count, f"{len(found)} of {count} batches were found"


async def measure(runtime: Runtime, url: str, objects: ObjectStore, options: argparse.Namespace) -> None:
    """Measure one WAL and print its table row."""
    log = open_log(runtime, url, objects, merges_slots=False)
    p50_ms, p99_ms = np.percentile(await acknowledgements_ms(log, options.batches), [50, 99])
    rows = await rows_a_second(log, options.seconds)
    recovery_s = await timed(recover(open_log(runtime, url, objects, merges_slots=False), options.batches))
    print_row(f"`{url.partition(':')[0]}://`", f"{p50_ms:.1f}", f"{p99_ms:.1f}", f"{rows:,.0f}", f"{recovery_s:.1f}")


async def run(urls: Sequence[str], options: argparse.Namespace) -> None:
    runtime = real_runtime(lambda name, error: print(f"{name}: {error!r}"))
    objects = await open_objects(runtime, options.store, os.environ)
    for url in urls:
        await measure(runtime, url, objects, options)
    await runtime.stop_tasks()
    runtime.close()


@contextmanager
def services() -> Iterator[tuple[str, list[str]]]:
    """Start an object store and both brokers. Yield the store's URL and the WAL URLs."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name, ExitStack() as stack:
        directory = Path(name)
        (directory / "store").mkdir()
        store = Radosgw(directory / "store")
        stack.callback(store.kill)
        kafka, pulsar = (
            Broker(script, directory / script, free_port(Broker.PORTS_EACH)) for script in ("kafka.sh", "pulsar.sh")
        )
        for broker in (kafka, pulsar):
            stack.callback(broker.kill)
        for broker in (kafka, pulsar):
            broker.wait_ready()
        client_url, admin_url = pulsar.said.split()
        os.environ |= s3_environment(store.port) | {"PULSAR_WEB_SERVICE_URL": admin_url}
        yield f"s3://{BUCKET}/bench", ["store://", f"kafka://{kafka.said}/bench", f"{client_url}/public/default/bench"]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.parts.wal", description=__doc__)
    parser.add_argument("url", nargs="*", help="logs to measure (default: one of each kind, started for it)")
    parser.add_argument("--store", help="URL of an object store with an unused prefix")
    parser.add_argument("--batches", type=int, default=10_000, help="small batches (%(default)s)")
    parser.add_argument("--seconds", type=float, default=3.0, help="seconds of large batches (%(default)s)")
    options = parser.parse_args(arguments)
    if bool(options.url) != bool(options.store):
        parser.error("name logs and --store, or neither")
    print_table(["WAL", "Small write p50, ms", "p99, ms", "Rows/s", "Recovery, s"])
    if options.url:
        asyncio.run(run(options.url, options))
        return
    with services() as (options.store, urls):
        asyncio.run(run(urls, options))


if __name__ == "__main__":
    main()
