"""One million rows beside Milvus and pgvector, with ample memory and then in 1 GB.

Each builds a graph with its default parameters. Elanus also searches with its defaults, and each peer gets the least
`ef` that comes within `RECALL_TOLERANCE` of Elanus's recall, or else of its own best.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from pymilvus import MilvusException

from bench.compare.page import NAMES
from bench.millions.stores import Figures, Store
from bench.millions.workload import BUCKETS, DIMENSION, QUERIES, WARM_UP_QUERIES, Progress, Workload
from bench.parts.beyond_memory import Blends
from bench.support.environment import import_from
from bench.support.results import print_table
from bench.support.server_process import Launch, ServerDied
from bench.support.workload import Floats, Ints
from bench.systems.client import COLLECTION
from bench.systems.servers import ELANUS, MILVUS, POSTGRES
from elanus.index.autoindex import HNSW_PARAMS

SEARCHES: Final = {"Top 10": (10, False), "Top 100": (100, False), "Top 10 of 10 %": (10, True)}
EFS: Final = (10, 16, 24, 32, 48, 64, 100, 128, 192, 256, 384, 512, 768, 1000)
RECALL_TOLERANCE: Final = 0.005
LIMIT_BYTES: Final = 10**9
LOAD_S_MAX: Final = 300
QUIET_S: Final = 20
ONE_SEGMENT_MB: Final = 16_000


class MilvusStore(Store):
    """Milvus gets its graph after the compaction, so that it builds each row once.

    It compacts only indexed segments, so it has a FLAT index until then. It takes an `ef` only with an explicit HNSW
    index, which here has AUTOINDEX's parameters.
    """

    index_type = "FLAT"

    def create(self) -> None:
        super().create()
        self.client.release_collection(COLLECTION)

    def finish_load(self) -> None:
        super().finish_load()
        self.compact()
        self.client.drop_index(COLLECTION, *self.client.list_indexes(COLLECTION))
        graph = self.client.prepare_index_params("vector", index_type="HNSW", metric_type="COSINE", params=HNSW_PARAMS)
        self.client.create_index(COLLECTION, graph)


class PostgresStore(Store):
    """pgvector, with memory for its whole index, or a quarter of a limit as its buffers."""

    def _prepare_launch(self, limit_bytes: int) -> Launch:
        launch = self.system.launch(self.directory)
        buffers = f"{limit_bytes >> 22}MB" if limit_bytes else "6GB"
        settings = (
            f"shared_buffers={buffers}",
            "maintenance_work_mem=6GB",
            "max_wal_size=8GB",
            "hnsw.iterative_scan=strict_order",
        )
        return replace(launch, command=(*launch.command, *(f"--{setting}" for setting in settings)))

    def _connect(self, port: int) -> Any:
        import_from("postgres")
        import psycopg
        from pgvector import Vector
        from pgvector.psycopg import register_vector

        connection = psycopg.connect(host="127.0.0.1", port=port, user="bench", dbname="postgres", autocommit=True)
        register_vector(connection)
        self._vector, self._ef = Vector, 0
        return connection

    def create(self) -> None:
        columns = f"id int8 PRIMARY KEY, bucket int8, vector vector({DIMENSION}) STORAGE PLAIN"
        self.client.execute(f"CREATE TABLE {COLLECTION} ({columns})")

    def insert(self, keys: Ints, vectors: Floats) -> None:
        with self.client.cursor().copy(f"COPY {COLLECTION} FROM STDIN (FORMAT binary)") as copy:
            copy.set_types(["int8", "int8", "vector"])
            for key, vector in zip(keys.tolist(), vectors, strict=True):
                copy.write_row((key, key % BUCKETS, vector))

    def finish_load(self) -> None:
        self.client.execute(f"CREATE INDEX ON {COLLECTION} USING hnsw (vector vector_cosine_ops)")
        self.client.execute(f"VACUUM ANALYZE {COLLECTION}")
        self.client.execute("CHECKPOINT")

    def search(self, query: list[float], k: int, condition: str, ef: int) -> list[float]:
        if ef != self._ef:
            self._ef = ef
            self.client.execute(f"SET hnsw.ef_search = {ef}")
        statement = f"SELECT id, vector <=> %b FROM {COLLECTION} WHERE {condition or 'true'} ORDER BY 2 LIMIT {k}"
        rows = self.client.execute(statement, (self._vector(query),), prepare=True, binary=True)
        return [1 - distance for _, distance in rows]


def load(store: Store, workload: Workload) -> dict[str, float]:
    """Insert and index all rows. Return the seconds until all are indexed, and Elanus's builds of each row."""
    store.clear()
    next(workload.make_batches())  # The first batch prepares the others.
    with store.serving():
        store.create()
        start_s = time.perf_counter()
        for batch in workload.make_batches():
            store.insert(*batch)
        store.finish_load()
        load_s = time.perf_counter() - start_s
        store.wait_idle(QUIET_S)
        return {"load_s": load_s, "builds": store.count_indexed_rows() / workload.row_count}


