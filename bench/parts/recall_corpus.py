"""HNSW on the distributions of the recall corpus, beside faiss, without a server: `make bench PART=recall_corpus`.

Both graphs have AUTOINDEX's parameters. Each query is one call from Python on one thread, and times are CPU time.
Elanus's build includes its calibration, and its search is the planner's, with exact scores. It takes three minutes.
An index cannot foresee the queries marked †. A server learns their parameters from its samples, which is left out here.

The second table has the distributions of real embeddings, with the recall and the distances computed per query. Its
last column gives all queries the calibrated `ef`, as faiss needs. `--embeddings --rows 100000` prints it alone.

`--models` instead embeds the descriptions with other models, and prints the recall in memory and beyond it.
`--minorities` instead prints each index type's recall among a few rows that lie far closer together than the others.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import time
from collections.abc import Callable
from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.support.environment import CACHE, virtual_environment
from bench.support.results import print_row, print_table
from elanus.index import registry
from elanus.index.autoindex import HNSW_PARAMS
from elanus.index.contract import BestRows, ResolvedIndex, RowMask, SearchParams
from elanus.index.graphs.hnsw import EF_MIN_DEFAULT
from elanus.index.native.graph import KERNEL
from elanus.index.planner import VectorSearch, plan_vector_search
from elanus.index.scan.faiss_kernels import initialize_thread
from elanus.index.segment_build import build_for_segment
from elanus.index.vectors import Residency
from elanus.model.types import DataType, Metric
from elanus.testing.conformance.datasets import Data, recall_by_score, reference_best
from elanus.testing.conformance.distributions import CORPUS, EMBEDDING_CORPUS, MINORITY_CORPUS, Distribution
from elanus.testing.conformance.filtered_search import K
from elanus.testing.conformance.index import file_of, index_cases
from elanus.testing.conformance.recall import build_faiss_graph, measure_served_recall, search_counting

ROWS, QUERIES, DIMENSION = 20_000, 500, 64
ROUNDS = 3
HEADER = ["Distribution", "Default", "Filtered", f"`ef` {EF_MIN_DEFAULT}", f"faiss, `ef` {EF_MIN_DEFAULT}"]
SHARES = (0.5, 0.1)
EMBEDDING_QUERIES = 300
BLENDED_WEIGHT = 0.7
MODELS = {"intfloat/e5-small-v2": ("passage: ", "query: "), "sentence-transformers/all-mpnet-base-v2": ("", "")}
"""With their prompts for rows and for queries. The first one's vectors share a large mean."""
_EMBED = """
import json, sys, numpy, sentence_transformers
numpy.save(sys.argv[2], sentence_transformers.SentenceTransformer(sys.argv[1]).encode(json.load(sys.stdin)))
"""


def measure(
    search: Callable[[np.ndarray], BestRows],
    data: Data,
    scores: np.ndarray,
    one: Distribution,
    keep: np.ndarray | None = None,
) -> str:
    """Return a cell with the recall and the best round's time per query."""
    queries, times = list(data.queries[:, None]), []
    for _ in range(ROUNDS):
        begun_s = time.process_time()
        results = [search(query) for query in queries]
        times.append(time.process_time() - begun_s)
    found = BestRows(*(np.concatenate(column) for column in zip(*results, strict=True)))
    recall = recall_by_score(found, scores, reference_best(scores, K, one.metric, keep), one.metric)
    return f"{recall:.3f}, {min(times) / len(queries) * 1e6:.0f} µs"


def compare(one: Distribution, row_count: int) -> list[str]:
    """Build both graphs, and return the distribution's row of the table."""
    data, metric = one.draw(row_count, QUERIES, DIMENSION), one.metric
    begun_s = time.process_time()
    file = b"".join(build_for_segment(ResolvedIndex("HNSW", metric, dict(HNSW_PARAMS), True), data.stored, 1).parts)
    built_s = time.process_time()
    graph = build_faiss_graph(data, metric)
    builds = f"{built_s - begun_s:.1f} ({time.process_time() - built_s:.1f})"
    index, scores = registry.load(memoryview(file)), data.scores(metric)

    def measure_ours(params: SearchParams, keep: np.ndarray | None = None) -> str:
        mask = None if keep is None else RowMask.of(keep)
        run = plan_vector_search(index, data.column, VectorSearch(data.queries[:1], K, metric, params), mask).run
        return measure(lambda query: run(VectorSearch(query, K, metric, params)), data, scores, one, keep)

    graph.hnsw.efSearch = EF_MIN_DEFAULT
    return [
        one.label + " †" * (not one.is_foreseeable),
        measure_ours({}),
        measure_ours({}, np.random.default_rng(1).random(row_count) < 0.5),
        measure_ours({"ef": EF_MIN_DEFAULT}),
        measure(lambda query: BestRows(*graph.search(query, K)), data, scores, one),
        builds,
    ]


def read_embeddings(path: Path, count: int) -> np.ndarray:
    """Return the file's embeddings. If they are fewer than `count`, add blends of two."""
    column = pq.read_table(path, columns=["embedding"])["embedding"]
    real = np.asarray(column.combine_chunks().flatten(), np.float32).reshape(len(column), -1)
    first, second = np.random.default_rng(0).integers(len(real), size=(2, max(0, count - len(real))))
    return np.concatenate((real, real[first] + np.float32(BLENDED_WEIGHT) * real[second]))


