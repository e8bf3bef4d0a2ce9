"""Indexes on nullable columns hold exactly the non-null vectors, with the same recall as on a full column."""

from __future__ import annotations

from functools import cache
from typing import Any

import msgspec
import numpy as np
import pytest

from elanus.index import registry
from elanus.index.contract import Bools, RowMask, VectorIndex
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.vectors import OwnVectors
from elanus.model.schema import FieldSchema
from elanus.model.segment import FileRef, IndexFile
from elanus.model.types import DataType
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
from elanus.testing.conformance.filtered_search import FreeIndex

K = 10
TYPES: dict[str, dict[str, str]] = {
    "HNSW": {"metric_type": "L2", "M": "16", "efConstruction": "100"},
    "IVF_SQ8": {"metric_type": "COSINE", "nlist": "16"},
    "BIN_IVF_FLAT": {"metric_type": "HAMMING", "nlist": "16"},
}
GIVEN: dict[str, Bools] = {"most": np.arange(ROWS) % 4 > 0, "few": np.arange(ROWS) % 10 == 0}


def field_of(index_type: str) -> FieldSchema:
    if index_type.startswith("BIN"):
        return FieldSchema(1, "v", DataType.BINARY_VECTOR, type_params={"dim": str(BINARY_DIMENSION)})
    return FieldSchema(1, "v", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)})


def file_of(index_type: str, vectors: Any, provided: Bools | None) -> bytes:
    resolved = registry.resolve({"index_type": index_type, **TYPES[index_type]}, field_of(index_type))
    return b"".join(registry.build(resolved, vectors, 1, provided))


@cache
def index_of(index_type: str, which: str) -> tuple[VectorIndex, Data]:
    """Build an index over a column whose null slots hold the vectors that a query would rank first."""
    data = data_of(field_of(index_type).data_type)
    stored = data.stored.copy()
    stored[~GIVEN[which]] = data.stored[0]
    return registry.load(memoryview(file_of(index_type, stored, GIVEN[which]))), data


@pytest.mark.extended
@pytest.mark.parametrize("which", GIVEN)
@pytest.mark.parametrize("index_type", TYPES)
def test_non_null_vectors_are_found(index_type: str, which: str) -> None:
    """Checked with and without an additional filter."""
    (index, data), provided = index_of(index_type, which), GIVEN[which]
    assert (index.row_count, index.dimension) == data.shape
    scores = data.scores(index.metric)
    for passing in (1.0, 0.5):
        keep = provided & (np.random.default_rng(6).random(ROWS) < passing)
        request = VectorSearch(data.queries, K, index.metric)
        found = search_planned(FreeIndex(index), data.column, request, RowMask.of(keep))
        assert_well_formed(found, scores, K, index.metric, keep)
        assert (found.rows >= 0).all()
        assert recall_by_score(found, scores, reference_best(scores, K, index.metric, keep), index.metric) >= 0.95


def test_nulls_do_not_increase_search_cost() -> None:
    """The planner widens a search when fewer rows pass, but nulls must not count as filtered rows."""
    index, data = index_of("HNSW", "few")
    alone = registry.load(memoryview(file_of("HNSW", data.stored[GIVEN["few"]], None)))
    assert index.params_for(K, 10 * K, {}) == alone.params_for(K, K, {})
    assert index.cost_us(10 * K, {}) == alone.cost_us(K, {})


@pytest.mark.parametrize("count", [0, 1, 5])
@pytest.mark.parametrize("index_type", TYPES)
def test_very_few_non_null_vectors(index_type: str, count: int) -> None:
    data = data_of(field_of(index_type).data_type).first(50)
    provided = np.zeros(50, np.bool_)
    provided[: 7 * count : 7] = True
    index = registry.load(memoryview(file_of(index_type, data.stored, provided)))
    found = index.search(data.queries, K, RowMask.of(provided), {})
    assert_well_formed(found, None, K, index.metric, provided)
    assert ((found.rows >= 0).sum(axis=1) == count).all()


def test_a_build_in_place_gives_the_same_file() -> None:
    stored, provided = data_of(DataType.FLOAT_VECTOR).stored[:500], GIVEN["most"][:500]
    assert file_of("HNSW", stored.copy().view(OwnVectors), provided) == file_of("HNSW", stored, provided)


def test_files_with_nulls_have_a_version_older_releases_reject() -> None:
    """A release reads only the versions that it writes."""
    whole = IndexFile(7, 101, "HNSW", "L2", FileRef("f", 1, 0), version=registry.file_version("HNSW"))
    partial = msgspec.structs.replace(whole, version=registry.file_version("HNSW", has_nulls=True))
    assert partial.version != whole.version
    assert registry.is_readable(whole)
    assert registry.is_readable(partial)
    for index_type in ("SPARSE_INVERTED_INDEX", "INVERTED"):
        assert registry.file_version(index_type, has_nulls=True) == registry.file_version(index_type)
