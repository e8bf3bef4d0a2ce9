"""MAX_SIM's time and recall on real token vectors, beside qdrant-edge.

A file of token vectors is an `.npz` with `vectors` and `queries` (tokens, dimension), and the `bounds` and
`query_bounds` of each passage and query. Without one, the vector lists of the documents benchmark stand in.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa

from bench.compare.cli import FULL_DATA
from bench.documents.corpus import Corpus
from bench.indexes.workload import CORES, Search, map_parts, time_build, time_in_turns
from bench.support.environment import installed
from bench.support.results import print_row, print_table
from bench.support.workload import K
from elanus.index import registry
from elanus.index.autoindex import HNSW_PARAMS
from elanus.index.columns.vector_arrays import MultiVectors, pack_vector_array_queries, unpack_query
from elanus.index.contract import ResolvedIndex, RowMask, VectorIndex
from elanus.index.planner import Scorer, VectorSearch
from elanus.index.segment_build import build_for_segment
from elanus.index.sign_codes import SignCodes
from elanus.model.types import Metric

TOKENS: Final = FULL_DATA.with_name("colbert.npz")
CHUNKS: Final = 105_000
QUERIES: Final = 50
DEEP_K: Final = 100
GRAPH_VECTORS_MAX: Final = 150_000
"""A graph of more vectors takes minutes to build, and is left out."""
METRIC: Final = Metric.MAX_SIM_COSINE


class Passages(NamedTuple):
    """The vectors (tokens, dimension) of each row and of each query, as float32."""

    rows: list[np.ndarray]
    queries: list[np.ndarray]


class Contender(NamedTuple):
    """A way to search: `prepare(k, is_filtered)` returns its search. The filter passes the even rows."""

    name: str
    build_s: float
    prepare: Callable[[int, bool], Search]


def read_passages(tokens: Path, data: Path) -> Passages:
    """Read the file `tokens`, or else draw lists from the embeddings in `data`."""
    if not tokens.exists():
        corpus, rng = Corpus(data, CHUNKS), np.random.default_rng(0)
        return Passages(list(corpus.tokens), [np.array(corpus.draw_tokens(rng), np.float32) for _ in range(QUERIES)])
    with np.load(tokens) as file:
        rows = np.split(file["vectors"].astype(np.float32), file["bounds"][1:-1])
        return Passages(rows, np.split(file["queries"].astype(np.float32), file["query_bounds"][1:-1])[:QUERIES])


def list_own(rows: list[np.ndarray]) -> list[Contender]:
    """Build Elanus's indexes. The first contender is the exact scan."""
    column = MultiVectors(pa.array([tokens.tobytes() for tokens in rows], pa.large_binary()), rows[0].shape[1])
    even_rows = RowMask.of(np.arange(len(rows)) % 2 == 0)

    def build(index_type: str, params: dict[str, Any]) -> tuple[VectorIndex, float]:
        resolved = ResolvedIndex(index_type, METRIC, params, needs_file=True)
        file, build_s = time_build(partial(build_for_segment, resolved, column, CORES))
        return registry.load(map_parts(file.parts)), build_s

    def prepare(index: VectorIndex | None, params: dict[str, Any], k: int, is_filtered: bool) -> Search:
        scorer, mask = Scorer(index, column), even_rows if is_filtered else None

        def search(query: np.ndarray) -> np.ndarray:
            request = VectorSearch(query, k, METRIC, params)
            return scorer.plan(request, mask).run(request).rows

        return search

    codes, build_s = build(SignCodes.name, {})
    contenders = [
        Contender("Without an index", 0.0, partial(prepare, None, {})),
        Contender("AUTOINDEX", build_s, partial(prepare, codes, {})),
    ]
    if column.bounds[-1] <= GRAPH_VECTORS_MAX:
        graph, build_s = build("HNSW", dict(HNSW_PARAMS))
        narrow = {"retrieval_ann_ratio": 3.0}
        contenders.append(Contender("HNSW", build_s, partial(prepare, graph, {})))
        contenders.append(Contender("HNSW, `retrieval_ann_ratio` 3", build_s, partial(prepare, graph, narrow)))
    return contenders


