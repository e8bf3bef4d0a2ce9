"""`elanus import`, `elanus.write` and bulk imports read the tensors and maps of engines alike."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pymilvus import DataType, MilvusClient, MilvusException

import elanus
from elanus.exchange.tables.bulk_import import bulk_import_batches
from tests.exchange.test_commands import run
from tests.support.servers import LocalServer

VECTORS = [[0.0, 1.0, 2.0, 3.0], [4.0, 5.0, 6.0, 7.0], [8.0, 9.0, 1.0, 2.0]]
FLOATS = pa.large_list(pa.float32())
RAGGED = pa.StructArray.from_arrays([pa.array(VECTORS, FLOATS), pa.array([[4]] * 3)], ["data", "shape"])


class RayTensor(pa.ExtensionType):
    """An extension type of a library that is imported."""

    def __init__(self, storage: pa.DataType) -> None:
        super().__init__(storage, "ray.data.arrow_variable_shaped_tensor")

    def __arrow_ext_serialize__(self) -> bytes:
        return b"1"

    @classmethod
    def __arrow_ext_deserialize__(cls, storage: pa.DataType, serialized: bytes) -> RayTensor:
        return cls(storage)


TENSORS = {
    "arrow": (pa.FixedShapeTensorArray.from_numpy_ndarray(np.array(VECTORS, np.float32)), ""),
    "matrix": (pa.FixedShapeTensorArray.from_numpy_ndarray(np.array(VECTORS).reshape(3, 1, 4)), ""),
    "ray": (pa.ExtensionArray.from_storage(RayTensor(FLOATS), pa.array(VECTORS, FLOATS)), ""),
    "ray_ragged": (pa.ExtensionArray.from_storage(RayTensor(RAGGED.type), RAGGED), ""),
    "daft": (RAGGED, "daft.super_extension"),
}


def engine_table(kind: str) -> pa.Table:
    tensors, unregistered_name = TENSORS[kind]
    texts = pa.map_(pa.string(), pa.string())
    columns = {
        "id": pa.array([0, 1, 2]),
        "vector": tensors,
        "sparse": pa.array([[(1, 1.0)], [(7, 0.5), (2, 2.0)], [(3, 3.0)]], pa.map_(pa.int32(), pa.float64())),
        "attributes": pa.array([[], [("colour", "red")], None], texts),
        "nested": pa.array([None, {"tags": [[("a", "b")]]}, {"tags": []}], pa.struct([("tags", pa.list_(texts))])),
        "extra": pa.array([[], [(1, 2)], []], pa.map_(pa.int64(), pa.int64())),
    }
    fields = [pa.field(name, array.type) for name, array in columns.items()]
    if unregistered_name:
        fields[1] = fields[1].with_metadata({"ARROW:extension:name": unregistered_name})
    return pa.Table.from_arrays(list(columns.values()), schema=pa.schema(fields)).slice(1)


@pytest.fixture
def target(client: MilvusClient) -> Iterator[MilvusClient]:
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=4)
    schema.add_field("sparse", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("attributes", DataType.JSON, nullable=True)
    schema.add_field("nested", DataType.JSON, nullable=True)
    indexes = client.prepare_index_params("vector")
    indexes.add_index("sparse", metric_type="IP")
    client.create_collection("engines", schema=schema, index_params=indexes, consistency_level="Strong")
    yield client
    client.drop_collection("engines")


@pytest.mark.extended
@pytest.mark.sampled(6)
@pytest.mark.parametrize("way", ["command", "write", "job"])
@pytest.mark.parametrize("kind", TENSORS)
def test_three_ways_store_the_same(
    kind: str, way: str, target: MilvusClient, server: LocalServer, tmp_path: Path, capsys: Any
) -> None:
    table = engine_table(kind)
    if way == "command":
        pq.write_table(table, tmp_path / "engines.parquet")
        run(capsys, "import", str(tmp_path / "engines.parquet"), "--to", server.uri, "--yes", "--no-wait")
    elif way == "write":
        elanus.write(target, "engines", table)
    else:
        bulk_import_batches(target, f"{server.folder}/objects", "engines", iter(table.to_batches()), lambda _: None)
    first, second = target.query("engines", "id > 0", ["*"])
    assert {**first, "vector": list(first["vector"])} == {
        "id": 1,
        "vector": VECTORS[1],
        "sparse": {2: 2.0, 7: 0.5},
        "attributes": {"colour": "red"},
        "nested": {"tags": [{"a": "b"}]},
        "extra": {"1": 2},
    }
    assert (list(second["vector"]), second["attributes"], second["extra"]) == (VECTORS[2], None, {})


@pytest.mark.slow
@pytest.mark.parametrize(("column", "entries"), [("attributes", [("a", 1), ("a", 2)]), ("sparse", [(1, 1), (1, 2)])])
def test_a_repeated_key_is_refused(target: MilvusClient, column: str, entries: list[tuple[Any, int]]) -> None:
    maps = pa.array([entries] * 2, pa.map_(pa.scalar(entries[0][0]).type, pa.int64()))
    table = engine_table("arrow")
    elanus.write(target, "engines", table)
    with pytest.raises(MilvusException, match=r"(?i)duplicate|unsorted|same ind"):
        elanus.write(target, "engines", table.set_column(table.schema.get_field_index(column), column, maps))
