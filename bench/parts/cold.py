"""What reads cost with an empty cache, behind S3's latency and beside LanceDB: `make bench PART=cold`.

A server runs on MinIO behind a proxy that counts requests, round trips and bytes. Those of the collection's files are
reported. The indexed rows stay in bench/.cache for the next run; 300,000 need 12 GB of disk.
"""

from __future__ import annotations

import argparse
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
from pymilvus import DataType
from tests.support.services import BUCKET, start_minio

import elanus
from bench.cold.corpus import BATCH_ROWS, QUERIES, Corpus
from bench.cold.lance_peer import LancePeer, start_peer
from bench.cold.server import SEGMENT_ROWS, BucketServer, Collection
from bench.compare.cli import FULL_DATA, SAMPLE
from bench.support.environment import CACHE, compile_kernel
from bench.support.latency_proxy import LatencyProxy, Traffic
from bench.support.results import print_row, print_table

DATA_PATHS: Final = "/collection/|/spill/|lance"
ROW_BYTES: Final = 3_500
PARTITIONS: Final = 64
FLUSHED_ROWS: Final = 20_000
UNFLUSHED_WRITES: Final = 200
SECTIONS: Final = ("reads", "default", "transfers", "takeover")
SCRATCH: Final = "scratch"
BACKUP: Final = "backup"


def describe(traffic: Traffic) -> str:
    """Return a table cell."""
    return f"{traffic.mb:,.2f} / {len(traffic)} / {traffic.round_trips}"


