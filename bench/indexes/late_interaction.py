"""MAX_SIM's time and recall, on the vector lists of the documents benchmark."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import numpy as np
import pyarrow as pa

from bench.documents.calls import draw_calls, measure_recall
from bench.documents.corpus import TOKEN_DIMENSIONS, Corpus
from bench.indexes.workload import CORES, Search, map_parts, prepare_search, time_in_turns
from bench.support.results import print_row, print_table
from bench.support.workload import K
from elanus.index import registry
from elanus.index.autoindex import HNSW_PARAMS
from elanus.index.columns.vector_arrays import MultiVectors, pack_vector_array_queries
from elanus.index.contract import ResolvedIndex, VectorIndex
from elanus.index.planner import Scorer
from elanus.index.segment_build import build_for_segment
from elanus.model.types import DataType, Metric

CHUNKS: Final = 105_000
QUERIES: Final = 100
METRIC: Final = Metric.MAX_SIM_COSINE


def report_max_sim(data: Path) -> None:
    """Print the table."""
    corpus = Corpus(data, CHUNKS)
    column = MultiVectors(pa.array([tokens.tobytes() for tokens in corpus.tokens], pa.large_binary()), TOKEN_DIMENSIONS)
    file = build_for_segment(ResolvedIndex("HNSW", METRIC, dict(HNSW_PARAMS), needs_file=True), column, CORES)
    graph = registry.load(map_parts(file.parts))
    calls = draw_calls(corpus, "MAX_SIM, 32 x 32 vectors", QUERIES)
    lists = [np.array(call.vector, np.float32).tobytes() for call in calls]
    queries = pack_vector_array_queries(lists, DataType.FLOAT_VECTOR)

    def prepare(index: VectorIndex | None, params: dict[str, Any]) -> Search:
        return prepare_search(Scorer(index, column), K, METRIC, params)

    searches = {
        "The default": prepare(graph, {}),
        "`retrieval_ann_ratio` 3": prepare(graph, {"retrieval_ann_ratio": 3.0}),
        "Without an index": prepare(None, {}),
    }
    print_table([f"MAX_SIM, {len(column):,} rows of 32 vectors", "ms", "Recall@10"])
    for (label, search), time_us in zip(searches.items(), time_in_turns([*searches.values()], queries), strict=True):
        answers = [map(str, search(query[None])[0]) for query in queries]
        print_row(label, f"{time_us / 1000:.1f}", f"{measure_recall(corpus, calls, answers):.3f}")
