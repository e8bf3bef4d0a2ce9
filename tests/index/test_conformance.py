"""Every served index type under every metric passes the suite."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from elanus.index import registry
from elanus.model.types import DataType as FieldType
from elanus.model.types import Metric
from elanus.testing.conformance.index import (
    CHECKS,
    IndexCase,
    check_correlated,
    check_file,
    check_masks,
    check_planned,
    check_small,
    check_time,
    index_cases,
)

CASES = list(index_cases())
FIRST_OF_ITS_TYPE = {case.label for case in {case.index_type: case for case in reversed(CASES)}.values()}
"""Over their first type of vectors, under their first metric."""
QUICK = (check_file, check_masks, check_small)
SLOW_TYPES = ("DISKANN", "HNSW_SQ", "HNSW_PQ", "HNSW_PRQ", "IVF_PQ")
"""Built in seconds, of which compiling is the most for the first."""
ALL_TYPES = ("HNSW", "IVF_FLAT", "BIN_IVF_FLAT", "SPARSE_INVERTED_INDEX")
"""Others are only over floats without the mark `drill`: what differs between types of vectors is in these."""
FILTERED = {
    FieldType.FLOAT16_VECTOR: Metric.L2,
    FieldType.BFLOAT16_VECTOR: Metric.IP,
    FieldType.INT8_VECTOR: Metric.COSINE,
}
"""By which metric filters are played over these without the mark `drill`: the planner knows them by their scores, and
the metrics by floats, where it has all of them."""


def is_extended(check: Callable[[IndexCase], None], case: IndexCase) -> bool:
    if check in (check_planned, check_correlated) and case.metric is not FILTERED.get(case.data_type, case.metric):
        return True
    return check is check_time or not (case.data_type is FieldType.FLOAT_VECTOR or case.index_type in ALL_TYPES)


def tried() -> Iterator[Any]:
    """All checks of all cases; some of the first case of an index type are not `slow`."""
    for check in CHECKS:
        for case in CASES:
            quick = case.label in FIRST_OF_ITS_TYPE and check in QUICK and case.index_type not in SLOW_TYPES
            cost = (pytest.mark.extended,) if is_extended(check, case) else () if quick else (pytest.mark.slow,)
            # Any worker may take a case, whose checks have the file in common.
            marks = (*cost, pytest.mark.xdist_group(case.label))
            yield pytest.param(check, case, id=f"{check.__name__.removeprefix('check_')}-{case.label}", marks=marks)


@pytest.mark.parametrize(("check", "case"), list(tried()))
@pytest.mark.sampled(40)
def test_index_conforms(check: Callable[[IndexCase], None], case: IndexCase) -> None:
    check(case)


def test_every_type_with_a_file_has_cases() -> None:
    vectors = [kind for kind in registry.INDEX_TYPES.values() if not registry.is_scalar(kind.name)]
    assert {case.index_type for case in CASES} == {kind.name for kind in vectors if hasattr(kind, "load")}
