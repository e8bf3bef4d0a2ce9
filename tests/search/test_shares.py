"""Each segment is searched for its share of k, and again only for the queries of which it may hold more."""

import random
from collections.abc import Sequence
from functools import cache
from typing import Any

import numpy as np
import pytest

from elanus.base.process.memory_budget import NO_BUDGET
from elanus.base.runtime.offload import LoopBudget
from elanus.expr import parse_filter
from elanus.index import registry
from elanus.index.contract import ResolvedIndex
from elanus.index.native.graph import KERNEL
from elanus.index.planner import Scorer
from elanus.index.scan.brute_force import score_all
from elanus.index.segment_build import build_for_segment
from elanus.index.vectors import Residency, Vectors
from elanus.model.columns import Batch, Column
from elanus.model.reads import ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import ConsistencyLevel, DataType, Metric
from elanus.search.execute import SegmentExecutor
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.open_files import ResidentFile
from elanus.segment.reader import Visibility
from elanus.segment.sealed import SealedSegment
from elanus.testing.harness.standalone import World, play
from tests.segment.segment_worlds import sealed_of

pytestmark = pytest.mark.slow

KEY, VECTOR = 100, 101
SEGMENTS, ROWS, DIMENSION, K = 6, 1200, 64, 100
SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(KEY, "id", DataType.INT64, is_primary=True),
        FieldSchema(VECTOR, "v", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)}),
    ),
)
RNG = np.random.default_rng(0)
POINTS = (RNG.standard_normal((SEGMENTS * ROWS + 8, 8)) @ RNG.standard_normal((8, DIMENSION))).astype(np.float32)
POINTS[:ROWS] += 5  # The first segment has a topic of its own, and so have the first two queries.
QUERIES = POINTS[-8:]
QUERIES[:2] += 5


@cache
def build_file(number: int) -> bytes:
    pytest.importorskip("numba", reason="numba is not installed: faiss serves all graphs")
    assert KERNEL.wait()
    resolved = ResolvedIndex("HNSW", Metric.L2, {"M": 8, "efConstruction": 40}, True)
    return b"".join(build_for_segment(resolved, POINTS[number * ROWS :][:ROWS], 1).parts)


def open_segments(
    numbers: Sequence[int] = range(SEGMENTS), residency: Residency = Residency.MEMORY, *, is_indexed: bool = True
) -> list[SealedSegment]:
    segments = []
    for segment_id, number in enumerate(numbers, 1):
        keys = np.arange(number * ROWS, (number + 1) * ROWS)
        batch = Batch(ROWS, {KEY: Column(keys), VECTOR: Column(POINTS[keys])})
        segment = sealed_of(SegmentData(batch, np.ones(ROWS, np.uint64), None), SCHEMA, segment_id, 1)
        segment.residency = residency
        if is_indexed:
            segment.indexes = {VECTOR: ResidentFile(registry.load(memoryview(build_file(number))))}
        segments.append(segment)
    return segments


def search(
    segments: Sequence[SealedSegment], text: str = "", inline_us: float = 1e12, **params: Any
) -> list[list[int]]:
    """Return each query's keys. The event loop runs `inline_us` of the work, and threads the rest."""
    results = []

    async def scenario(world: World) -> None:
        executor = SegmentExecutor(world.process.runtime.compute, random.Random(0), 3, memory=NO_BUDGET)
        executor.vectors_exceed_memory = is_on_disk = segments[0].residency is Residency.DISK
        vector = VectorQuery(field_id=VECTOR, metric=Metric.L2, k=K, queries=QUERIES, params=params, is_merged=True)
        read = ShardRead(vchannel="", level=ConsistencyLevel.STRONG, vector=vector)
        plan = executor.plan(segments, read, SCHEMA, parse_filter(text, SCHEMA), Visibility(9))
        budget = LoopBudget(inline_us)
        hits = plan.run_inline(budget)
        assert not is_on_disk or (hits is None and budget.left_us == inline_us), "the event loop may wait for the disk"
        results.append(hits or await executor.offloader.run(plan))

    play(scenario)
    return [keys.tolist() for keys in np.split(results[0].keys.values, results[0].counts.cumsum()[:-1])]


