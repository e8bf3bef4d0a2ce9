"""Compares index types on a sample of a collection, and chooses one for a recall, latency or memory target.

Each candidate is built and searched with the server's own code. Its figures are then scaled from the sample to a full
segment: memory grows with the row count n, and latency with log(n) for a graph, sqrt(n) for IVF, and n for a scan. The
collection's figures are a segment's times the number of segments.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec
import numpy as np

from elanus.base.limits import GIB
from elanus.index import registry
from elanus.index.contract import BestRows, Floats, SearchParams, VectorIndex
from elanus.index.effort import EFFORT, scaled_params
from elanus.index.native.graph import KERNEL
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.post_filter import as_planning
from elanus.index.scan.faiss_kernels import threads_set
from elanus.index.segment_build import build_for_segment
from elanus.index.vectors import Vectors
from elanus.model.schema import FieldSchema
from elanus.model.types import Metric

FLAT: Final = "FLAT"
CANDIDATES: Final = ("HNSW", "HNSW_SQ", "IVF_FLAT", "IVF_SQ8", "SCANN", "IVF_RABITQ", FLAT)
"""The index types that tuning compares."""
EFFORTS: Final = tuple(2 ** (step / 2) for step in range(-6, 9))
"""The factors by which tuning scales an index's calibrated `ef` or `nprobe`, measuring recall and latency at each."""
RECALL_MAX: Final = 0.998
"""The recall at which tuning stops trying wider searches of an index."""
TIE_TOLERANCE: Final = 1e-6
"""The relative difference below which a hit's score counts as tied with the k-th true score."""
SEGMENT_BYTES: Final = GIB
"""The default size of a full segment, in bytes. Each segment has an index of its own."""
WARM_UP_QUERIES: Final = 8
"""The number of untimed queries before each latency measurement."""
_GRAPH_PARAMS: Final = {"M": 16, "efConstruction": 200}
_FURTHER_PARAMS: Final[dict[str, dict[str, int | bool]]] = {"HNSW_SQ": {"refine": True}, "IVF_RABITQ": {"refine": True}}


class Point(msgspec.Struct, frozen=True, kw_only=True):
    """One measurement of an index: its mean recall on the sample, and a query's estimated latency on all rows."""

    recall: float
    latency_ms: float


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """The result of trying one index type: its build parameters, its memory, and its recall and latency `points`.

    Sizes are estimates for the whole collection, and points ascend by recall. `memory_bytes` is the size of the part of
    the index that searches read. `vector_bytes` is the size of the raw vectors from which candidates are rescored. If
    the vectors stay on disk, a graph needs only `walked_bytes` of memory, for its links and quantized codes. `build_s`
    is the CPU time of the build on the sample.
    """

    index_type: str
    params: dict[str, int | bool]
    memory_bytes: int
    build_s: float
    points: tuple[Point, ...]
    vector_bytes: int = 0
    walked_bytes: int = 0

    @property
    def least_bytes(self) -> int:
        """The bytes of memory that the index needs if the raw vectors stay on disk, and are read only for rescoring."""
        return min(self.walked_bytes or self.memory_bytes, self.memory_bytes)

    def at_recall(self, recall: float) -> Point | None:
        """Return the lowest latency that reaches `recall`, interpolated between measured points; None if none does."""
        for before, point in zip((None, *self.points), self.points, strict=False):
            if point.recall < recall:
                continue
            if before is None:
                return point
            share = (recall - before.recall) / (point.recall - before.recall)
            return Point(recall=recall, latency_ms=before.latency_ms + share * (point.latency_ms - before.latency_ms))
        return None


class Goal(msgspec.Struct, frozen=True, kw_only=True):
    """The recall, latency and memory limits that a recommended index must meet.

    If `latency_ms` is set, `recall` may be None, which asks for the highest recall within that latency.
    """

    recall: float | None
    latency_ms: float | None = None
    memory_bytes: int | None = None

    def point_of(self, trial: Trial) -> Point | None:
        """Return the trial's recall and latency at the goal's recall, or None if the trial does not reach it.

        If the goal sets no recall, return the measurement with the highest recall within the latency limit, if any.
        """
        if self.recall is not None:
            return trial.at_recall(self.recall)
        within = [point for point in trial.points if point.latency_ms <= (self.latency_ms or math.inf)]
        return max(within, key=lambda point: point.recall, default=None)

    def best(self, trials: Sequence[Trial]) -> tuple[Trial, Point] | None:
        """Return the best trial that meets all limits, with its recall and latency, or None if no trial does.

        If the goal sets no recall, the trial with the highest recall wins. If it sets no latency, the fastest trial
        wins. If it sets both, the trial with the least memory wins.
        """
        fitting = [
            (trial, point)
            for trial in trials
            if (point := self.point_of(trial)) is not None
            and point.latency_ms <= (self.latency_ms or math.inf)
            and trial.least_bytes <= (self.memory_bytes or math.inf)
        ]

        def badness(pair: tuple[Trial, Point]) -> tuple[float, float]:
            trial, point = pair
            if self.recall is None:
                return -min(point.recall, RECALL_MAX), point.latency_ms
            return (0 if self.latency_ms is None else trial.memory_bytes), point.latency_ms

        return min(fitting, key=badness, default=None)


@dataclass(frozen=True)
class Sample:
    """The `vectors` (n, dim) sampled from a field of `row_count` rows, and `queries` (q, dim) not among them."""

    field: FieldSchema
    metric: Metric
    vectors: Floats
    queries: Floats
    row_count: int
    k: int

    @property
    def vector_bytes(self) -> int:
        """The size of all rows' vectors as float32."""
        return 4 * self.row_count * self.field.dimension


