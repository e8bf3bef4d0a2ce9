"""Each state of a segment gets its planner, some search takes each way, and the table of ways lists them all."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

from elanus.base.telemetry.profile import record
from elanus.index import registry
from elanus.index.columns.sparse import SparseVectors
from elanus.index.contract import ResolvedIndex, RowMask, VectorIndex
from elanus.index.graphs.cold_graph import name_as_unverified
from elanus.index.graphs.interim_graph import InterimGraphIndex, link_rows
from elanus.index.native.graph import KERNEL
from elanus.index.planner import Scorer, VectorSearch, search_planned
from elanus.index.scan.growing_codes import CodeScan, GrowingCodes
from elanus.index.scan.interim import InterimIndex, build_codes
from elanus.index.segment_build import build_for_segment
from elanus.index.states import find_state
from elanus.index.vectors import Residency, Vectors
from elanus.index.ways import SegmentState, Way
from elanus.model.types import Metric
from tests.index.inverted_index.test_sparse_index import opened, zipf_column, zipf_queries
from tests.support.embeddings import read_demo_embeddings

pytestmark = pytest.mark.slow

ROWS = 3000
VALUES, QUERY = np.split(np.ascontiguousarray(read_demo_embeddings()[: ROWS + 1]), [ROWS])
FEW_ROWS = RowMask.of(np.arange(ROWS) % 30 == 0)
GRAPH = {"M": 8, "efConstruction": 30}
TABLE = Path(__file__).parents[2] / "internals" / "indexes.md"


class Case(NamedTuple):
    """A search that takes one way. `open_index` returns its index."""

    state: SegmentState
    open_index: Callable[[], Any]
    residency: Residency = Residency.MEMORY
    mask: RowMask | None = None


@pytest.fixture(autouse=True)
def _compiled() -> None:
    pytest.importorskip("numba", reason="numba is not installed: faiss serves all graphs")
    assert KERNEL.wait()


@cache
def build(index_type: str, allows_column_graph: bool = True, **params: Any) -> bytes:
    resolved = ResolvedIndex(index_type, Metric.IP, params, True)
    return b"".join(build_for_segment(resolved, VALUES.copy(), 1, allows_column_graph=allows_column_graph).parts)


def open_graph(*, allows_column_graph: bool = True, **attributes: Any) -> VectorIndex:
    index = registry.load(memoryview(build("HNSW", allows_column_graph, **GRAPH)))
    vars(index).update(attributes)
    return index


def open_two_bits() -> VectorIndex:
    """Its scan is free, so that it pays even for these few rows."""
    index = InterimIndex(build_codes(Vectors(VALUES), Metric.IP), Vectors(VALUES))
    vars(index).update(cost_us=lambda k, params: 0.0)
    return index


def open_interim_graph() -> VectorIndex:
    return InterimGraphIndex(link_rows(None, Vectors(VALUES), None, Metric.IP, ROWS), Vectors(VALUES), 0.0)


def open_other(index_type: str, shown_type: str = "", **params: Any) -> VectorIndex:
    index = registry.load(memoryview(build(index_type, **params)))
    vars(index).update(cost_us=lambda k, params: 0.0, index_type=shown_type or index_type)
    return index


CASES = {
    Way.BRUTE_FORCE: Case(SegmentState.UNINDEXED, lambda: None),
    Way.INTERIM_SQ8_SCAN: Case(
        SegmentState.GROWING, lambda: CodeScan(GrowingCodes.of(Vectors(VALUES), Metric.IP), Vectors(VALUES))
    ),
    Way.INTERIM_TWO_BIT_SCAN: Case(SegmentState.GROWING, open_two_bits),
    Way.INTERIM_WALK: Case(SegmentState.GROWING, open_interim_graph),
    Way.UNVERIFIED_SCAN: Case(SegmentState.UNVERIFIED, lambda: name_as_unverified(open_two_bits())),
    Way.SQ8_WALK: Case(SegmentState.IN_MEMORY, lambda: open_graph(walk_cost_factor=0.0)),
    Way.VECTOR_WALK: Case(SegmentState.IN_MEMORY, lambda: open_graph(walk_cost_factor=0.0, walks_column=True)),
    Way.SQ8_SCAN: Case(SegmentState.IN_MEMORY, open_graph, mask=FEW_ROWS),
    Way.TWO_BIT_WALK: Case(SegmentState.BEYOND_MEMORY, lambda: open_graph(walk_cost_factor=0.0), Residency.DISK),
    Way.TWO_BIT_SCAN: Case(SegmentState.BEYOND_MEMORY, open_graph, Residency.DISK, FEW_ROWS),
    Way.SQ8_ESTIMATES: Case(SegmentState.BEYOND_MEMORY, lambda: open_graph(allows_column_graph=False), Residency.DISK),
    Way.LISTS: Case(SegmentState.OTHER_INDEX, lambda: open_other("IVF_FLAT", nlist=16)),
    Way.OTHER_INDEX: Case(SegmentState.OTHER_INDEX, lambda: open_other("IVF_FLAT", "PLUGIN", nlist=16)),
}
TESTED_APART = {Way.POST_FILTERED_WALK, Way.POSTINGS, Way.ONE_BIT_SCAN}


def find_first_way(search: Callable[[], object]) -> str:
    with record("search", time.monotonic) as span:
        search()
    return span.details["way"].partition(",")[0]


@pytest.mark.parametrize("way", sorted(set(Way) - TESTED_APART))
def test_a_state_is_searched_in_its_way(way: Way) -> None:
    case, vectors = CASES[way], Vectors(VALUES)
    vectors.note_residency(case.residency)
    index = case.open_index()
    assert find_state(index, vectors) is case.state
    assert find_first_way(lambda: search_planned(index, vectors, VectorSearch(QUERY, 10, Metric.IP), case.mask)) == way


def test_a_scorer_changes_its_way_once_the_kernel_is_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    index, vectors = open_graph(walk_cost_factor=0.0, cost_us=lambda k, params: 0.0), Vectors(VALUES)
    request = VectorSearch(QUERY, 10, Metric.IP)
    with monkeypatch.context() as patch:
        patch.setattr(KERNEL, "entries", {})
        scorer = Scorer(index, vectors)
        assert find_state(index, vectors) is SegmentState.KERNEL_NOT_READY
        assert find_first_way(lambda: scorer.plan(request, None).run(request)) == Way.POST_FILTERED_WALK
    assert find_first_way(lambda: scorer.plan(request, None).run(request)) == Way.SQ8_WALK


def test_sparse_vectors_are_searched_by_postings() -> None:
    column, _ = zipf_column(100, 1)
    request = VectorSearch(zipf_queries(1, 5, 1)[0], 10, Metric.IP)
    assert find_first_way(lambda: search_planned(opened(column), SparseVectors(column), request)) == Way.POSTINGS


def test_the_table_lists_every_way() -> None:
    section = TABLE.read_text(encoding="utf-8").partition("## Which search runs")[2].partition("\n## ")[0]
    assert sorted(re.findall(r"^\|[^|]*\| `(\w+)` \|", section, re.MULTILINE)) == sorted(Way)
