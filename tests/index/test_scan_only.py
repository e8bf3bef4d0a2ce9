"""Vectors whose distances overflow float32 neither fail an index build nor spoil the search of other rows."""

import numpy as np
import pytest

from elanus.index import registry
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.scan_only import ScanOnlyIndex
from elanus.index.vectors import Vectors
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

FIELD = FieldSchema(name="v", field_id=101, data_type=DataType.FLOAT_VECTOR, type_params={"dim": "8"})
TYPES = ("HNSW", "HNSW_SQ", "HNSW_PQ", "IVF_FLAT", "IVF_SQ8", "IVF_PQ", "IVF_RABITQ", "SCANN", "DISKANN")


def built(index_type, values):
    params = {"index_type": index_type, "metric_type": "L2", "nlist": "8", "m": "2", "nbits": "4"}
    resolved = registry.resolve(registry.validate_definition(params, FIELD), FIELD)
    return registry.load(memoryview(b"".join(registry.build(resolved, values.copy(), 1))))


@pytest.mark.parametrize("index_type", TYPES)
def test_ordinary_rows_are_found_beside_huge_ones(index_type):
    random = np.random.default_rng(0)
    values = random.normal(size=(3000, 8)).astype(np.float32)
    values[2000:] = random.choice([-3e38, 3e38], (1000, 8))
    found = search_planned(built(index_type, values), Vectors(values), VectorSearch(values[:5], 1, Metric.L2, {}))
    assert found.rows[:, 0].tolist() == [0, 1, 2, 3, 4]


@pytest.mark.slow
def test_large_vectors_that_do_not_overflow_are_indexed():
    values = 1e15 * np.random.default_rng(0).normal(size=(300, 8)).astype(np.float32)
    assert not isinstance(built("IVF_FLAT", values), ScanOnlyIndex)
