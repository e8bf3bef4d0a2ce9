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
"""Each type's case with its first vector type and first metric."""
QUICK = (check_file, check_masks, check_small)
SLOW_TYPES = ("DISKANN", "HNSW_SQ", "HNSW_PQ", "HNSW_PRQ", "IVF_PQ")
"""Types that take seconds to build; for the first, mostly compile time."""
ALL_TYPES = ("HNSW", "IVF_FLAT", "BIN_IVF_FLAT", "SPARSE_INVERTED_INDEX")
"""Types tested with every vector type by default, since they cover the differences.

Others run on non-float vectors only in the extended tier.
"""
FILTERED = {
    FieldType.FLOAT16_VECTOR: Metric.L2,
    FieldType.BFLOAT16_VECTOR: Metric.IP,
    FieldType.INT8_VECTOR: Metric.COSINE,
}
"""The metric with which each vector type's filter checks run by default.

The planner sees only scores, and float vectors cover all metrics.
"""


def is_extended(check: Callable[[IndexCase], None], case: IndexCase) -> bool:
    if check in (check_planned, check_correlated) and case.metric is not FILTERED.get(case.data_type, case.metric):
        return True
    return check is check_time or not (case.data_type is FieldType.FLOAT_VECTOR or case.index_type in ALL_TYPES)


def tried() -> Iterator[Any]:
    """Yield every check of every case; some checks of each type's first case are not marked `slow`."""
    for check in CHECKS:
        for case in CASES:
            quick = case.label in FIRST_OF_ITS_TYPE and check in QUICK and case.index_type not in SLOW_TYPES
            cost = (pytest.mark.extended,) if is_extended(check, case) else () if quick else (pytest.mark.slow,)
            # Keep a case's checks on one worker, because they share its index file.
            marks = (*cost, pytest.mark.xdist_group(case.label))
            yield pytest.param(check, case, id=f"{check.__name__.removeprefix('check_')}-{case.label}", marks=marks)


@pytest.mark.parametrize(("check", "case"), list(tried()))
@pytest.mark.sampled(40)
def test_index_conforms(check: Callable[[IndexCase], None], case: IndexCase) -> None:
    check(case)


def test_every_type_with_a_file_has_cases() -> None:
    vectors = [kind for kind in registry.INDEX_TYPES.values() if not registry.is_scalar(kind.name)]
    assert {case.index_type for case in CASES} == {kind.name for kind in vectors if hasattr(kind, "load")}
