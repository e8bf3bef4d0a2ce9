"""DISKANN: vectors and graph on disk, PQ codes in memory.

See Subramanya et al. 2019, "DiskANN: fast accurate billion-point nearest neighbor search on a single node".

A search traverses the graph (`compiled.beam`) by PQ distance and reads only the nodes it expands from disk,
`beam_width_ratio` at a time. Each is scored from its raw vector, so the returned scores are exact. Reads are explicit:
whole sectors through `ReadFile`, which counts them. Memory holds the PQ codes and a cache of the nodes nearest the
entry point, which every search visits. Both have a fixed budget, a fraction of the vectors' size. The file's other
sections are memory-mapped.

COSINE is inner product over normalized vectors. For IP, the graph is built on vectors extended by one dimension to
equal norms, so that distances order like inner products; codes and records hold the original vectors.

Sections: `codebooks` and `codes` (`diskann_build.Codes`), `rows` and `starts` (`diskann_build.DistinctVectors`), and
`nodes`, uint32 (groups, words), laid out as in `diskann_layout` with space for `max_degree` neighbours per record.
Nodes are in breadth-first order from the entry point, node 0.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.errors import check
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import ReadFile
from elanus.index.calibrate import POINTS_VERSION, calibrate, effort_for, in_threads, sample_dense
from elanus.index.compiled.beam import BeamState, step
from elanus.index.contract import BestRows, Effort, Floats, ResolvedIndex, RowMask, Rows, SearchParams, VectorIndex
from elanus.index.declaration import FLOAT_METRICS, FLOAT_TYPES, LIST_TYPES, Declaration
from elanus.index.errors import IndexParameterError, SearchParameterError
from elanus.index.file import Trailer, read_array, read_trailer, write_arrays
from elanus.index.graphs.diskann_build import (
    DistinctVectors,
    augment_for_inner_product,
    breadth_first,
    build_graph,
    distinct,
    encode,
    entry_of,
)
from elanus.index.graphs.diskann_layout import (
    WORD_BYTES,
    Adjacency,
    DiskGraph,
    FileGroups,
    Layout,
    MappedGroups,
    NodeGroups,
    pack,
)
from elanus.index.parameters import INT32_MAX, IntegerParameter, NumberParameter, Setting
from elanus.index.scan.brute_force import empty_best_rows
from elanus.index.vectors import prepare
from elanus.model.schema import FieldSchema
from elanus.model.types import Metric

PART_FLOATS_MIN: Final = 4
"""The fewest dimensions per PQ subvector of a high-dimensional vector. Smaller subvectors do not improve recall."""
PARTS_MIN: Final = 32
"""The fewest PQ subvectors that a vector is split into, provided that its dimension and the memory budget allow it."""
CACHE_BYTES_MAX: Final = 32 * MIB
"""The largest size of an index's cache of the nodes near its entry point, in bytes."""
SEARCH_LIST_MIN: Final = 16
"""The fewest candidates in the search list of a search that does not set `search_list`."""
SEARCH_LIST_PER_RANK_FALLBACK: Final = 3.0
"""The search list's candidates per requested row, for an index without a calibration."""
SEARCH_LIST_MARGIN: Final = 1.1
"""Safety factor on the calibrated list size, since real queries may be harder than the samples."""
LIST_RATIOS: Final = (1, 1.5, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64)
"""The search list sizes that a calibration tries, as multiples of the number of requested rows."""
BEAM_DEFAULT: Final = 4
"""The default number of nodes that one step of a search reads from disk."""
QUERY_BLOCK: Final = 16
"""The most queries that are searched as one batch. Batching spreads the Python overhead of each step over them."""
MET_BYTES_MAX: Final = 4 * MIB
"""The most bytes that the visited sets of one batch of queries may take."""

CALL_US: Final = 150.0
"""The fixed cost of one query, in microseconds."""
READ_US: Final = 20.0
"""The cost of reading one node with the compiled kernel, in microseconds."""
PLAIN_READ_US: Final = 45.0
"""The cost of reading one node without the compiled kernel, in microseconds."""
COMPILED_BYTES_MIN: Final = 32 * MIB
"""The size of the smallest index file for which the compiled kernel is loaded, in bytes.

A smaller file does not justify numba's 100 MB of memory. Without numba a query uses three times the CPU.
"""