def count_distances(distribution: Distribution, real: np.ndarray, row_count: int, dimension: int) -> list[str]:
    """Build a graph as a data node does, and return the distribution's row of the second table."""
    data = distribution.draw(row_count, EMBEDDING_QUERIES, dimension, real=real)
    resolved = ResolvedIndex("HNSW", distribution.metric, dict(HNSW_PARAMS), True)
    index = registry.load(memoryview(b"".join(build_for_segment(resolved, data.stored, 1).parts)))
    masks = [None, *(RowMask.of(np.random.default_rng(1).random(row_count) < share) for share in SHARES)]
    cells = [search_counting(index, data, {}, mask) for mask in masks]
    calibrated_ef = index.params_for(K, K, {})["ef"]
    assert isinstance(calibrated_ef, int)
    cells.append(search_counting(index, data, {"ef": max(EF_MIN_DEFAULT, calibrated_ef)}))
    return [distribution.label, *(f"{recall:.3f}, {distances:,.0f}" for recall, distances in cells)]


def embed_descriptions(path: Path, model: str, row_count: int) -> Data:
    """Return the embeddings of random descriptions, and those of others as queries. They are computed once."""
    file = CACHE / f"{path.stem}-{model.partition('/')[2]}-{row_count}.npy"
    if not file.exists():
        texts = pq.read_table(path, columns=["description"])["description"].to_pylist()
        chosen = np.random.default_rng(0).permutation(len(texts))[: EMBEDDING_QUERIES + row_count].tolist()
        prompted = [MODELS[model][number < EMBEDDING_QUERIES] + texts[row] for number, row in enumerate(chosen)]
        python = virtual_environment("transformers", "sentence-transformers") / "bin/python"
        subprocess.run([python, "-c", _EMBED, model, file], input=json.dumps(prompted), text=True, check=True)
    queries, rows = np.split(np.load(file), [EMBEDDING_QUERIES])
    return Data(rows, queries)


def compare_residencies(path: Path, row_count: int) -> None:
    """Print each model's recall with the vectors in memory and on disk."""
    searches = list(product((1, *SHARES), (K, 100)))
    print_table(["Recall in memory; beyond", "Codes", *(f"Top {k} of {share:.0%}" for share, k in searches)])
    for model, metric in product(MODELS, (Metric.COSINE, Metric.L2)):
        data = embed_descriptions(path, model, row_count)
        built = build_for_segment(ResolvedIndex("HNSW", metric, dict(HNSW_PARAMS), True), data.stored, 1)
        index, cells = registry.load(memoryview(b"".join(built.parts))), []
        for share, k in searches:
            mask = RowMask.of(np.random.default_rng(1).random(index.row_count) < share)
            recalls = [measure_served_recall(index, data, k, mask, way) for way in (Residency.MEMORY, Residency.DISK)]
            cells.append("; ".join(f"{recall:.3f}" for recall in recalls))
        print_row(f"{model.partition('/')[2]}, {metric}", "2 bits" if built.two_bit_bytes else "SQ8", *cells)


def compare_on_minorities(row_count: int) -> None:
    """Print the recall@10 among the unusual rows for each index type, in memory and beyond it."""
    print_table(["Recall in memory; beyond it", *(one.label for one in MINORITY_CORPUS)])
    drawn = [(one.metric, one.draw(row_count, 100, 72)) for one in MINORITY_CORPUS]
    cases = {case.index_type: case for case in index_cases() if case.data_type is DataType.FLOAT_VECTOR}
    for case in cases.values():
        cells = []
        for metric, data in drawn:
            index = registry.load(memoryview(file_of(replace(case, metric=metric), data)))
            if case.index_type == "HNSW":  # As a segment has the default index.
                built = build_for_segment(ResolvedIndex("HNSW", metric, dict(HNSW_PARAMS), True), data.stored.copy(), 1)
                index = registry.load(memoryview(b"".join(built.parts)))
            recalls = [measure_served_recall(index, data, 10, None, way) for way in (Residency.MEMORY, Residency.DISK)]
            cells.append("; ".join(f"{recall:.2f}" for recall in recalls))
        print_row(case.index_type, *cells)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=ROWS)
    parser.add_argument("--embeddings", nargs="*", metavar="NAME", help="only the second table, or these rows of it")
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--dimension", type=int, help="reduce the embeddings to so many")
    parser.add_argument("--models", action="store_true", help="installs PyTorch, and downloads the models")
    parser.add_argument("--minorities", action="store_true", help="only the recall among unusual rows, of each type")
    options = parser.parse_args()
    if not KERNEL.wait():
        raise SystemExit("the graph kernel cannot be compiled here")
    initialize_thread(1)
    if options.minorities:
        compare_on_minorities(options.rows)
        return
    if options.models:
        compare_residencies(options.data, options.rows)
        return
    if options.embeddings is None:
        print_table([*HEADER, "Build, s (faiss)"])
        for one in CORPUS:
            print_row(*compare(one, options.rows))
    real = read_embeddings(options.data, options.rows + EMBEDDING_QUERIES)
    print_table(["Recall, distances", "Default", *(f"{share:.0%} pass" for share in SHARES), "One `ef` for all"])
    for distribution in EMBEDDING_CORPUS:
        if not options.embeddings or distribution.name in options.embeddings:
            print_row(*count_distances(distribution, real, options.rows, options.dimension or real.shape[1]))


if __name__ == "__main__":
    main()
