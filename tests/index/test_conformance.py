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
    check_segment_index,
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
"""Types that cover the differences between vector types. CI runs fewer of the others' cases with non-float vectors."""
FILTERED = {
    FieldType.FLOAT16_VECTOR: Metric.L2,
    FieldType.BFLOAT16_VECTOR: Metric.IP,
    FieldType.INT8_VECTOR: Metric.COSINE,
}
"""The metric that CI prefers for each vector type's filter checks.

The planner sees only scores, and float vectors cover all metrics.
"""


def is_secondary(check: Callable[[IndexCase], None], case: IndexCase) -> bool:
    if check is check_segment_index and case.index_type != "HNSW":
        return True
    if check in (check_planned, check_correlated, check_segment_index) and case.metric is not FILTERED.get(
        case.data_type, case.metric
    ):
        return True
    return check is check_time or not (case.data_type is FieldType.FLOAT_VECTOR or case.index_type in ALL_TYPES)


def choose_tier(check: Callable[[IndexCase], None], case: IndexCase) -> list[pytest.MarkDecorator]:
    if is_secondary(check, case):
        return [pytest.mark.extended, pytest.mark.sampled(20)]
    if case.label not in FIRST_OF_ITS_TYPE:
        return [pytest.mark.extended, pytest.mark.sampled(60)]
    if check in QUICK and case.index_type not in SLOW_TYPES:
        return []
    return [pytest.mark.slow]


def tried() -> Iterator[Any]:
    """Yield every check of every case."""
    for check in CHECKS:
        for case in CASES:
            # Keep a case's checks on one worker, because they share its index file.
            marks = (*choose_tier(check, case), pytest.mark.xdist_group(case.label))
            yield pytest.param(check, case, id=f"{check.__name__.removeprefix('check_')}-{case.label}", marks=marks)


@pytest.mark.parametrize(("check", "case"), list(tried()))
def test_index_conforms(check: Callable[[IndexCase], None], case: IndexCase) -> None:
    check(case)


def test_every_type_with_a_file_has_cases() -> None:
    vectors = [kind for kind in registry.INDEX_TYPES.values() if not registry.is_scalar(kind.name)]
    assert {case.index_type for case in CASES} == {kind.name for kind in vectors if hasattr(kind, "load")}
