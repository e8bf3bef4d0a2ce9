"""A search among a few rows costs what they cost: it neither expands their list nor reads the other rows' vectors."""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elanus.base.errors import InvariantError
from elanus.index import registry
from elanus.index.contract import ResolvedIndex, RowMask, VectorIndex
from elanus.index.native.graph import KERNEL, KERNEL_ROWS_MIN
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.vectors import Vectors
from elanus.model.types import Metric
from elanus.testing.conformance.datasets import clustered

BUILDS = {"HNSW": {"M": 4, "efConstruction": 8}, "IVF_SQ8": {"nlist": 4}}


@given(st.lists(st.tuples(st.booleans(), st.booleans()), max_size=40))
def test_both_forms_of_a_mask_agree(pairs: list[tuple[bool, bool]]) -> None:
    keep, other = np.array(pairs, np.bool_).reshape(-1, 2).T
    listed, rows = RowMask.of_rows(np.flatnonzero(keep), len(keep)), np.arange(len(keep))[None]
    for mask in (listed, RowMask.of(keep)):
        assert (mask.count, mask.row_count) == (keep.sum(), len(keep))
        assert mask.contains(rows).tolist() == [keep.tolist()]
        assert mask.intersect(other).rows.tolist() == np.flatnonzero(keep & other).tolist()
        assert mask.intersect(other).is_dense is mask.is_dense is (mask is not listed)
    assert listed.nbytes == 8 * listed.count
    assert listed.keep.tolist() == keep.tolist()
    assert listed.nbytes == 8 * listed.count + len(keep)


@pytest.mark.parametrize("rows", [[-1, 2], [1, 5]])
def test_rows_out_of_range_never_reach_a_kernel(rows: list[int]) -> None:
    with pytest.raises(InvariantError):
        RowMask.of_rows(np.array(rows), 5)


@cache
def build(index_type: str, metric: Metric) -> VectorIndex:
    KERNEL.wait()
    resolved = ResolvedIndex(index_type, metric, dict(BUILDS[index_type]), True)
    return registry.load(memoryview(b"".join(registry.build(resolved, clustered(KERNEL_ROWS_MIN)[0], 1))))


@pytest.mark.slow
@pytest.mark.parametrize("metric", [Metric.L2, Metric.IP, Metric.COSINE])
@pytest.mark.parametrize("index_type", [None, *BUILDS])
def test_selective_search_makes_no_pass_over_all_rows(index_type: str | None, metric: Metric) -> None:
    (vectors, queries), index = clustered(KERNEL_ROWS_MIN), build(index_type, metric) if index_type else None
    rows = np.arange(5, len(vectors), 40)
    dense, scanned = RowMask.of(np.isin(np.arange(len(vectors)), rows)), Vectors(vectors)
    assert len(scanned.inverse_norms)  # computed for all rows at once
    for count in (1, len(queries)):
        request = VectorSearch(queries[:count], 10, metric)
        column, mask = Vectors(vectors), RowMask.of_rows(rows, len(vectors))
        for _ in range(2):  # The second search uses the norms that the first one cached.
            found, expected = (
                search_planned(index, column, request, mask),
                search_planned(index, scanned, request, dense),
            )
            assert found.rows.tolist() == expected.rows.tolist()
            assert found.scores.tobytes() == expected.scores.tobytes()
        assert not mask.is_dense
        assert "squares" not in vars(column)