_LENIENT: Final = (
    IntegerParameter("max_degree", 1, 512, 56),
    IntegerParameter("search_list_size", 1, INT32_MAX, 100),
    NumberParameter("pq_code_budget_gb_ratio", 1e-6, 0.25, 0.125),
    NumberParameter("search_cache_budget_gb_ratio", 0.0, 0.3, 0.1, is_open=True),
)
"""Build parameters that, as in Milvus, fall back to their default if out of range or not a number."""


class DiskAnnIndex:
    """An open DISKANN index: sections are memory-mapped and nodes are read on demand."""

    index_type = "DISKANN"
    scores_exactly = True

    def __init__(self, data: memoryview, file: ReadFile | None = None, in_memory: bool = False) -> None:
        """Open an index file.

        With `in_memory`, every section except the node records is copied into memory, so that searches touch no memory
        mapping.
        """
        trailer = read_trailer(data)
        self.metric = trailer.metric
        self.row_count = trailer.row_count
        self.dimension = trailer.dimension
        self.size_bytes = len(data)
        self._efforts = trailer.efforts
        arrays = {name: read_array(data, trailer, name) for name in ("rows", "starts", "codebooks", "codes")}
        if in_memory:
            arrays = {name: array.copy() for name, array in arrays.items()}
        self._rows, self._starts = arrays["rows"], arrays["starts"]
        layout = Layout(trailer.dimension, int(trailer.params["max_degree"]))
        groups: NodeGroups = MappedGroups(read_array(data, trailer, "nodes"))
        if file is not None:
            groups = FileGroups(file, trailer.sections["nodes"].offset, layout.group_words * WORD_BYTES)
        cached = int(trailer.params["kept_groups"])
        self._graph = DiskGraph(layout, arrays["codebooks"], arrays["codes"], groups, cached)
        if len(data) >= COMPILED_BYTES_MIN and not step.is_ready:
            _request_kernel()

    def search(self, queries: Floats, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Search the graph. A mask does not affect the traversal; it only filters the visited rows."""
        check(queries.shape[1] == self.dimension, "queries and vectors differ in dimension")
        result = empty_best_rows(len(queries), k, self.metric)
        if self.row_count:
            prepared = prepare(queries, self.metric)
            list_size = self._list_size(k, params)
            is_distance = self.metric is Metric.L2
            step_size = max(1, min(QUERY_BLOCK, MET_BYTES_MAX // self.row_count))
            for start in range(0, len(prepared), step_size):
                block = prepared[start : start + step_size]
                walk = self._graph.walk(block, list_size, _beam(params), is_distance, step.now)
                for position in range(len(walk.found_counts)):
                    self._take_best(
                        walk, position, mask, result.scores[start + position], result.rows[start + position]
                    )
        return result

    def _take_best(self, walk: BeamState, position: int, mask: RowMask | None, scores: Floats, rows: Rows) -> None:
        """Write the best rows of the query at `position` in the batch into `scores` and `rows`.

        Each node that the search has read stands for all rows with the node's vector.
        """
        count = walk.found_counts[position]
        nodes = walk.found[position, :count]
        node_scores = walk.scores[position, :count]
        sizes = self._starts[nodes + 1] - self._starts[nodes]
        offsets = np.arange(sizes.sum()) - np.repeat(np.cumsum(sizes) - sizes, sizes)
        visited_rows = self._rows[np.repeat(self._starts[nodes], sizes) + offsets].astype(np.int64)
        badness = np.repeat(node_scores, sizes)
        if mask is not None:
            passing = mask.contains(visited_rows)
            visited_rows = visited_rows[passing]
            badness = badness[passing]
        order = np.lexsort((visited_rows, badness))[: len(rows)]
        rows[: len(order)] = visited_rows[order]
        scores[: len(order)] = _as_scores(badness[order], self.metric)

    def candidates(self, k: int, params: SearchParams) -> int:
        return k

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        """Return `params` with the `search_list` size that is needed to find the `rank` nearest rows.

        The size comes from measurements at build time. A caller's generous `search_list` carries over: if it is twice
        what k rows need, the result is twice what `rank` rows need.
        """
        needed = self._needed(rank)
        scaled = _requested_list_size(params) * max(1.0, needed / self._needed(k))
        return {**params, "search_list": max(rank, math.ceil(max(needed, scaled)))}

    def _needed(self, rank: int) -> float:
        return effort_for(self._efforts, rank, SEARCH_LIST_PER_RANK_FALLBACK) * SEARCH_LIST_MARGIN

    def cost_us(self, k: int, params: SearchParams) -> float:
        """Estimate the microseconds of one query.

        The cost is infinite if the search list would hold all rows, so that the planner scans instead. The calibration
        asks for such a list if no shorter one reaches the target recall.
        """
        if (list_size := self._list_size(k, params)) >= self.row_count:
            return math.inf
        return CALL_US + list_size * (READ_US if step.is_ready else PLAIN_READ_US)

    def _list_size(self, k: int, params: SearchParams) -> int:
        requested = _requested_list_size(params)
        return max(k, requested or SEARCH_LIST_MIN, 0 if requested else _requested_list_size(self.params_for(k, k, {})))


def _request_kernel() -> None:
    """Start loading the search kernel, by searching a one-node graph, which gives numba the types of the arguments."""
    layout = Layout(1, 1)
    books = np.zeros((1, 256, 1), np.float32)
    nodes = MappedGroups(np.zeros((1, layout.group_words), np.uint32))
    graph = DiskGraph(layout, books, np.zeros((1, 1), np.uint8), nodes, 1)
    graph.walk(np.zeros((1, 1), np.float32), 1, 1, True, step.soon)


def _requested_list_size(params: SearchParams) -> int:
    value = params.get("search_list", params.get("search_list_size", 0))
    return value if isinstance(value, int) else 0


def _beam(params: SearchParams) -> int:
    value = params.get("beam_width_ratio", BEAM_DEFAULT)
    return max(1, int(value)) if isinstance(value, float | int) else BEAM_DEFAULT


def _as_scores(badness: Floats, metric: Metric) -> Floats:
    """Convert the kernel's scores, where smaller is better, to Milvus's scores."""
    if metric is Metric.L2:
        return badness
    return np.clip(-badness, -1, 1) if metric is Metric.COSINE else -badness


class DiskAnn(Declaration):
    """The DISKANN index type."""

    name = "DISKANN"
    data_types = FLOAT_TYPES | LIST_TYPES
    metrics = FLOAT_METRICS
    file_version = POINTS_VERSION
    supports_mmap = False
    search_parameters = (
        IntegerParameter("search_list", 1, INT32_MAX),
        IntegerParameter("search_list_size", 1, INT32_MAX),
        NumberParameter("beam_width_ratio", 1.0, 128.0, float(BEAM_DEFAULT), is_lenient=True),
    )

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Resolve the parameters, replacing missing or invalid values with defaults."""
        settings: dict[str, Setting] = {}
        for parameter in _LENIENT:
            settings[parameter.name] = _parse(parameter, params.get(parameter.name))
        settings["dim"] = field.dimension
        return ResolvedIndex(self.name, Metric(params["metric_type"]), settings, needs_file=True)

    def check_search(self, params: SearchParams, k: int) -> None:
        """Require a search list of at least k entries."""
        requested = _requested_list_size(params)
        if requested and requested < k:
            raise SearchParameterError(f"search_list_size({requested}) should be larger than k({k})")

    def resident_bytes(self, file_bytes: int, params: Mapping[str, str]) -> int:
        """Estimate the bytes that an open index keeps in memory: PQ codes, node cache and node-to-row mapping."""
        layout = Layout(int(params["dim"]), int(params["max_degree"]))
        share = float(params["pq_code_budget_gb_ratio"])
        node_bytes = layout.group_words * WORD_BYTES / layout.group_nodes + part_count(layout.dimension, share) + 12
        node_count = file_bytes / node_bytes
        cache_bytes = node_cache_bytes(int(node_count), layout.dimension, float(params["search_cache_budget_gb_ratio"]))
        return int(node_count * (part_count(layout.dimension, share) + 12)) + cache_bytes

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> Sequence[memoryview]:
        """Build and calibrate the graph, PQ codes and node records. Holds the file in memory next to the vectors."""
        metric = resolved.metric or Metric.COSINE
        params = dict(resolved.params)
        unique = distinct(prepare(vectors, metric))
        dimension = unique.vectors.shape[1]
        layout = Layout(dimension, int(params["max_degree"]))
        if not len(unique.vectors):
            return write_arrays(_empty_sections(layout), Trailer(self.name, metric, 0, dimension, _stored(params, 0)))
        points = augment_for_inner_product(unique.vectors) if metric is Metric.IP else unique.vectors
        graph = build_graph(points, layout.degree, int(params["search_list_size"]), threads)
        order = breadth_first(graph, entry_of(points))
        unique, graph = _reordered(unique, graph, order)
        parts = part_count(dimension, float(params["pq_code_budget_gb_ratio"]))
        codes = encode(unique.vectors, parts, threads)
        nodes = pack(layout, unique.vectors, graph)
        cache_bytes = node_cache_bytes(len(order), dimension, float(params["search_cache_budget_gb_ratio"]))
        cached_groups = min(len(nodes), cache_bytes // (layout.group_words * WORD_BYTES))
        sections: dict[str, np.ndarray] = {
            "codebooks": codes.codebooks,
            "codes": codes.codes,
            "rows": unique.rows,
            "starts": unique.starts,
            "nodes": nodes,
        }
        disk_graph = DiskGraph(layout, codes.codebooks, codes.codes, MappedGroups(nodes), cached_groups)
        efforts = _calibrate(disk_graph, unique.vectors, metric, threads)
        trailer = Trailer(self.name, metric, len(vectors), dimension, _stored(params, cached_groups), efforts)
        return write_arrays(sections, trailer)

    def load(self, data: memoryview) -> VectorIndex:
        """Open an index that reads its nodes from the buffer `data`. This is used when there is no local file."""
        return DiskAnnIndex(data)

    def load_with(self, data: memoryview, file: ReadFile, in_memory: bool) -> VectorIndex:
        """Open an index that reads its nodes from `file`. `data` is the memory mapping of that file."""
        return DiskAnnIndex(data, file, in_memory)


def part_count(dimension: int, share: float) -> int:
    """Return the number of PQ subvectors per vector, each of which takes one byte.

    It is as many as help recall, within a budget of `share` times the size of a float32 vector.
    """
    useful = max(dimension // PART_FLOATS_MIN, min(dimension, PARTS_MIN))
    return max(1, min(useful, int(share * dimension * WORD_BYTES)))


def node_cache_bytes(node_count: int, dimension: int, share: float) -> int:
    """Return the bytes of the cache of nodes near the entry point, which may take `share` of the vectors' size."""
    return min(CACHE_BYTES_MAX, int(share * node_count * dimension * WORD_BYTES))


def _reordered(unique: DistinctVectors, graph: Adjacency, order: Rows) -> tuple[DistinctVectors, Adjacency]:
    """Renumber the vectors and graph so that node i is the former node order[i]."""
    numbers = np.empty(len(order), np.int32)
    numbers[order] = np.arange(len(order), dtype=np.int32)
    neighbours = numbers[np.maximum(graph.neighbours[order], 0)]
    sizes = np.diff(unique.starts)[order]
    offsets = np.arange(sizes.sum()) - repeat_in_chunks(np.cumsum(sizes) - sizes, sizes)
    rows = unique.rows[repeat_in_chunks(unique.starts[:-1][order], sizes) + offsets]
    starts = np.concatenate((np.zeros(1, np.int64), np.cumsum(sizes)))
    return DistinctVectors(unique.vectors[order], rows, starts), Adjacency(neighbours, graph.degrees[order])


def _calibrate(graph: DiskGraph, vectors: Floats, metric: Metric, threads: int) -> tuple[Effort, ...]:
    # COSINE vectors are already normalized, so inner product gives the same order.
    ranking_metric = Metric.IP if metric is Metric.COSINE else metric

    def search(queries: Floats, k: int, list_size: int) -> BestRows:
        walk = graph.walk(queries, max(k, list_size), BEAM_DEFAULT, metric is Metric.L2, step)
        order = np.argsort(walk.scores, axis=1)[:, :k]
        scores = np.take_along_axis(walk.scores, order, axis=1)
        rows = np.take_along_axis(walk.found, order, axis=1).astype(np.int64)
        return BestRows(scores, rows)

    def ladder(rank: int) -> Sequence[int]:
        return [math.ceil(rank * ratio) for ratio in LIST_RATIOS]

    return calibrate(
        in_threads(search, threads), sample_dense(vectors, ranking_metric), ladder, scan_effort=len(vectors)
    )


def _stored(params: dict[str, Setting], cached_groups: int) -> dict[str, Setting]:
    return {**params, "kept_groups": cached_groups}


def _empty_sections(layout: Layout) -> dict[str, np.ndarray]:
    return {
        "codebooks": np.zeros((1, 256, layout.dimension), np.float32),
        "codes": np.zeros((0, 1), np.uint8),
        "rows": np.zeros(0, np.int32),
        "starts": np.zeros(1, np.int64),
        "nodes": np.zeros((0, layout.group_words), np.uint32),
    }


def _parse(parameter: IntegerParameter | NumberParameter, text: str | None) -> Setting:
    default = parameter.default
    check(default is not None, f"{parameter.name} has a default")
    assert default is not None
    if text is None:
        return default
    try:
        return parameter.parse(text)
    except IndexParameterError:
        return default