@contextmanager
def open_qdrant(rows: list[np.ndarray]) -> Iterator[list[Contender]]:
    """Fill qdrant-edge, with binary quantization and no graph. Its build time includes the load."""
    edge, dimension = import_module("qdrant_edge"), rows[0].shape[1]
    max_sim = edge.MultiVectorConfig(edge.MultiVectorComparator.MaxSim)
    config = edge.EdgeConfig(
        vectors=edge.EdgeVectorParams(dimension, edge.Distance.Cosine, multivector_config=max_sim),
        wal_enabled=False,
        hnsw_config=edge.HnswIndexConfig(m=0, ef_construct=8, full_scan_threshold=10**7),
        quantization_config=edge.BinaryQuantizationConfig(always_ram=True),
        optimizers=edge.EdgeOptimizersConfig(default_segment_number=1, max_segment_size=10**8, indexing_threshold=1000),
    )

    def fill() -> None:
        for keys in np.array_split(np.arange(len(rows)), 1 + len(rows) // 200):
            points = [edge.Point(key, rows[key].tolist(), {"parity": key % 2}) for key in keys.tolist()]
            shard.update(edge.UpdateOperation.upsert_points(points))
        shard.update(edge.UpdateOperation.create_field_index("parity", edge.PayloadSchemaType.Integer))
        while shard.optimize():
            pass

    def prepare(quantization: dict[str, Any], k: int, is_filtered: bool) -> Search:
        params = edge.SearchParams(quantization=edge.QuantizationSearchParams(**quantization))
        is_even = edge.Filter(must=[edge.FieldCondition("parity", range=edge.RangeFloat(lt=1))])

        def search(query: np.ndarray) -> np.ndarray:
            nearest = edge.Query.Nearest(unpack_query(query[0], dimension).tolist())
            hits = shard.search(edge.SearchRequest(nearest, k, 0, is_even if is_filtered else None, params))
            return np.array([[hit.id for hit in hits]])

        search.read_cpu_s = time.process_time  # type: ignore[attr-defined]  # It searches on threads of its own.
        return search

    with TemporaryDirectory(prefix="elanus-qdrant-") as directory:
        shard = edge.EdgeShard.create(directory, config)
        try:
            _, build_s = time_build(fill)
            yield [
                Contender("qdrant-edge, exact", 0.0, partial(prepare, {"ignore": True})),
                Contender("qdrant-edge, 1 bit", build_s, partial(prepare, {"rescore": True, "oversampling": 10.0})),
            ]
        finally:
            shard.close()


def report_max_sim(data: Path, tokens: Path = TOKENS) -> None:
    """Print the table."""
    passages = read_passages(tokens, data)
    queries = pack_vector_array_queries([query.tobytes() for query in passages.queries])
    with ExitStack() as stack:
        contenders = list_own(passages.rows)
        if installed("qdrant-edge-py"):
            contenders += stack.enter_context(open_qdrant(passages.rows))
        columns = []
        for is_filtered in (False, True):
            times_us = time_in_turns([one.prepare(K, is_filtered) for one in contenders], queries)
            columns.append([f"{time_us / 1000:.1f}" for time_us in times_us])
        for k in (K, DEEP_K):
            hits = [list(map(one.prepare(k, False), queries[:, None])) for one in contenders]
            columns.append([f"{np.mean(list(map(np.isin, hits[0], found))):.3f}" for found in hits])
    title = f"MAX_SIM, {len(passages.rows):,} rows with {sum(map(len, passages.rows)):,} vectors"
    print_table([title, "Build, s", "ms", "ms if half pass", f"Recall@{K}", f"Recall@{DEEP_K}"])
    for contender, *cells in zip(contenders, *columns, strict=True):
        print_row(contender.name, f"{contender.build_s:.1f}", *cells)