@pytest.fixture
def searches(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """The k and the number of queries of each search of a segment."""
    calls, plan = [], Scorer.plan

    def plan_noting(*arguments: Any) -> Any:
        planned = plan(*arguments)
        return planned._replace(
            run=lambda request: calls.append((request.k, len(request.queries))) or planned.run(request)
        )

    monkeypatch.setattr(Scorer, "plan", plan_noting)
    return calls


@pytest.mark.parametrize("residency", [Residency.MEMORY, Residency.DISK])
@pytest.mark.parametrize("numbers", [range(SEGMENTS), [0, 1, 1, 1, 2, 0]], ids=["distinct keys", "repeated keys"])
def test_recall_holds_wherever_the_hits_lie(numbers: Sequence[int], residency: Residency) -> None:
    segments = open_segments(numbers, residency)
    for text in ("", "id % 3 == 0", "id < 1300", "id % 90 == 0"):
        for keys, true_keys in zip(search(segments, text), search(segments, text, exact=True), strict=True):
            assert len(keys) == len(set(keys)) == len(true_keys)
            assert len(set(keys) & set(true_keys)) >= 0.95 * len(true_keys), text


def test_only_the_queries_of_a_topic_search_its_segment_again(searches: list[tuple[int, int]]) -> None:
    search(open_segments())
    assert searches == [(30, len(QUERIES))] * SEGMENTS + [(K, 2)]


@pytest.mark.parametrize("numbers", [range(SEGMENTS), [0, 1, 1, 1, 2, 0]], ids=["distinct keys", "repeated keys"])
@pytest.mark.parametrize("step", [1e-6, 8], ids=["distinct scores", "tied scores"])
def test_a_batch_scans_for_shares_and_stays_exact(
    numbers: Sequence[int], step: float, searches: list[tuple[int, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    points = np.where(np.arange(DIMENSION) < 3, np.rint(POINTS / step) * step, 0).astype(np.float32)
    monkeypatch.setitem(globals(), "POINTS", points)
    segments = open_segments(numbers, is_indexed=False)
    all_keys = np.unique([np.arange(number * ROWS, (number + 1) * ROWS) for number in numbers])
    for text, keys in (("", all_keys), ("id % 3 == 0", all_keys[all_keys % 3 == 0])):
        searches.clear()
        distances = [score_all(Vectors(points), query, Metric.L2, keys) for query in QUERIES]
        assert search(segments, text) == [keys[line.argsort(kind="stable")[:K]].tolist() for line in distances]
        assert searches[:SEGMENTS] == [(30, len(QUERIES))] * SEGMENTS


def test_shares_count_the_rows_that_pass(searches: list[tuple[int, int]]) -> None:
    search(open_segments(range(1, SEGMENTS)), f"id < {2 * ROWS} or id % 50 == 0")
    assert [k for k, _ in searches] == [K, 10, 10, 10, 10]


@pytest.mark.parametrize("params", [{"ef": K}, {"exact": True}, {"target_recall": 0.95}, {"effort": 1.0}])
def test_a_parameter_keeps_the_full_depth(params: dict[str, Any], searches: list[tuple[int, int]]) -> None:
    search(open_segments(), **params)
    assert searches == [(K, len(QUERIES))] * SEGMENTS


def test_hits_do_not_depend_on_where_the_steps_run() -> None:
    expected = search(open_segments(), "id % 5 > 0")
    for inline_us in (-1, 30, 100, 500, 1500, 2500):
        assert search(open_segments(), "id % 5 > 0", inline_us) == expected


def test_reads_from_disk_follow_k_and_not_the_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    counts: list[int] = []
    monkeypatch.setattr(Vectors, "prefetch", lambda _, rows: counts.append(len(rows)))
    search(open_segments(residency=Residency.DISK))
    assert K <= sum(counts) / len(QUERIES) < 4 * K
