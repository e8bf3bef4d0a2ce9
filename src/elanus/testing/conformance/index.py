"""The conformance suite for vector index types that are built into files, with a float64 reference.

Tests call `check_index(case)` for every case of `index_cases()`. Authors of a plug-in index type call it with their own
cases; if nothing is raised, Elanus can serve the type. The checks treat the index as a black box, and their thresholds
are tuned for a few thousand rows of clustered data.
"""

from __future__ import annotations

import math
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from elanus.base.errors import CorruptedError
from elanus.base.runtime.system import local_files
from elanus.index import registry
from elanus.index.columns.custom_metric import column_for_metric
from elanus.index.columns.minhash import BANDS, BITS
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import BestRows, ResolvedIndex, RowMask, VectorIndex
from elanus.index.errors import IndexPluginError
from elanus.index.framing import strip_frame
from elanus.index.planner import VectorSearch, nearest, search_planned
from elanus.index.scan.faiss_kernels import initialize_thread
from elanus.index.segment_build import build_for_segment
from elanus.index.vectors import Residency, Vectors
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric
from elanus.testing.conformance import filtered_search
from elanus.testing.conformance.datasets import (
    BINARY_DIMENSION,
    DIMENSION,
    ROWS,
    Data,
    assert_well_formed,
    data_of,
    recall_by_score,
    reference_best,
)
from elanus.testing.conformance.filtered_search import RECALL_MIN, SHARES, K, Subject, check_uncorrelated

COST_RATIO_MIN: Final = 2.0
"""Estimated costs with a smaller ratio need not differ in measured time."""
TIME_RATIO_MIN: Final = 1.2
"""The measured time ratio required when the estimated costs differ by `COST_RATIO_MIN`."""
TIMED_MAX: Final = 60
"""Maximum timed runs per parameter set. The minimum time counts, and each run can only improve it."""


@dataclass(frozen=True)
class IndexCase:
    """One index type with one metric and one vector type.

    `weak` and `strong` are cheap and expensive search parameters. `recall_min` is the recall that the strong ones must
    reach; it is below `RECALL_MIN` only for coarse quantization without refinement.
    """

    index_type: str
    metric: Metric
    params: Mapping[str, str]
    weak: Mapping[str, object]
    strong: Mapping[str, object]
    data_type: DataType = DataType.FLOAT_VECTOR
    recall_min: float = RECALL_MIN

    @property
    def label(self) -> str:
        """The test id."""
        return f"{self.index_type}-{self.metric}-{self.data_type.label.removesuffix('Vector')}"

    @property
    def resolved(self) -> ResolvedIndex:
        """The index to build: a user-style definition, validated and resolved."""
        dimension = BINARY_DIMENSION if self.data_type is DataType.BINARY_VECTOR else DIMENSION
        field = FieldSchema(100, "v", self.data_type, type_params={"dim": str(dimension)})
        provided = {"index_type": self.index_type, "metric_type": self.metric.value, **self.params}
        return registry.resolve(registry.validate_definition(provided, field), field)

    @property
    def data(self) -> Data:
        """The test vectors and queries."""
        return data_of(self.data_type)

    @property
    def column(self) -> Vectors | ScoredVectors:
        """The vectors in the form that a search with this metric takes."""
        return column_for_metric(self.data.column, self.metric, self.strong)


_GRAPH: Final = {"M": "16", "efConstruction": "100"}
_REFINED: Final = {"refine": "true", "refine_type": "FP32"}
_DISK: Final = {"max_degree": "24", "search_list_size": "60"}
_LISTS: Final = {"nlist": "32"}
_PARTS: Final = {"m": "12", "nbits": "6"}
_FEW: Final = {"nprobe": 1}
_ALL: Final = {"nprobe": 32}
_MUCH: Final = {"ef": 400, "refine_k": 20.0}


class _IndexRecipe(NamedTuple):
    """An index type's build and search parameters, for every vector type and metric."""

    index_type: str
    params: Mapping[str, str]
    weak: Mapping[str, object]
    strong: Mapping[str, object]
    recall_min: float = RECALL_MIN


_RECIPES: Final = (
    _IndexRecipe("HNSW", _GRAPH, {"ef": K}, {"ef": 400}),
    _IndexRecipe("HNSW_SQ", _GRAPH | _REFINED | {"sq_type": "SQ4U"}, {"ef": K}, _MUCH),
    _IndexRecipe("HNSW_PQ", _GRAPH | _REFINED | _PARTS, {"ef": K}, _MUCH),
    _IndexRecipe("HNSW_PRQ", _GRAPH | _REFINED | {"m": "6", "nbits": "5", "nrq": "2"}, {"ef": K}, _MUCH),
    _IndexRecipe("IVF_FLAT", _LISTS, _FEW, _ALL),
    _IndexRecipe("IVF_SQ8", _LISTS, _FEW, _ALL),
    _IndexRecipe("IVF_PQ", _LISTS | _PARTS, _FEW, _ALL, recall_min=0.6),
    _IndexRecipe("IVF_RABITQ", _LISTS | _REFINED, _FEW, _ALL | {"refine_k": 20.0}),
    _IndexRecipe("SCANN", _LISTS, _FEW, _ALL | {"reorder_k": 200}),
    _IndexRecipe("DISKANN", _DISK, {"search_list": K}, {"search_list": 300}),
    _IndexRecipe("BIN_IVF_FLAT", _LISTS, _FEW, _ALL),
    _IndexRecipe("MINHASH_LSH", {}, {BITS.name: 8, BANDS.name: 4}, {BITS.name: 8, BANDS.name: 0}),
    _IndexRecipe("SPARSE_INVERTED_INDEX", {}, {"drop_ratio_search": 0.6}, {}),
    _IndexRecipe("SPARSE_WAND", {}, {"drop_ratio_search": 0.6}, {}),
)