def build_params(index_type: str, row_count: int) -> dict[str, int | bool]:
    """Return the build parameters with which tuning tries `index_type` on `row_count` rows."""
    if index_type == FLAT:
        return {}
    lists = {"nlist": min(65536, 1 << round(math.log2(2 * math.sqrt(row_count))))}
    return {**(_GRAPH_PARAMS if _is_graph(index_type) else lists), **_FURTHER_PARAMS.get(index_type, {})}


def _trained_bytes(index_type: str, params: Mapping[str, int | bool], dimension: int) -> int:
    """Return the bytes of an index's centroids and rotation matrix. This size does not grow with the row count."""
    return 4 * dimension * (params.get("nlist", 0) + (dimension if index_type == "IVF_RABITQ" else 0))


def _is_graph(index_type: str) -> bool:
    return index_type.startswith("HNSW")


class Tuner:
    """Builds and measures index types on one sample.

    `cpu_s` returns the CPU time of the process, in seconds. Each build uses `threads` threads.
    """

    def __init__(self, sample: Sample, cpu_s: Callable[[], float], threads: int) -> None:
        self._sample = sample
        self._cpu_s = cpu_s
        self._threads = threads
        self._column = Vectors(sample.vectors)
        self._truth = search_planned(None, self._column, VectorSearch(sample.queries, sample.k, sample.metric))
        self._growth = max(1.0, sample.row_count / len(sample.vectors))
        self._segment_count = max(1, math.ceil(sample.vector_bytes / SEGMENT_BYTES))

    def trial(self, index_type: str) -> Trial:
        """Build and measure one of `CANDIDATES`. Raises IndexParameterError if it does not suit the field."""
        sample = self._sample
        count = len(self._sample.vectors)
        params = build_params(index_type, math.ceil(sample.row_count / self._segment_count))
        if index_type == FLAT:
            point = self._point(lambda request: search_planned(None, self._column, request), self._growth)
            size_bytes = round(sample.vectors.nbytes * self._growth)
            return Trial(index_type=FLAT, params=params, memory_bytes=size_bytes, build_s=0.0, points=(point,))
        index_params = {"index_type": index_type, "metric_type": sample.metric, **build_params(index_type, count)}
        definition = registry.validate_definition(
            {name: str(value) for name, value in index_params.items()}, sample.field
        )
        if _is_graph(index_type):
            KERNEL.wait()  # A server's large builds also wait for the compiled kernel.
        started_s = self._cpu_s()
        built = build_for_segment(registry.resolve(definition, sample.field), sample.vectors, self._threads)
        build_s = self._cpu_s() - started_s
        index = registry.load(memoryview(b"".join(built.parts)), in_memory=True)
        growth = self._growth / self._segment_count
        dimension = sample.field.dimension
        if _is_graph(index_type):
            slowdown = math.log(count * growth, count)
        else:
            slowdown = math.sqrt(growth)
        rows_bytes = built.searched_bytes - _trained_bytes(index_type, build_params(index_type, count), dimension)
        segment_bytes = rows_bytes * growth + _trained_bytes(index_type, params, dimension)
        return Trial(
            index_type=index_type,
            params=params,
            memory_bytes=round(segment_bytes * self._segment_count),
            vector_bytes=0 if index.scores_exactly else sample.vector_bytes,
            walked_bytes=round(built.walked_bytes * self._growth),
            build_s=build_s,
            points=self._points(index, slowdown * self._segment_count),
        )

    def _points(self, index: VectorIndex, slowdown: float) -> tuple[Point, ...]:
        k = self._sample.k
        points: list[Point] = []
        previous_params: SearchParams = {}
        for effort in EFFORTS:
            params = scaled_params(index, k, {EFFORT: effort})
            if params != previous_params:
                request = VectorSearch(self._sample.queries, k, self._sample.metric, params)
                point = self._point(as_planning(index).planner(self._column).prepare_unfiltered(request), slowdown)
                if not points or point.recall > points[-1].recall:
                    points.append(point)
                if point.recall >= RECALL_MAX:
                    break
            previous_params = params
        return tuple(points)

    def _point(self, search: Callable[..., BestRows], slowdown: float) -> Point:
        """Measure the recall and latency of `search`, one query at a time on one core, as a server runs it.

        The latency is multiplied by `slowdown`, which scales it from the sample to the collection.
        """
        sample = self._sample
        truth = self._truth
        requests = [VectorSearch(query[None], sample.k, sample.metric) for query in sample.queries]
        with threads_set(1):
            for request in requests[:WARM_UP_QUERIES]:
                search(request)
            started_s = self._cpu_s()
            results = [search(request) for request in requests]
            latency_ms = 1000 * (self._cpu_s() - started_s) / len(requests)
        rows, scores = (
            np.concatenate([result.rows for result in results]),
            np.concatenate([result.scores for result in results]),
        )
        last_scores = truth.scores[:, -1:]
        lead = scores - last_scores if sample.metric.larger_is_better else last_scores - scores
        is_true = (rows[:, :, None] == truth.rows[:, None, :]).any(axis=2) | (
            lead >= -TIE_TOLERANCE * np.abs(last_scores)
        )
        return Point(recall=float((is_true & (rows >= 0)).mean()), latency_ms=latency_ms * slowdown)
