"""Struct arrays of every dense vector type are searched by whole lists and by elements, scanned and indexed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest

from elanus.index import registry
from elanus.index.columns.vector_arrays import MultiVectors, pack_vector_array_queries
from elanus.index.errors import IndexParameterError
from elanus.model.elements import NULL_VALUES
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.rows import from_arrow
from elanus.rows.from_json import WrittenValueError, incoming_field_of, vector_list
from tests.support.servers import LocalServer
from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.slow

DIMENSION = 32
KINDS = [DataType.FLOAT16_VECTOR, DataType.BFLOAT16_VECTOR, DataType.INT8_VECTOR, DataType.BINARY_VECTOR]


@pytest.fixture(scope="module")
def rest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RestClient]:
    server = LocalServer(tmp_path_factory.mktemp("struct_vectors")).wait_ready()
    yield RestClient(server.address)
    server.kill()


def drawn(kind: DataType, row_count: int) -> np.ndarray:
    """Draw (rows, 3, width) small integers, which every vector type holds exactly."""
    random = np.random.default_rng(int(kind))
    if kind is DataType.BINARY_VECTOR:
        return random.integers(0, 256, (row_count, 3, DIMENSION // 8), np.uint8)
    return random.integers(-20, 20, (row_count, 3, DIMENSION))


def distances(kind: DataType, rows: np.ndarray, query: np.ndarray) -> np.ndarray:
    """Return the Hamming or squared L2 distance of every element, (rows, 3)."""
    parts = np.bitwise_count(rows ^ query) if kind is DataType.BINARY_VECTOR else (rows - query) ** 2
    return np.asarray(parts.sum(axis=-1))


def metric_of(kind: DataType) -> str:
    return "HAMMING" if kind is DataType.BINARY_VECTOR else "L2"


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.label)
def test_search_by_lists_and_by_elements(rest: RestClient, kind: DataType) -> None:
    rows, named = drawn(kind, 30), {"collectionName": kind.label}
    part = {"dataType": "ArrayOfVector", "elementDataType": kind.label}
    parts = [{"fieldName": name, **part, "elementTypeParams": {"dim": DIMENSION, "max_capacity": 3}} for name in "ab"]
    schema = {
        "fields": [{"fieldName": "id", "dataType": "Int64", "isPrimary": True}],
        "structFields": [{"fieldName": "s", "fields": parts}],
    }
    indexes = [
        {"fieldName": "s[a]", "metricType": f"MAX_SIM_{metric_of(kind)}"},
        {"fieldName": "s[b]", "metricType": metric_of(kind), "indexType": "HNSW"},
    ]
    rest.data("collections/create", **named, schema=schema, indexParams=indexes, params={"consistencyLevel": "Strong"})
    data = [{"id": key, "s": [{"a": one, "b": one} for one in row]} for key, row in enumerate(rows.tolist())]
    rest.data("entities/insert", **named, data=data)
    first, second = rows[4, 1], rows[9, 2]

    def scores(field: str, query: Any) -> list[float]:
        hits = rest.data("entities/search", **named, annsField=field, data=[query], limit=5)
        return [hit["distance"] for hit in hits]

    whole = distances(kind, rows, first).min(axis=1) + distances(kind, rows, second).min(axis=1)
    assert scores("s[a]", [first.tolist(), second.tolist()]) == sorted(whole.tolist())[:5]
    assert scores("s[b]", first.tolist()) == sorted(distances(kind, rows, first).ravel().tolist())[:5]
    assert len(rest.data("entities/query", **named, filter="array_length(s) == 3", outputFields=["id"])) == len(rows)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.label)
def test_a_built_index_finds_the_row_of_the_query(kind: DataType) -> None:
    field = FieldSchema(101, "s[a]", DataType.ARRAY_OF_VECTOR, element_type=kind, type_params={"dim": str(DIMENSION)})
    rows = drawn(kind, 100).tolist()
    request = {"index_type": "HNSW", "metric_type": f"MAX_SIM_{metric_of(kind)}", "M": "8", "efConstruction": "32"}
    resolved = registry.resolve(registry.validate_definition(request, field), field)
    parts = registry.build(resolved, MultiVectors.of(incoming_field_of(field, rows).column.values, field), 1)
    index = registry.load(memoryview(b"".join(parts)))
    found = index.search(
        pack_vector_array_queries([vector_list(field, rows[key]) for key in (3, 77)], kind), 5, None, {}
    )
    assert found.rows[:, 0].tolist() == [3, 77]


@pytest.mark.parametrize(
    ("kind", "index_type", "metric"),
    [
        (DataType.BINARY_VECTOR, "HNSW", "MAX_SIM_COSINE"),
        (DataType.BINARY_VECTOR, "IVF_FLAT", "MAX_SIM_HAMMING"),
        (DataType.FLOAT16_VECTOR, "HNSW", "MAX_SIM_HAMMING"),
        (DataType.FLOAT_VECTOR, "BIN_FLAT", "MAX_SIM_L2"),
    ],
)
def test_an_index_must_fit_the_element_type(kind: DataType, index_type: str, metric: str) -> None:
    field = FieldSchema(101, "s[a]", DataType.ARRAY_OF_VECTOR, element_type=kind, type_params={"dim": "8"})
    with pytest.raises(IndexParameterError):
        registry.validate_definition({"index_type": index_type, "metric_type": metric}, field)


@pytest.mark.parametrize("kind", [DataType.FLOAT_VECTOR, *KINDS], ids=lambda kind: kind.label)
@pytest.mark.parametrize("numbers", [pa.float64(), pa.int16()], ids=str)
def test_a_table_is_converted_as_its_values_are_but_as_a_whole(kind: DataType, numbers: pa.DataType) -> None:
    has_nulls = kind in NULL_VALUES
    field = FieldSchema(
        0,
        "s[v]",
        DataType.ARRAY_OF_VECTOR,
        element_type=kind,
        element_nullable=has_nulls,
        type_params={"dim": str(DIMENSION)},
    )
    rows: list[Any] = drawn(kind, 6).tolist()
    rows[2], rows[3], rows[4] = None, [], [None, rows[4][0]] if has_nulls else rows[4][:1]
    expected = incoming_field_of(field, rows[1:]).column
    for vector_type in (pa.list_(numbers), pa.list_(numbers, field.width)):
        with patch.object(from_arrow, "incoming_field_of", side_effect=AssertionError):
            column = from_arrow.table_column(field, pa.array(rows, pa.list_(vector_type))[1:]).column
        assert column.values == expected.values and np.array_equal(column.valid, expected.valid)  # type: ignore[arg-type]
    with pytest.raises(WrittenValueError, match="takes ArrayOfVector, and value 0"):
        from_arrow.table_column(field, pa.array([[[1] * (field.width + 1)]], pa.list_(pa.list_(numbers))))