def index_cases() -> Iterator[IndexCase]:
    """Yield a case for every file-backed index type, with each metric and vector type that it supports.

    Vector arrays are omitted because their rows are not single vectors, and BM25 because its scores depend on all rows.
    """
    for way in _RECIPES:
        kind = registry.find_index_type(way.index_type)
        for data_type in sorted(kind.data_types - {DataType.ARRAY_OF_VECTOR}):
            for metric in sorted(registry.metrics_of(kind, data_type) - {Metric.BM25}):
                yield IndexCase(way.index_type, metric, way.params, way.weak, way.strong, data_type, way.recall_min)


_FILES: Final[dict[str, bytes]] = {}


def build_index(case: IndexCase) -> bytes:
    """Return the case's index file, cached."""
    if case.label not in _FILES:
        _FILES[case.label] = file_of(case)
    return _FILES[case.label]


def file_of(case: IndexCase, data: Data | None = None) -> bytes:
    """Build the case's index file over its own data, or over `data`."""
    return b"".join(registry.build(case.resolved, (data or case.data).buildable, 1))


def open_index(case: IndexCase) -> VectorIndex:
    """Load the case's index."""
    return registry.load(memoryview(build_index(case)))


def check_search_and_effort(case: IndexCase) -> None:
    """Check that strong parameters reach the recall target and do no worse than weak ones, with correct scores."""
    data = case.data
    index, scores = open_index(case), data.scores(case.metric)
    assert (index.index_type, index.metric) == (case.index_type, case.metric)
    assert (index.row_count, index.dimension) == data.shape
    truth = reference_best(scores, K, case.metric)
    recalls = []
    for params in (case.weak, case.strong):
        found = nearest(index, case.column, VectorSearch(data.queries, K, case.metric), K, params)
        assert_well_formed(found, scores, K, case.metric)
        recalls.append(recall_by_score(found, scores, truth, case.metric))
    assert recalls[1] >= case.recall_min, f"the strong parameters reach a recall of only {recalls[1]:.2f}"
    assert recalls[1] >= recalls[0]
    weak, strong = (index.cost_us(index.candidates(K, params), params) for params in (case.weak, case.strong))
    assert weak < strong or case.weak == case.strong, "cost_us is no higher for the strong parameters"


def check_file(case: IndexCase) -> None:
    """Check that results are bit-identical across loads, memory-mapping and batching, and that damage is detected."""
    queries, column = case.data.queries, case.column
    first, second = open_index(case), open_index(case)
    assert first.size_bytes == len(strip_frame(memoryview(build_index(case)))), "size_bytes is not len(data)"
    one, two = (index.search(queries, K, None, case.strong) for index in (first, second))
    _assert_same_bits(one, two)
    with tempfile.TemporaryDirectory() as directory:
        _assert_same_bits(one, _stored(case, directory).search(queries, K, None, case.strong))
    batched = nearest(first, column, VectorSearch(queries, K, case.metric), K, case.strong)
    single = [nearest(first, column, VectorSearch(query[None, :], K, case.metric), K, case.strong) for query in queries]
    assert np.concatenate([found.scores for found in single]).tobytes() == batched.scores.tobytes()
    for damaged in (b"", build_index(case)[:-1], build_index(case)[:-9] + b"?" * 9):
        try:
            registry.load(memoryview(damaged))
        except CorruptedError:
            continue
        raise AssertionError("a damaged file was opened")


def _stored(case: IndexCase, directory: str) -> VectorIndex:
    """Save the index and open it as a query node does: memory-mapped, and for direct reads if it is disk-based."""
    path, files = f"{directory}/index", local_files()
    Path(path).write_bytes(build_index(case))
    local = files.open(path) if registry.is_disk_index(case.index_type) else None
    return registry.load(files.map(path), local)


def _assert_same_bits(one: BestRows, two: BestRows) -> None:
    assert one.scores.tobytes() == two.scores.tobytes()
    assert one.rows.tobytes() == two.rows.tobytes()


