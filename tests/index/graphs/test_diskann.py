"""DISKANN: graph build and search against NumPy references, duplicate vectors, disk reads and memory use."""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import product
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.runtime.system import local_files
from elanus.index import registry
from elanus.index.compiled.beam import BeamQueries, Records, start_beam_search, step
from elanus.index.contract import BestRows, RowMask
from elanus.index.errors import SearchParameterError
from elanus.index.graphs.diskann import DiskAnn, Layout, pack
from elanus.index.graphs.diskann_build import breadth_first, build_graph, distinct, entry_of
from elanus.index.graphs.diskann_layout import Adjacency
from elanus.index.native.graph import KERNEL
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType

SETTINGS = settings(max_examples=30, deadline=None)
SMALL = {"index_type": "DISKANN", "metric_type": "L2", "max_degree": "16", "search_list_size": "32"}


def built(vectors: np.ndarray, threads: int = 2, **params: str) -> bytes:
    field = FieldSchema(100, "v", DataType.FLOAT_VECTOR, type_params={"dim": str(vectors.shape[1])})
    return b"".join(registry.build(registry.resolve(SMALL | params, field), vectors, threads))


def gaussian(rows: int, dimension: int, seed: int = 1, latent: int = 12) -> np.ndarray:
    random = np.random.default_rng(seed)
    lift = random.normal(size=(latent, dimension))
    return np.asarray(random.normal(size=(rows, latent)) @ lift, np.float32)


def whole_numbers(rows: int, dimension: int, seed: int) -> np.ndarray:
    """Return distinct points whose squared distances are exact in float32 in any summation order."""
    random = np.random.default_rng(seed)
    points = np.unique(random.integers(-8, 9, (rows, dimension)), axis=0).astype(np.float32)
    return np.ascontiguousarray(points[random.permutation(len(points))])


@pytest.mark.extended
@SETTINGS
@given(st.integers(0, 10**6), st.integers(1, 12), st.integers(1, 5), st.booleans(), st.sampled_from([0, 1, 25, 50]))
def test_graph_search_matches_numpy_fallback(
    seed: int, capacity: int, beam: int, is_distance: bool, kept_count: int
) -> None:
    pytest.importorskip("numba", reason="numba is not installed: kernels run as their NumPy fallbacks")
    random = np.random.default_rng(seed)
    points = whole_numbers(50, 4, seed % 5)
    degrees = random.integers(1, 7, len(points)).astype(np.int32)
    graph = Adjacency(random.integers(0, len(points), (len(points), 6)).astype(np.int32), degrees)
    placing = Layout(4, 6).placing
    words = pack(Layout(4, 6), points, graph).reshape(-1)
    codes = random.integers(0, 256, (len(points), 3)).astype(np.uint8)
    queries = whole_numbers(3, 4, seed)
    request = BeamQueries(queries, random.integers(-50, 50, (len(queries), 3, 256)).astype(np.float32), is_distance)
    walks = [start_beam_search(len(queries), len(points), capacity, beam) for _ in range(2)]
    for _ in range(200):
        groups, positions = np.divmod(walks[0].frontier.astype(np.int64), placing.group_nodes)
        starts = groups * placing.group_words + positions * placing.record_words
        views = words.view(np.float32), words.view(np.int32)
        records = Records(*views, starts, *views, kept_count, placing)
        left = [
            run(codes, request, records, walk) for run, walk in zip((step.compiled, step.reference), walks, strict=True)
        ]
        assert left[0] == left[1]
        for name in ("counts", "met", "found", "scores", "found_counts", "frontier_counts"):
            assert getattr(walks[0], name).tolist() == getattr(walks[1], name).tolist(), name
        for query, count in enumerate(walks[0].counts):
            assert walks[0].nodes[query, :count].tolist() == walks[1].nodes[query, :count].tolist()
        if not left[0]:
            break
    else:
        raise AssertionError("the walk does not end")


@SETTINGS
@given(
    st.lists(st.tuples(st.sampled_from([0.0, -0.0, 1.0, 2.5]), st.sampled_from([0.0, 1.0])), min_size=1, max_size=40)
)
def test_deduplicated_vectors_cover_all_rows(rows: list[tuple[float, float]]) -> None:
    vectors = np.array(rows, np.float32)
    found = distinct(vectors)
    assert sorted(found.rows.tolist()) == list(range(len(rows)))
    assert len({tuple(vector) for vector in (found.vectors + 0).tolist()}) == len(found.vectors)
    for node, vector in enumerate(found.vectors):
        own = found.rows[found.starts[node] : found.starts[node + 1]]
        assert own.tolist() == sorted(own.tolist())
        assert (vectors[own] == vector).all()