def warm_up(store: Store, workload: Workload) -> None:
    """Wait until a server that has just started answers, and has ended its background work."""
    if store.system is not POSTGRES:
        store.client.load_collection(COLLECTION, timeout=LOAD_S_MAX)
    store.measure(workload, slice(WARM_UP_QUERIES), 100, ef=0 if store.system is ELANUS else 100)
    store.wait_idle(3)


def split_queries() -> dict[str, slice]:
    """Give each search queries of its own, so that none finds the pages of another in the cache."""
    return {label: slice(WARM_UP_QUERIES + number, QUERIES, len(SEARCHES)) for number, label in enumerate(SEARCHES)}


def choose_ef(measure: Callable[..., Figures], efs: Sequence[int], target: float) -> int:
    """Return the least `ef` whose recall is near the target, or else near the best of all."""
    recalls = {}
    for ef in efs:
        recalls[ef] = measure(ef=ef).recall
        if recalls[ef] >= target - RECALL_TOLERANCE:
            return ef
    return next(ef for ef in efs if recalls[ef] >= max(recalls.values()) - RECALL_TOLERANCE)


def search_in_memory(store: Store, workload: Workload, own: dict[str, Any] | None) -> dict[str, Any]:
    """Return the `ef` and the figures of each search, and the memory. `own` is that result for Elanus."""
    results: dict[str, Any] = {}
    with store.serving():
        warm_up(store, workload)
        for label, lines in split_queries().items():
            k, is_filtered = SEARCHES[label]
            measure = partial(store.measure, workload, lines, k, is_filtered=is_filtered)
            target = 0.0 if own is None else Figures(*own[label][1]).recall
            efs = [0] if own is None else [ef for ef in EFS if ef >= k]
            chosen = choose_ef(measure, efs, target)
            results[label] = chosen, measure(ef=chosen)
        return results | {"memory": store.server.pss_mib()}


def search_within_limit(store: Store, workload: Workload, in_memory: dict[str, Any]) -> dict[str, Any]:
    """Repeat the searches in `LIMIT_BYTES`. Return nothing if a peer cannot run in that."""
    results = {}
    try:
        with store.serving(LIMIT_BYTES):
            warm_up(store, workload)
            for label, lines in split_queries().items():
                (k, is_filtered), (ef, _) = SEARCHES[label], in_memory[label]
                results[label] = ef, store.measure(workload, lines, k, is_filtered=is_filtered, ef=ef)
    except (MilvusException, ServerDied) as error:
        if store.system is ELANUS:
            raise
        print(f"{store.system.name} does not run in {LIMIT_BYTES:,} bytes: {error}")
    return results


def compact(store: Store, loaded: dict[str, float]) -> dict[str, float]:
    """Merge all segments into one, and add that to the figures of the load."""
    with store.serving():
        start_s = time.perf_counter()
        store.compact(target_size=ONE_SEGMENT_MB)
        (segment,) = store.client.list_persistent_segments(COLLECTION)
        builds = store.count_indexed_rows() / segment.num_rows
        return {"load_s": loaded["load_s"] + time.perf_counter() - start_s, "builds": loaded["builds"] + builds}


def format_search(results: dict[str, Any], label: str) -> str:
    if label not in results:
        return "does not run"
    figures = Figures(*results[label][1])
    return f"{figures.median_ms:.1f} ({figures.recall:.3f})"


def run(options: argparse.Namespace, blends: Blends, progress: Progress) -> None:
    """Print the table."""
    workload = Workload(blends, progress, options.rows or 1_000_000)
    columns: dict[str, list[str]] = {}

    def add_column(title: str, store: Store, loaded: dict[str, float], own: dict[str, Any] | None) -> Any:
        name = f"{title}-{workload.name}"
        in_memory = progress.run_once(f"{name}-ample", partial(search_in_memory, store, workload, own))
        limited = progress.run_once(f"{name}-limited", partial(search_within_limit, store, workload, in_memory))
        builds = f"{loaded['builds']:.2f}" if own is None else ""
        columns[title] = [f"{loaded['load_s']:,.0f}", builds, f"{in_memory['memory']:,.0f}"]
        columns[title] += [format_search(results, label) for results in (in_memory, limited) for label in SEARCHES]
        return in_memory

    store = Store(ELANUS, progress.directory / f"elanus-{workload.name}")
    loaded = progress.run_once(store.directory.name, partial(load, store, workload))
    own = add_column("Elanus", store, loaded, None)
    compacted = progress.run_once(f"{store.directory.name}-compacted", partial(compact, store, loaded))
    add_column("Elanus in one segment", store, compacted, None)
    for choice, kind, system in (("milvus", MilvusStore, MILVUS), ("pgvector", PostgresStore, POSTGRES)):
        if choice in options.peers:
            peer = kind(system, progress.directory / f"{system.name}-{workload.name}")
            title = f"{NAMES[system.name]} {system.version()}"
            add_column(title, peer, progress.run_once(peer.directory.name, partial(load, peer, workload)), own)
    labels = ["Load and index, s", "Builds of each row", "Memory, MiB"]
    labels += [f"{label}{place}, ms (recall)" for place in ("", " in 1 GB") for label in SEARCHES]
    print_table([f"{workload.row_count:,} rows", *columns], zip(labels, *columns.values(), strict=True))