class Benchmark:
    """The systems, and a method for each of `SECTIONS` that prints its table."""

    def __init__(self, options: argparse.Namespace, stack: ExitStack) -> None:
        self._options = options
        self._stack = stack
        directory = self._directory = options.directory.resolve() / f"{options.data.stem}-{options.rows}"
        bucket = directory / "minio" / BUCKET
        for outdated in [directory] if options.rebuild else [bucket / SCRATCH, bucket / BACKUP]:
            shutil.rmtree(outdated, ignore_errors=True)
        directory.mkdir(parents=True, exist_ok=True)
        store = start_minio(directory)
        stack.callback(store.kill)
        self._proxy = LatencyProxy(store.port)
        stack.callback(self._proxy.shutdown)
        self._corpus = Corpus(options.data, options.rows)
        ivf, hnsw, self._scratch = (
            BucketServer(directory, self._proxy.port, name) for name in ("ivf", "hnsw", SCRATCH)
        )
        for server in (ivf, hnsw, self._scratch):
            stack.callback(server.kill)
        self._ivf = Collection(ivf, self._corpus, "IVF_SQ8")
        self._hnsw = Collection(hnsw, self._corpus, "HNSW")

    def _build_once(self, name: str, system: Collection | LancePeer) -> None:
        marker = self._directory / f"{name}.built"
        if not marker.exists():
            system.build()
            marker.touch()

    def _measure(self, *calls: Callable[[], object]) -> Traffic:
        with self._proxy.record(self._options.slowdown, DATA_PATHS) as traffic:
            for call in calls:
                assert call() != [], "a read returned no rows"
        self._trace(traffic)
        return traffic

    def _trace(self, traffic: Traffic) -> None:
        requests = sorted(traffic) if self._options.trace else []
        for start_s, end_s, method, path, size_bytes in requests:
            print(f"{start_s - requests[0].start_s:7.2f} {end_s - start_s:5.2f} {size_bytes:9} {method} {path}")

    def _measure_cold(self, system: Collection | LancePeer, read: Callable[[], object]) -> str:
        """Measure the load and the first read as one, since each system divides the work between them differently."""
        system.empty_cache()
        return describe(self._measure(system.load, read))

    def _measure_recall(self, system: Collection | LancePeer) -> str:
        return f"{self._corpus.measure_recall([system.search(number) for number in range(QUERIES)]):.3f}"

    def reads(self) -> None:
        """Measure the first reads with an IVF index."""
        ours = self._ivf
        self._build_once("ivf", ours)
        systems: list[Collection | LancePeer] = [ours]
        if not self._options.no_peer:
            systems.append(self._stack.enter_context(start_peer(self._proxy.port, self._corpus)))
            self._build_once("lance", systems[1])
        blanks = [""] * (len(systems) - 1)
        print_table(["IVF_SQ8, with the load: MB / requests / round trips", *("Elanus", "LanceDB")[: len(systems)]])
        print_row("get", *(self._measure_cold(system, system.get) for system in systems))
        print_row("failover and first get", describe(self._measure(ours.server.restart, ours.get)), *blanks)
        print_row("search", *(self._measure_cold(system, system.search) for system in systems))
        print_row("… its recall", *map(self._measure_recall, systems))
        filtered = (self._measure_cold(system, partial(system.search, tenant=0)) for system in systems)
        print_row("search, 1 row in 300 passes", *filtered)
        print_row("BM25 search", *(self._measure_cold(system, system.search_text) for system in systems))
        ours.empty_cache(f"cluster.cache_bytes_max={ROW_BYTES * self._corpus.row_count // 4}")
        ours.load()
        ours.search_text()
        print_row(
            "… again, once loaded, with a cache of a quarter of the rows",
            describe(self._measure(ours.search_text)),
            *blanks,
        )

    def default(self) -> None:
        """Measure the first searches with the default index."""
        ours = self._hnsw
        self._build_once("hnsw", ours)
        print_table(["Default index, with the load: MB / requests / round trips", "Elanus"])
        print_row("search", self._measure_cold(ours, ours.search))
        # This cache holds the codes but no graph, which would otherwise take over.
        ours.empty_cache(f"cluster.cache_bytes_max={ROW_BYTES * min(self._corpus.row_count, SEGMENT_ROWS) // 4}")
        ours.load()
        print_row("… its recall, without the graph", self._measure_recall(ours))
        print_row("search, 1 row in 300 passes", self._measure_cold(ours, partial(ours.search, tenant=0)))

    def transfers(self) -> None:
        """Measure a flush, a backup to another prefix, and its restore to another server."""
        self._build_once("ivf", self._ivf)
        self._ivf.empty_cache()
        source, target, url = self._ivf.server, self._scratch, f"s3://{BUCKET}/{BACKUP}"
        target.restart()
        schema = target.client.create_schema()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("tenant", DataType.INT64, is_partition_key=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=8)
        target.client.create_collection("parts", schema=schema, num_partitions=PARTITIONS)
        keys = np.arange(50 * PARTITIONS)
        elanus.write(
            target.client, "parts", {"id": keys, "tenant": keys, "vector": np.ones((len(keys), 8), np.float32)}
        )
        print_table(["Transfer", "MB / requests / round trips", "MB/s, in modelled store time"])
        flush = self._measure(partial(target.client.flush, "parts"))
        print_row(f"flush of {PARTITIONS} partitions", describe(flush), "")
        target.client.drop_collection("parts")
        backup = self._measure(partial(source.run_command, "backup", url, "--from", source.uri))
        size_mb = Traffic(request for request in backup if request.method == "PUT").mb
        print_row(f"backup of {size_mb:,.0f} MB", describe(backup), f"{size_mb / backup.store_s:.0f}")
        restore = self._measure(partial(target.run_command, "restore", url, "--to", target.uri))
        print_row("its restore", describe(restore), f"{size_mb / restore.store_s:.0f}")
        target.client.drop_collection(Collection.name)

    def takeover(self) -> None:
        """Kill a server that has unflushed writes, and time another's start and first search. Warmup is on."""
        server, row_count = self._scratch, FLUSHED_ROWS + UNFLUSHED_WRITES
        vectors = np.random.default_rng(0).random((row_count, 128), np.float32)
        server.restart()
        server.client.create_collection("live", vectors.shape[1], consistency_level="Strong")
        elanus.write(server.client, "live", {"id": np.arange(FLUSHED_ROWS), "vector": vectors[:FLUSHED_ROWS]})
        server.client.flush("live")
        while server.client.describe_index("live", "vector")["indexed_rows"] < FLUSHED_ROWS:
            time.sleep(0.2)
        for key in range(FLUSHED_ROWS, row_count):
            server.client.insert("live", {"id": key, "vector": vectors[key]})
        server.kill()
        with self._proxy.record(1.0, SCRATCH) as traffic:
            start_s = time.monotonic()
            server.restart()
            (hits,) = server.client.search("live", [vectors[-1]], limit=1)
            elapsed_s = time.monotonic() - start_s
        self._trace(traffic)
        assert hits[0]["id"] == row_count - 1
        assert server.client.query("live", "", ["count(*)"])[0]["count(*)"] == row_count
        print_table(["After a kill", "MB / requests / round trips", "Modelled store time, s", "Elapsed, s"])
        print_row("start and first search", describe(traffic), f"{traffic.store_s:.1f}", f"{elapsed_s:.1f}")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.parts.cold", description=__doc__)
    parser.add_argument("--rows", type=int, default=300_000, help=f"a multiple of {BATCH_ROWS} (%(default)s)")
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--only", nargs="+", choices=SECTIONS, default=SECTIONS)
    parser.add_argument("--directory", type=Path, default=CACHE / "cold", help="where the built data is kept")
    parser.add_argument("--rebuild", action="store_true", help="discard the data of earlier runs")
    parser.add_argument("--no-peer", action="store_true", help="leave LanceDB out")
    parser.add_argument(
        "--slowdown",
        type=float,
        default=10.0,
        help="multiplies the latency while counting, so that concurrent requests overlap on any machine (%(default)s)",
    )
    parser.add_argument("--trace", action="store_true", help="print each request's start, duration and size")
    options = parser.parse_args(arguments)
    if options.rows <= 0 or options.rows % BATCH_ROWS:
        parser.error(f"--rows must be a positive multiple of {BATCH_ROWS}")
    compile_kernel()
    with ExitStack() as stack:
        benchmark = Benchmark(options, stack)
        for section in options.only:
            getattr(benchmark, section)()


if __name__ == "__main__":
    main()