@pytest.mark.extended
@pytest.mark.parametrize("has_kernel", [True, False])
def test_every_node_can_be_reached(has_kernel: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_kernel:
        monkeypatch.setattr(KERNEL, "wait", lambda: False)
    for row_count, degree in product((1, 2, 50), (1, 3, 512)):
        small = build_graph(gaussian(row_count, 4), degree, 1, 2)
        assert small.neighbours.shape == (row_count, degree)
        assert small.degrees.min() >= min(1, row_count - 1)
    points = gaussian(800, 24)
    graph = build_graph(points, 16, 32, 2)
    order = breadth_first(graph, entry_of(points))
    assert sorted(order.tolist()) == list(range(800))
    reached = {int(order[0])}
    for node in order:
        if int(node) in reached:
            reached.update(graph.neighbours[node, : graph.degrees[node]].tolist())
    assert len(reached) >= 0.995 * 800


@pytest.mark.extended
def test_equal_vectors_are_all_found() -> None:
    vectors = gaussian(600, 8)
    vectors[100:400] = vectors[100]
    index = registry.load(memoryview(built(vectors)))
    found = index.search(vectors[100:101], 300, None, {})
    assert found.rows[0].tolist() == list(range(100, 400))
    assert (found.scores[0] == 0).all()
    keep = np.arange(600) % 2 == 0
    found = index.search(vectors[100:101], 10, RowMask.of(keep), {})
    assert found.rows[0].tolist() == list(range(100, 120, 2))


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, np.ndarray]:
    """Return a directory with an index, queries and their true neighbours, plus the vectors.

    Several threads would build another graph each time. With 500 queries, a recall has a standard error of 0.003.
    """
    directory = tmp_path_factory.mktemp("stored")
    everything = gaussian(4500, 1000)
    vectors, queries = everything[:4000], everything[4000:]
    scores = 2 * queries @ vectors.T - (vectors * vectors).sum(axis=1)
    np.save(directory / "queries.npy", queries)
    np.save(directory / "truth.npy", np.argsort(-scores, axis=1)[:, :10])
    (directory / "index").write_bytes(
        built(vectors, threads=1, pq_code_budget_gb_ratio="0.01", search_cache_budget_gb_ratio="0.02")
    )
    (directory / "small").write_bytes(built(gaussian(300, 8)))
    return directory, vectors


@pytest.mark.extended
def test_disk_reads_are_explicit_and_counted(stored: tuple[Path, np.ndarray]) -> None:
    directory, vectors = stored
    path, files = str(directory / "index"), local_files()
    file = files.open(path)
    from_disk, from_memory = registry.load(files.map(path), file), registry.load(files.map(path))
    params = {"search_list": 40}
    counts = []
    for _ in range(2):
        before = file.chunk_count
        found = from_disk.search(vectors[:20], 10, None, params)
        counts.append((file.chunk_count - before) / 20)
    assert found.rows.tobytes() == from_memory.search(vectors[:20], 10, None, params).rows.tobytes()
    # The first search also reads the cached nodes; a search reads about as many nodes as its list holds.
    assert counts[0] > counts[1]
    assert 10 < counts[1] < 3 * 40


