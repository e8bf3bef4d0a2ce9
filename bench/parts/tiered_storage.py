"""What searches cost in a store that is larger than its cache, beside LanceDB: `make bench PART=tiered_storage`.

A cluster on MinIO holds rows of 768 dimensions under the default index, in six partitions of one segment each. For each
size of cache it gets new query nodes, whose requests are counted once their caches have settled. No query repeats.
LanceDB searches the same rows in the same bucket, with as much memory for its index cache, and with the fewest probes
that reach the recall. The exit code is 0 if the recall held, the caches kept to their limit, and no process was killed.

Further rows have larger searches, a top 10 beside a search iterator, and two stores with caches of their own: learned
sparse vectors, and 64 segments. `--only-larger` measures just these, and the plain top 10.

It takes about an hour. `--brief` takes three minutes, with 90 MiB.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from pymilvus import AnnSearchRequest, DataType, Function, FunctionType, RRFRanker
from tests.support.releases import PACKAGE, previous_release

import elanus
from bench.cold.cluster import Cluster
from bench.cold.corpus import LISTS, TENANTS, Corpus, K
from bench.cold.lance_peer import LancePeer, start_peer
from bench.cold.special_stores import SPARSE_ENTRIES, SPARSE_QUERY_TERMS, draw_sparse, fill_segments, find_sparse_truth
from bench.compare.cli import FULL_DATA, SAMPLE
from bench.support.environment import compile_kernel
from bench.support.latency_proxy import Traffic
from bench.support.results import print_row, print_table

MIB: Final = 1 << 20
SEGMENTS: Final = 6
LARGE: Final = "large"
DATA_PATHS: Final = "/segments/|lance"
TIMEOUT_S: Final = 3600.0
RECALL_MIN: Final = 0.95
"""The recall below which a run fails."""
PEER_RECALL: Final = 0.99
QUIET_S: Final = 3.0
"""The caches have settled once they have fetched nothing for this long."""
HEATING_ROUNDS: Final = 24
"""A file displaces others once it is used four times as often, and those have been searched in seven rounds."""
WRITTEN_ROWS_PER_S: Final = 100
HOT_PARTITION: Final = 3
EXCLUDED_ROWS: Final = 200
"""The nearest rows that the `range_filter` excludes."""
MEMBER_RANK_MAX: Final = 256
"""A group that need not be full has its members among this many nearest rows."""
BLOCKS_BYTES_MAX: Final = 300_000
"""Beside an iterator, a smaller request counts as a search's."""
COLUMN_S: Final = 2.0
"""Beside an iterator, the link is so slow that a segment's vectors take this long, as large ones do on a fast link."""
SPARSE_SHARE, SPARSE_SEGMENTS, SPARSE_SEGMENT_ROWS = 0.2, 4, 6000
MANY_SHARE, MANY_SEGMENTS, MANY_SEGMENT_ROWS = 0.5, 64, 1100


class Search(NamedTuple):
    """One query with its filter and further options, and the keys of its true hits.

    Of several queries, the keys of the i-th are increased by i times the number of rows.
    """

    vector: Any
    filter: str
    truth: np.ndarray
    options: Mapping[str, Any] = {}


class Figures(NamedTuple):
    """Means for one search, except for the median `round_trips` and `latency_ms`. Hedges are not among the GETs."""

    gets: float
    mib: float
    round_trips: float
    hedges: float
    latency_ms: float
    recall: float

    def as_cells(self) -> list[str]:
        recall = "" if np.isnan(self.recall) else f"{self.recall:.3f}"
        round_trips = "" if np.isnan(self.round_trips) else f"{self.round_trips:.0f}"
        mib = f"{self.mib:.2f}" if 0 < self.mib < 0.1 else f"{self.mib:.1f}"
        costs = f"{self.gets:,.0f}", mib, round_trips, f"{self.hedges:.1f}"
        return [*costs, f"{self.latency_ms:,.0f}", recall]