def check_time(case: IndexCase) -> None:
    """Check that parameters with a much higher estimated cost really take longer.

    Compares the minimum thread CPU time of alternating runs. Other load only lengthens runs, so it cannot make equally
    fast searches appear different.
    """
    index, queries = open_index(case), case.data.queries
    weak, strong = (index.cost_us(index.candidates(K, params), params) for params in (case.weak, case.strong))
    if strong < COST_RATIO_MIN * weak:
        return
    initialize_thread(1)
    searches = [(min(ROWS, index.candidates(K, params)), params) for params in (case.weak, case.strong)]
    least_s = [math.inf, math.inf]
    for _ in range(TIMED_MAX):
        for position, (count, params) in enumerate(searches):
            least_s[position] = min(least_s[position], _thread_time_s(index, queries, count, params))
        if TIME_RATIO_MIN * least_s[0] <= least_s[1]:
            return
    weak_s, strong_s = least_s
    raise AssertionError(
        f"more effort takes no more time: {weak_s:.6f} s with weak parameters, {strong_s:.6f} s with strong ones"
    )


def _thread_time_s(index: VectorIndex, queries: np.ndarray, k: int, params: Mapping[str, object]) -> float:
    begun_s = time.thread_time()
    index.search(queries, k, None, params)
    return time.thread_time() - begun_s


def check_equals(case: IndexCase) -> None:
    """Check that a search for a duplicated vector finds all its rows, in row order."""
    data = case.data
    first, count = ROWS // 3, 20
    query = data.query_of(first)
    scores = data.asking(query).scores(case.metric)
    found = search_planned(open_index(case), case.column, VectorSearch(query, 2 * count, case.metric, case.strong))
    assert_well_formed(found, scores, 2 * count, case.metric)
    better = scores[0] > scores[0, first] if case.metric.larger_is_better else scores[0] < scores[0, first]
    if better.sum() == 0 and case.recall_min == RECALL_MIN:
        equal = found.rows[0][np.isin(found.rows[0], np.arange(first, first + count))]
        assert (np.diff(equal) > 0).all(), "equal scores are not ordered by row"
        assert len(equal) == count, "rows with equal vectors are missing"


def check_masks(case: IndexCase) -> None:
    """Check that the index itself returns only unmasked rows, for masks from empty to full."""
    data = case.data
    index, scores = open_index(case), data.scores(case.metric)
    random = np.random.default_rng(7)
    for share in (0.0, *SHARES):
        keep = random.random(ROWS) < share
        found = index.search(data.queries, K, RowMask.of(keep), case.strong)
        assert_well_formed(found, scores if index.scores_exactly else None, K, case.metric, keep)


def check_small(case: IndexCase) -> None:
    """Check fewer rows than k, `nlist` or the graph degree: strong parameters must find every row."""
    for rows in (1, 2, 7):
        data = case.data.first(rows)
        index = registry.load(memoryview(file_of(case, data)))
        found = index.search(data.queries, K, None, case.strong)
        assert_well_formed(found, data.scores(case.metric) if index.scores_exactly else None, K, case.metric)
        assert ((found.rows >= 0).sum(axis=1) == rows).all()


def check_beyond(case: IndexCase) -> None:
    """Check k above the row count: the index pads its result, and the planner returns every row, best first."""
    data, k = case.data, ROWS + 7
    queries = data.queries[:3]
    index, scores = open_index(case), data.asking(queries).scores(case.metric)
    found = index.search(queries, k, None, case.strong)
    assert_well_formed(found, scores if index.scores_exactly else None, k, case.metric)
    planned = search_planned(index, case.column, VectorSearch(queries, k, case.metric, case.strong))
    assert_well_formed(planned, scores, k, case.metric)
    assert ((planned.rows >= 0).sum(axis=1) == ROWS).all()


def check_planned(case: IndexCase) -> None:
    """Check the planner's guarantee for filters that are independent of the queries."""
    check_uncorrelated(_subject(case))


def check_correlated(case: IndexCase) -> None:
    """Check the planner's guarantee for filters that correlate with the queries."""
    filtered_search.check_correlated(_subject(case))


def check_segment_index(case: IndexCase) -> None:
    """Check the index that a data node builds over dense vectors, with those in memory and on disk."""
    if not isinstance(case.column, Vectors):
        return
    built = build_for_segment(case.resolved, case.data.buildable, 1, data_type=case.data_type)
    index = registry.load(memoryview(b"".join(built.parts)))
    for residency in (Residency.MEMORY, Residency.DISK):
        column = Vectors(case.column.values)
        column.note_residency(residency)
        check_uncorrelated(Subject(index, case.data, column, case.weak, case.strong, case.recall_min >= RECALL_MIN))


def _subject(case: IndexCase) -> Subject:
    return Subject(open_index(case), case.data, case.column, case.weak, case.strong, case.recall_min >= RECALL_MIN)


CHECKS: Final = (
    check_search_and_effort,
    check_time,
    check_file,
    check_masks,
    check_equals,
    check_small,
    check_beyond,
    check_planned,
    check_correlated,
    check_segment_index,
)


def check_index(case: IndexCase) -> None:
    """Run all checks."""
    for check in CHECKS:
        try:
            check(case)
        except IndexPluginError as error:
            raise AssertionError(error.message) from error