MEASURE = """
import json, os, sys
import numpy as np
import faiss
from elanus.base.runtime.system import local_files
from elanus.index import registry
def resident():
    return int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
def opened(name):
    path, files = sys.argv[1] + "/" + name, local_files()
    file = files.open(path)
    return registry.load(files.map(path), file), file
queries, truth = np.load(sys.argv[1] + "/queries.npy"), np.load(sys.argv[1] + "/truth.npy")
opened("small")[0].search(np.zeros((1, 8), np.float32), 10, None, {})
before = resident()
index, file = opened("index")
found = [index.search(query[None, :], 10, None, {}).rows[0].tolist() for query in queries]
grown = resident() - before
recall = np.mean([len(set(a) & set(b)) / 10 for a, b in zip(found, truth.tolist())])
print(json.dumps({"grown": grown, "recall": recall, "reads": file.chunk_count, "numba": "numba" in sys.modules}))
"""
"""Memory that any first search in a process needs is not counted."""


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="memory is read from /proc")
def test_search_memory_is_at_most_a_quarter_of_the_data(stored: tuple[Path, np.ndarray]) -> None:
    """`python -m bench.parts.diskann` measures the same on 600 MB."""
    directory, vectors = stored
    words = [sys.executable, "-c", MEASURE, str(directory)]
    message = subprocess.run(words, capture_output=True, text=True, timeout=300, check=True)
    measured = json.loads(message.stdout)
    assert measured["grown"] <= vectors.nbytes / 4, measured
    assert measured["recall"] >= 0.95, measured
    assert measured["reads"] > 10 * 500, measured
    assert not measured["numba"], "loaded where it costs more than it spares"


def test_out_of_range_parameters_fall_back_to_defaults() -> None:
    field = FieldSchema(100, "v", DataType.FLOAT_VECTOR, type_params={"dim": "8"})
    definition = {"index_type": "DISKANN", "metric_type": "IP", "max_degree": "0", "pq_code_budget_gb_ratio": "x"}
    resolved = registry.resolve(registry.validate_definition(definition, field), field)
    assert resolved.params == {
        "max_degree": 56,
        "search_list_size": 100,
        "pq_code_budget_gb_ratio": 0.125,
        "search_cache_budget_gb_ratio": 0.1,
        "dim": 8,
    }
    for name in ("search_list", "search_list_size"):
        with pytest.raises(SearchParameterError, match=r"search_list_size\(1\) should be larger than k\(10\)"):
            DiskAnn().check_search({name: 1}, 10)


LOAD = """
import sys, time
import numpy as np
from elanus.base.runtime.system import local_files
from elanus.index import registry
from elanus.index.graphs import diskann
diskann.COMPILED_BYTES_MIN = 0
index = registry.load(local_files().map(sys.argv[1]), local_files().open(sys.argv[1]))
while not diskann.step.is_ready:
    time.sleep(0.01)
index.search(np.frombuffer(bytes(8 * index.dimension), np.float32).reshape(2, -1), 10, None, {})
assert len(diskann.step.dispatcher().signatures) == 1
"""


@pytest.mark.extended
def test_a_large_index_loads_the_kernel_that_its_searches_use(stored: tuple[Path, np.ndarray]) -> None:
    pytest.importorskip("numba", reason="numba is not installed: nothing is compiled")
    subprocess.run([sys.executable, "-c", LOAD, str(stored[0] / "index")], timeout=300, check=True)


def search_short_queries(short_row_count: int) -> tuple[BestRows, float]:
    """Return the hits and the recall of short queries among rows of length 1, of which the first ones are shortened."""
    points = gaussian(1530, 32)
    points /= np.linalg.norm(points, axis=1, keepdims=True)
    vectors, queries = points[:1500], points[1500:] * np.float32(0.05)
    vectors[:short_row_count] *= 0.3
    # Several threads would build another graph in each run.
    index = registry.load(memoryview(built(vectors.copy(), threads=1, pq_code_budget_gb_ratio="0.0625")))
    distances = ((queries[:, None] - vectors) ** 2).sum(axis=2)
    hits = index.search(queries, 10, None, {})
    assert np.allclose(hits.scores, np.take_along_axis(distances, hits.rows, axis=1), atol=1e-5)
    return hits, float(np.mean(hits.scores <= np.sort(distances)[:, 9:10] + 1e-6))


COARSE_CODES = pytest.mark.xfail(
    reason="PQ codes hardly tell the short rows apart: recall is 0.77 to 0.92, depending on the graph", strict=False
)


@pytest.mark.slow
@pytest.mark.parametrize(("short_row_count", "recall_min"), [(0, 0.95), pytest.param(30, 0.85, marks=COARSE_CODES)])
def test_short_queries_find_their_neighbours(short_row_count: int, recall_min: float) -> None:
    _, recall = search_short_queries(short_row_count)
    assert recall >= recall_min


@pytest.mark.slow
def test_a_short_query_keeps_its_length_if_some_rows_are_short() -> None:
    """The short rows are its neighbours. Scaled to the other rows' length, it would lead the search away from them."""
    hits, _ = search_short_queries(30)
    assert (hits.rows < 30).all()