class Workload:
    """The searches of each kind. No two have the same vector."""

    def __init__(self, corpus: Corpus, count: int) -> None:
        self._corpus = corpus
        self._seeds = itertools.count(10**9 + 1)
        keys = np.arange(corpus.row_count)
        tenants = keys % TENANTS
        self.plain = self._draw([("", keys >= 0)] * count)
        self.tenth = self._draw([(f"tenant < {TENANTS // 10}", tenants < TENANTS // 10)] * count)
        self.tenant = self._draw([(f"tenant == {number}", tenants == number) for number in range(count)])
        self.beside_writes = self._draw([("", keys >= 0)] * count)
        self.hot = self._draw([("", keys * SEGMENTS // corpus.row_count == HOT_PARTITION)] * count)
        self.warming = self._draw([("", keys >= 0)] * count)
        self.beside_iterator = self._draw([("", keys >= 0)] * count)
        self.texts = [text.partition(". ")[0] for text in next(corpus.batches())["text"][:count].to_pylist()]

    def draw_unchecked(self, count: int) -> list[Search]:
        """Return searches whose recall is not measured."""
        return [Search(vector, "", np.empty(0)) for vector in self._corpus.draw_vectors(next(self._seeds), count)]

    def draw_larger(self, count: int) -> dict[str, list[Search]]:
        """Return this many searches of each kind that is larger than a top K."""
        vectors = self._corpus.draw_vectors(next(self._seeds), count * (4 + K))
        kinds = defaultdict[str, list[Search]](list)
        for own in np.split(vectors, count):
            scores = self._corpus.score(own)
            order = np.argsort(-scores, axis=1)
            kinds["top 100"].append(Search(own[0], "", order[0, :100], {"limit": 100}))
            truth = order[4:, :K] + self._corpus.row_count * np.arange(K)[:, None]
            kinds["ten queries"].append(Search(own[4:], "", truth.ravel()))
            for line, (label, size) in enumerate([("ten groups", 1), ("ten groups of three", 3)], 1):
                options = {"group_by_field": "tenant", "group_size": size}
                kinds[label].append(Search(own[line], "", _find_groups(order[line, :MEMBER_RANK_MAX], size), options))
            boundary = float(scores[3, order[3, EXCLUDED_ROWS - 1 : EXCLUDED_ROWS + 1]].mean())
            options = {"search_params": {"params": {"radius": -1.0, "range_filter": boundary}}}
            truth = order[3, EXCLUDED_ROWS : EXCLUDED_ROWS + K]
            kinds[f"range_filter past {EXCLUDED_ROWS} rows"].append(Search(own[3], "", truth, options))
        return kinds

    def _draw(self, filters: Sequence[tuple[str, np.ndarray]]) -> list[Search]:
        vectors = self._corpus.draw_vectors(next(self._seeds), len(filters))
        scores = self._corpus.score(vectors)
        return [
            Search(vector, text, np.argpartition(np.where(passes, -line, np.inf), K)[:K])
            for vector, line, (text, passes) in zip(vectors, scores, filters, strict=True)
        ]


def _find_groups(nearest: np.ndarray, size: int) -> np.ndarray:
    """Return the best `size` keys of each of the best K tenants among the `nearest` keys."""
    groups = defaultdict[int, list[int]](list)
    for key in nearest.tolist():
        groups[key % TENANTS].append(key)
    return np.concatenate([keys[:size] for keys in groups.values()][:K])


def create_collection(client: Any, name: str, dimension: int) -> None:
    schema, indexes = client.create_schema(), client.prepare_index_params()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("tenant", DataType.INT64)
    schema.add_field("text", DataType.VARCHAR, max_length=4000, enable_analyzer=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=dimension)
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["terms"]))
    indexes.add_index("vector", "AUTOINDEX", metric_type="COSINE")
    indexes.add_index("terms", "SPARSE_INVERTED_INDEX", metric_type="BM25")
    client.create_collection(name, schema=schema)
    client.create_index(name, indexes, timeout=TIMEOUT_S)


class Benchmark:
    """The cluster with its rows."""

    def __init__(self, cluster: Cluster, corpus: Corpus, options: argparse.Namespace) -> None:
        self._cluster = cluster
        self._client = cluster.client
        self._corpus = corpus
        self._options = options
        self._workload = Workload(corpus, options.queries)
        self._column_bytes = 4 * corpus.dimension * corpus.row_count // SEGMENTS
        self._small_names = [f"small_{number}" for number in range(options.small)]

    def fill(self) -> None:
        """Write and index all collections."""
        client, corpus = self._client, self._corpus
        create_collection(client, LARGE, corpus.dimension)
        segment_rows = corpus.row_count // SEGMENTS
        rows = corpus.read_rows()
        for number in range(SEGMENTS):
            client.create_partition(LARGE, f"p{number}")
            elanus.write(client, LARGE, rows.slice(number * segment_rows, segment_rows), partition=f"p{number}")
            client.flush(LARGE, timeout=TIMEOUT_S)
        for name in self._small_names:
            create_collection(client, name, corpus.dimension)
            elanus.write(client, name, rows.slice(0, self._options.small_rows))
            client.flush(name, timeout=TIMEOUT_S)
        while any(client.describe_index(LARGE, name)["pending_index_rows"] for name in client.list_indexes(LARGE)):
            time.sleep(1)

    def measure_store(self, source: Path, name: str = LARGE) -> int:
        """Return the bytes of a collection's files that searches may read, by loading them all."""
        self._cluster.replace_query_nodes(1, source, 1 << 40)
        with self._cluster.proxy.record(0, DATA_PATHS) as traffic:
            self._client.load_collection(name, timeout=TIMEOUT_S)
            self._wait_until_quiet()
        self._client.release_collection(name)
        return round(1e6 * traffic.mb)

    def measure_cache(self, source: Path, cache_bytes: int, node_count: int) -> Iterator[tuple[str, Figures]]:
        """Yield the figures of each kind of search on new query nodes."""
        client, workload = self._client, self._workload
        self._cluster.replace_query_nodes(node_count, source, cache_bytes)
        client.load_collection(LARGE, timeout=TIMEOUT_S)
        self._settle(partial(self._search, LARGE), workload.warming)
        for label, searches in self._list_filters():
            yield label, self._measure(partial(self._search, LARGE), searches)
        if not (self._options.only_filters or self._options.brief):
            for label, searches in workload.draw_larger(max(2, self._options.queries // 3)).items():
                yield label, self._measure(partial(self._search, LARGE), searches)
            if self._column_bytes < cache_bytes / node_count:  # A larger column exceeds the cache's limit.
                yield "beside an iterator; the longest", self._measure_beside_iterator()
        if not (self._options.only_filters or self._options.only_larger):
            hybrid = partial(self._search_hybrid, itertools.cycle(workload.texts))
            self._settle(hybrid, workload.draw_unchecked(self._options.queries))
            yield "hybrid, with texts", self._measure(hybrid, workload.draw_unchecked(self._options.queries))
            with self._repeating(self._write, 1.0):
                yield "beside writes", self._measure(partial(self._search, LARGE), workload.beside_writes)
            hot = partial(self._search, LARGE, partition_names=[f"p{HOT_PARTITION}"])
            self._settle(hot, workload.draw_unchecked(HEATING_ROUNDS * self._options.queries))
            self._settle(hot, workload.draw_unchecked(self._options.queries))  # The vectors follow the graph.
            yield "one hot partition", self._measure(hot, workload.hot)
            yield from self._measure_small()
        client.release_collection(LARGE)

    def measure_peer(self, peer: LancePeer, cache_bytes: int) -> Iterator[tuple[str, Figures]]:
        """Yield LanceDB's figures, each with the fewest probes that reach `PEER_RECALL`, or with all."""
        for label, searches in self._list_filters():
            peer.load(cache_bytes)
            probes = 8
            while True:
                search = partial(_search_peer, peer, probes)
                recall = np.mean([np.isin(one.truth, search(one)).mean() for one in searches])
                if recall >= PEER_RECALL or probes == LISTS:
                    break
                probes *= 2
            peer.load(cache_bytes)  # It must not have seen the queries.
            for one in self._workload.warming:
                search(one)
            yield f"{label}, {probes} probes", self._measure(search, searches)

    def _list_filters(self) -> list[tuple[str, list[Search]]]:
        workload = self._workload
        filters = [("plain", workload.plain), ("a tenth passes", workload.tenth), ("1 in 300", workload.tenant)]
        return filters[:1] if self._options.only_larger else filters

    def _measure_beside_iterator(self) -> Figures:
        """Repeat a top K while an iterator reads its first page. The latency is the longest, and not the median."""
        proxy = self._cluster.proxy
        (first,) = self._workload.draw_unchecked(1)
        self._settle(partial(self._search, LARGE), self._workload.draw_unchecked(self._options.queries))
        searches = iter(self._workload.beside_iterator)
        latencies_ms, recalls = [], []
        hedges_before = self._cluster.count_hedges()

        def search() -> None:
            one = next(searches, None) or self._workload.draw_unchecked(1)[0]
            begun_s = time.perf_counter()
            keys = self._search(LARGE, one)
            latencies_ms.append(1000 * (time.perf_counter() - begun_s))
            if len(one.truth):
                recalls.append(np.isin(one.truth, keys).mean())

        proxy.link_bytes_per_s = self._column_bytes / COLUMN_S
        with proxy.record(self._options.slowdown, DATA_PATHS) as traffic:
            search()
            with self._repeating(search, 0.1):
                self._client.search_iterator(LARGE, [first.vector], K, anns_field="vector", timeout=TIMEOUT_S).next()
        proxy.link_bytes_per_s = 0.0
        count = len(latencies_ms)
        blocks = Traffic(request for request in traffic if request.size_bytes < BLOCKS_BYTES_MAX)
        hedges = (self._cluster.count_hedges() - hedges_before) / count
        mib = blocks.mb * 1e6 / MIB / count
        return Figures(len(blocks) / count - hedges, mib, np.nan, hedges, max(latencies_ms), float(np.mean(recalls)))

    def measure_special_stores(self, source: Path) -> Iterator[tuple[float, str, Figures]]:
        """Write the stores of `special_stores`, and yield each cache's share, a label and the figures."""
        client, count = self._client, self._options.queries
        rng = np.random.default_rng(0)
        sparse = [draw_sparse(rng, SPARSE_ENTRIES) for _ in range(SPARSE_SEGMENTS * SPARSE_SEGMENT_ROWS)]
        fill_segments(client, "sparse", sparse, SPARSE_SEGMENTS)
        queries = [draw_sparse(rng, SPARSE_QUERY_TERMS) for _ in range(2 * count)]
        searches = [Search(query, "", find_sparse_truth(sparse, query)) for query in queries]
        yield SPARSE_SHARE, "sparse vectors", self._measure_alone(source, "sparse", SPARSE_SHARE, searches)

        def get(search: Search) -> list[int]:
            return [row["id"] for row in client.get("sparse", search.truth.tolist()) if row["vector"]]

        gets = [Search(None, "", np.array([key])) for key in rng.integers(len(sparse), size=count)]
        yield SPARSE_SHARE, "a get of a sparse vector", self._measure(get, gets)
        client.release_collection("sparse")

        dense = self._corpus.draw_vectors(1, MANY_SEGMENTS * MANY_SEGMENT_ROWS)
        fill_segments(client, "many", dense, MANY_SEGMENTS)
        vectors = self._corpus.draw_vectors(2, 2 * count)
        searches = [Search(vector, "", np.argsort(-(dense @ vector))[:K]) for vector in vectors]
        yield MANY_SHARE, f"{MANY_SEGMENTS} segments", self._measure_alone(source, "many", MANY_SHARE, searches)
        client.release_collection("many")

    def _measure_alone(self, source: Path, name: str, share: float, searches: Sequence[Search]) -> Figures:
        """Load a collection on a new query node. Half of the searches warm its cache, and the others are measured."""
        self._cluster.replace_query_nodes(1, source, round(share * self.measure_store(source, name)))
        self._client.load_collection(name, timeout=TIMEOUT_S)
        self._settle(partial(self._search, name), searches[::2])
        return self._measure(partial(self._search, name), searches[1::2])

    def _measure_small(self) -> Iterator[tuple[str, Figures]]:
        """Yield the latency in the small collections, and the requests for their files, while the large one is busy."""
        if not self._small_names:
            return
        names = itertools.cycle(self._small_names)
        for name in self._small_names:
            self._client.load_collection(name, timeout=TIMEOUT_S)
        count = 3 * len(self._small_names)
        self._settle(lambda one: self._search(next(names), one), self._workload.draw_unchecked(count))
        large_id = self._client.describe_collection(LARGE)["collection_id"]
        with self._repeating(lambda: self._search(LARGE, *self._workload.draw_unchecked(1)), 0.0):
            searches = self._workload.draw_unchecked(count)
            figures = self._measure(lambda one: self._search(next(names), one), searches, f"/collection/(?!{large_id})")
        yield f"{len(self._small_names)} small collections beside it", figures
        for name in self._small_names:
            self._client.release_collection(name)

    def _search(self, name: str, search: Search, **options: Any) -> list[int]:
        vectors = list(search.vector) if np.ndim(search.vector) == 2 else [search.vector]
        options = {"limit": K, **search.options, **options}
        results = self._client.search(name, vectors, search.filter, anns_field="vector", **options)
        return [hit["id"] + line * self._corpus.row_count for line, hits in enumerate(results) for hit in hits]

    def _search_hybrid(self, texts: Iterator[str], search: Search) -> list[int]:
        requests = [AnnSearchRequest([search.vector], "vector", {}, K), AnnSearchRequest([next(texts)], "terms", {}, K)]
        (hits,) = self._client.hybrid_search(LARGE, requests, RRFRanker(), K, ["text"])
        return [hit["id"] for hit in hits]

    def _write(self) -> None:
        """Upsert rows that are no query's hits."""
        keys = self._corpus.row_count + np.arange(WRITTEN_ROWS_PER_S)
        vectors = np.random.default_rng().standard_normal((len(keys), self._corpus.dimension), np.float32)
        rows = {"id": keys, "tenant": keys % TENANTS, "text": ["new"] * len(keys), "vector": vectors}
        elanus.write(self._client, LARGE, rows, upsert=True)

    @contextmanager
    def _repeating(self, call: Callable[[], object], pause_s: float) -> Iterator[None]:
        """Repeat a call on another thread during the block."""
        has_ended = threading.Event()

        def repeat() -> None:
            while not has_ended.wait(pause_s):
                call()

        thread = threading.Thread(target=repeat)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()

    def _settle(self, search: Callable[[Search], list[int]], searches: Sequence[Search]) -> None:
        """Run the searches, and wait for the prefetches that they start.

        Only a read starts prefetches, and at most once a second. A fast machine may run a half within that time, so
        the last search comes after a pause of its own.
        """
        for part in (searches[:-1:2], searches[1:-1:2], searches[-1:]):
            self._wait_until_quiet()
            for one in part:
                search(one)
        self._wait_until_quiet()

    def _wait_until_quiet(self) -> None:
        count = -1
        while count != len(self._cluster.proxy.requests):
            count = len(self._cluster.proxy.requests)
            time.sleep(QUIET_S)

    def _measure(
        self, search: Callable[[Search], list[int]], searches: Sequence[Search], paths: str = DATA_PATHS
    ) -> Figures:
        traffics: list[Traffic] = []
        latencies_ms, recalls = [], []
        hedges_before = self._cluster.count_hedges()
        for one in searches:
            with self._cluster.proxy.record(self._options.slowdown, paths) as traffic:
                begun_s = time.perf_counter()
                keys = search(one)
                latencies_ms.append(1000 * (time.perf_counter() - begun_s))
            assert len(keys) >= min(K, len(one.truth) or K)
            traffics.append(traffic)
            recalls.append(np.isin(one.truth, keys).mean() if len(one.truth) else np.nan)
        hedges = (self._cluster.count_hedges() - hedges_before) / len(searches)
        return Figures(
            max(0.0, statistics.mean(map(len, traffics)) - hedges),
            statistics.mean(traffic.mb for traffic in traffics) * 1e6 / MIB,
            statistics.median(traffic.round_trips for traffic in traffics),
            hedges,
            statistics.median(latencies_ms),
            float(np.mean(recalls)),
        )


def _search_peer(peer: LancePeer, probes: int, search: Search) -> list[int]:
    return peer.search_keys(search.vector, search.filter.replace("==", "="), probes)


def parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.parts.tiered_storage", description=__doc__)
    parser.add_argument("--rows", type=int, default=192_000, help=f"a multiple of {SEGMENTS} (%(default)s)")
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--shares", type=float, nargs="+", default=[1.3, 0.8, 0.4, 0.2, 0.1], help="of the store")
    parser.add_argument("--query-nodes", type=int, nargs="+", default=[1], help="which share the cache (%(default)s)")
    parser.add_argument("--memory-mb", type=int, default=0, help="the query nodes' memory; 0: no limit (%(default)s)")
    parser.add_argument("--small", type=int, default=20, help="small collections (%(default)s)")
    parser.add_argument("--small-rows", type=int, default=200, help="rows per small collection (%(default)s)")
    parser.add_argument("--queries", type=int, default=40, help="queries for each row of the table (%(default)s)")
    parser.add_argument("--slowdown", type=float, default=1.0, help="multiplies S3's latency (%(default)s)")
    parser.add_argument("--only-filters", action="store_true", help="only the plain and the filtered searches")
    parser.add_argument("--only-larger", action="store_true", help="only the larger searches and the further stores")
    parser.add_argument("--previous", action="store_true", help="also the previous release, which writes the files")
    parser.add_argument("--no-peer", action="store_true", help="leave LanceDB out")
    parser.add_argument("--brief", action="store_true", help="90 MiB and one size of cache")
    options = parser.parse_args(arguments)
    if options.brief:
        options.rows, options.shares, options.small, options.queries, options.no_peer = 18_000, [0.4], 2, 6, True
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table. Return 0 if every check passed."""
    options = parse_options(arguments)
    compile_kernel()
    corpus = Corpus(options.data, options.rows)
    faults = []
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="elanus-", ignore_cleanup_errors=True)))
        sources = {"Elanus": PACKAGE.parent}
        if options.previous:
            sources["Previous"] = previous_release(directory / "previous").parent
        writer = list(sources.values())[-1]
        cluster = Cluster(stack, directory, writer, options.memory_mb * MIB)
        benchmark = Benchmark(cluster, corpus, options)
        benchmark.fill()
        store_bytes = benchmark.measure_store(writer)
        peer = None if options.no_peer else stack.enter_context(start_peer(cluster.proxy.port, corpus))
        if peer is not None:
            peer.build()
        print(f"{options.rows:,} rows take {store_bytes / MIB:,.0f} MiB.")
        print_table(["Cache over store", "Top 10", "GETs", "MiB", "Round trips", "Hedges", "Median, ms", "Recall"])
        for share in options.shares:
            cache_bytes = round(share * store_bytes)
            for (name, source), node_count in itertools.product(sources.items(), options.query_nodes):
                title = f"{share}: {name}" + (f" on {node_count} nodes" if node_count > 1 else "")
                for label, figures in benchmark.measure_cache(source, cache_bytes, node_count):
                    print_row(title, label, *figures.as_cells())
                    if figures.recall < RECALL_MIN:
                        faults.append(f"the recall of '{label}' is {figures.recall:.3f}")
                for node in cluster.query_nodes:
                    excess = node.watch.most_bytes * node_count / cache_bytes
                    if excess > 1:
                        faults.append(f"a cache took {excess:.3f} of its limit")
                    if node.process.poll() is not None:
                        faults.append("a query node was killed")
            for label, figures in benchmark.measure_peer(peer, cache_bytes) if peer else ():
                print_row(f"{share}: LanceDB", label, *figures.as_cells())
        if not (options.only_filters or options.brief):
            for share, label, figures in benchmark.measure_special_stores(PACKAGE.parent):
                print_row(f"{share}: Elanus", label, *figures.as_cells())
                if figures.recall < RECALL_MIN:
                    faults.append(f"the recall of '{label}' is {figures.recall:.3f}")
    for fault in faults:
        print(f"Failed: {fault}")
    return 1 if faults else 0


if __name__ == "__main__":
    raise SystemExit(main())
