"""The object store WAL compared with the bare store: `make bench PART=object_wal`.

Without `--store`, it starts a one-node Ceph gateway in memory. Otherwise credentials come from the usual environment
variables. It measures:

- Latency: single appends against puts of the same bytes. Goal: a mean of at most 1.5 puts.
- Bandwidth: concurrent appends against puts at the store's best concurrency. Goal: at least 70%.
- Recovery: opening and replaying 10,000 slots against reading them sequentially.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from bench.support.environment import ROOT
from elanus.app.config.store_urls import open_objects
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.model.channel import ORIGIN
from elanus.objects import paths
from elanus.objects.store import ObjectStore
from elanus.wal.object_store.format import Key, encode_data
from elanus.wal.object_store.log import ObjectLog

PCHANNEL = "elanus-dml_0"
RECORD_BYTES = 1024
LARGE_BYTES = 1 << 20
SLOT_BYTES = 4 << 20
PARALLEL = (4, 8, 16)


async def confirmed() -> None:
    """Confirm the term, which no other process contests."""


async def latency(runtime: Runtime, store: ObjectStore, count: int) -> tuple[float, float]:
    """Return the mean seconds of an append and of a put, measured alternately."""
    writer = await ObjectLog(runtime, store, merges_slots=False).open(PCHANNEL, 1, ORIGIN, confirmed)
    acks, puts = [], []
    for number in range(count):
        data = os.urandom(RECORD_BYTES)
        acks.append(await timed(writer.append([data])))
        puts.append(await timed(store.put(f"bare/{number}", data)))
        await asyncio.sleep(0.002)
    return statistics.mean(acks), statistics.mean(puts)


async def timed(work: Awaitable[object]) -> float:
    start_s = time.perf_counter()
    await work
    return time.perf_counter() - start_s


async def bandwidth(runtime: Runtime, store: ObjectStore, seconds: float) -> tuple[float, dict[int, float]]:
    """Return the MB/s of large appends, and of bare puts of full slots by concurrency, measured alternately."""
    writer = await ObjectLog(runtime, store, merges_slots=False).open("elanus-dml_1", 1, ORIGIN, confirmed)
    data, slot = os.urandom(LARGE_BYTES), os.urandom(SLOT_BYTES)
    numbers = iter(range(1 << 30))

    async def put() -> int:
        await store.put(f"wide/{next(numbers)}", slot)
        return SLOT_BYTES

    async def append() -> int:
        await writer.append([data])
        return LARGE_BYTES

    bare: dict[int, list[float]] = {parallel: [] for parallel in PARALLEL}
    log = []
    for _ in range(2):
        for parallel in PARALLEL:
            bare[parallel].append(await rate(put, parallel, seconds))
        log.append(await rate(append, 64, seconds))
        await forget(store, "wide/")
    return statistics.mean(log), {parallel: statistics.mean(found) for parallel, found in bare.items()}


async def rate(work: Callable[[], Awaitable[int]], parallel: int, seconds: float) -> float:
    """Return the MB/s of `parallel` concurrent workers."""
    start_s = time.perf_counter()
    done = 0

    async def worker() -> None:
        nonlocal done
        while time.perf_counter() - start_s < seconds:
            moved = await work()  # `done += await ...` would lose the other workers' additions.
            done += moved

    await asyncio.gather(*(worker() for _ in range(parallel)))
    return done / 1e6 / (time.perf_counter() - start_s)


async def forget(store: ObjectStore, prefix: str) -> None:
    """Delete the objects under a prefix, since the store may be in memory."""
    for key in await store.list(prefix):
        await store.delete(key)


async def recovery(runtime: Runtime, store: ObjectStore, slots: int) -> tuple[float, float]:
    """Return the seconds to open and replay `slots` slots, and the seconds of one get."""
    pchannel = "elanus-dml_2"
    await ObjectLog(runtime, store, merges_slots=False).open(pchannel, 1, ORIGIN, confirmed)

    async def put(number: int) -> None:
        key = Key(1, number)
        await store.put(
            paths.log_slot(pchannel, *key), encode_data(pchannel, key, "bench", [[os.urandom(RECORD_BYTES)]])
        )

    for start in range(0, slots, 64):
        await asyncio.gather(*(put(number) for number in range(start, min(slots, start + 64))))
    gets = [await timed(store.get(paths.log_slot(pchannel, 1, number))) for number in range(0, slots, slots // 100)]
    start_s = time.perf_counter()
    log = ObjectLog(runtime, store, merges_slots=False)
    await log.open(pchannel, 2, ORIGIN, confirmed)
    count = 0
    async for _ in log.read(pchannel, ORIGIN):
        count += 1
    took_s = time.perf_counter() - start_s
    assert count == slots, count
    return took_s, statistics.mean(gets)


async def run(url: str, options: argparse.Namespace) -> None:
    runtime = real_runtime(lambda name, error: print(f"{name}: {error!r}"))
    store = await open_objects(runtime, url, os.environ)
    ack_s, put_s = await latency(runtime, store, options.count)
    print(
        f"low load    ack {1e3 * ack_s:.2f} ms, put {1e3 * put_s:.2f} ms: {ack_s / put_s:.2f} puts (goal 1.5)",
        flush=True,
    )
    log, bare = await bandwidth(runtime, store, options.seconds)
    best = max(bare.values())
    message = ", ".join(f"{parallel} in flight {found:.0f}" for parallel, found in bare.items())
    print(f"high load   log {log:.0f} MB/s, bare puts {message} MB/s: {100 * log / best:.0f} % (goal 70)", flush=True)
    took_s, get_s = await recovery(runtime, store, options.slots)
    print(f"recovery    {options.slots} slots in {took_s:.1f} s; one after another {options.slots * get_s:.1f} s")
    await runtime.stop_tasks()
    runtime.close()


def start_radosgw(directory: Path) -> str:
    """Start a gateway with a bucket and return its URL. Its process ids are in `directory`/*.pid."""
    import boto3  # Installed with moto in the dev extra.

    ports = []
    for _ in range(2):
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            ports.append(str(probe.getsockname()[1]))
    subprocess.run(
        [ROOT / "tools/one_node_radosgw.sh", directory, *ports], check=True, timeout=120, stdout=subprocess.DEVNULL
    )
    os.environ |= {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{ports[0]}",
        "AWS_ACCESS_KEY_ID": "AKTEST",
        "AWS_SECRET_ACCESS_KEY": "SKTEST-SECRET",
        "AWS_REGION": "us-east-1",
    }
    client = boto3.client("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL"], region_name="us-east-1")
    client.create_bucket(Bucket="bench")
    return "s3://bench/log"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.parts.object_wal", description=__doc__)
    parser.add_argument("--store", help="URL of an empty store (default: a Ceph gateway of its own)")
    # The local gateway holds 2 GiB and frees deleted objects late. Once full, it stops responding.
    parser.add_argument("--seconds", type=float, default=0.5, help="per measurement of bandwidth (%(default)s)")
    parser.add_argument("--count", type=int, default=400, help="appends for the latency (%(default)s)")
    parser.add_argument("--slots", type=int, default=10_000, help="slots to recover (%(default)s)")
    options = parser.parse_args(arguments)
    if options.store:
        asyncio.run(run(options.store, options))
        return
    with tempfile.TemporaryDirectory() as name:
        try:
            asyncio.run(run(start_radosgw(Path(name)), options))
        finally:
            for file in Path(name).glob("*.pid"):
                os.kill(int(file.read_text()), signal.SIGKILL)
            time.sleep(0.5)


if __name__ == "__main__":
    main()
