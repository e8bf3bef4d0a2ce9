"""Checks schema changes with pymilvus 3: `python schema_changes.py URI`."""

from __future__ import annotations

import sys
from typing import Any

from pymilvus import DataType, Function, FunctionType, MilvusClient, MilvusException

TEXTS = ("a red fox", "the lazy dog", "a fox and a hound", "nothing")


def names(client: MilvusClient) -> list[str]:
    return [field["name"] for field in client.describe_collection("evolving")["fields"]]


def refused(call: Any, text: str, **arguments: Any) -> None:
    try:
        call("evolving", **arguments)
    except MilvusException as error:
        assert text in error.message, error.message
        assert error.code == 1100
    else:
        raise AssertionError(f"not refused: {arguments}")


def filled(client: MilvusClient) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("text", DataType.VARCHAR, max_length=99, enable_analyzer=True)
    schema.add_field("price", DataType.INT64)
    index = client.prepare_index_params("v", index_type="FLAT", metric_type="L2")
    index.add_index("price", index_type="STL_SORT")
    client.create_collection("evolving", schema=schema, index_params=index, consistency_level="Strong")
    client.insert("evolving", [{"id": key, "v": [key, 0], "text": text, "price": 7} for key, text in enumerate(TEXTS)])


def drop_and_add(client: MilvusClient) -> None:
    """Check that a dropped field's name can be reused with another type, and starts empty."""
    refused(client.drop_collection_field, "cannot drop primary key field: id", field_name="id")
    refused(client.drop_collection_field, "cannot drop the last vector field: v", field_name="v")
    refused(client.drop_collection_field, "field not found: nothing", field_name="nothing")
    client.drop_collection_field("evolving", field_name="price")
    assert names(client) == ["id", "v", "text"]
    assert client.list_indexes("evolving") == ["v"]
    client.add_collection_field("evolving", "price", DataType.VARCHAR, max_length=9, nullable=True)
    assert [row["price"] for row in client.query("evolving", "id >= 0", output_fields=["price"])] == [None] * len(TEXTS)
    client.insert("evolving", [{"id": 10, "v": [10, 0], "text": "", "price": "high"}])
    assert [row["id"] for row in client.query("evolving", 'price == "high"')] == [10]


def add_and_drop_structs(client: MilvusClient) -> None:
    """Check that existing rows have no value in an added struct array."""
    clip = client.create_struct_field_schema()
    clip.add_field("start", DataType.INT64)
    clip.add_field("lang", DataType.VARCHAR, max_length=9)
    client.add_collection_struct_field("evolving", "clips", clip, max_capacity=4)
    clips = [{"start": 3, "lang": "en"}, {"start": 5, "lang": "de"}]
    client.insert("evolving", [{"id": 11, "v": [11, 0], "text": "", "price": None, "clips": clips}])
    found = {row["id"]: row["clips"] for row in client.query("evolving", "id >= 10", output_fields=["clips"])}
    assert found == {10: None, 11: clips}, found
    client.drop_collection_field("evolving", "clips[lang]")
    refused(client.drop_collection_field, "cannot drop the last sub-field", field_name="clips[start]")
    assert client.query("evolving", "id == 11", output_fields=["clips"])[0]["clips"] == [{"start": 3}, {"start": 5}]
    client.drop_collection_field("evolving", "clips")
    assert names(client) == ["id", "v", "text", "price"]


def add_and_drop_a_function(client: MilvusClient) -> None:
    """Check that an added function covers all rows, including existing ones."""
    field = client.create_field_schema("words", DataType.SPARSE_FLOAT_VECTOR)
    function = Function("bm25", FunctionType.BM25, ["text"], ["words"])
    index = client.prepare_index_params("words", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
    client.add_function_field("evolving", field, function, index)
    assert client.list_indexes("evolving") == ["v", "words"]
    refused(client.drop_collection_field, "field is referenced by function bm25 as input", field_name="text")
    refused(client.drop_collection_field, "as output, drop function first", field_name="words")
    client.compact("evolving")
    client.release_collection("evolving")
    client.load_collection("evolving")
    found: list[int] = []
    while len(found) < 2:  # existing rows are backfilled in the background
        (hits,) = client.search("evolving", ["fox"], anns_field="words", limit=9)
        found = sorted(hit["id"] for hit in hits)
    assert found == [0, 2]
    client.drop_function_field("evolving", "bm25")
    assert names(client) == ["id", "v", "text", "price"]
    assert client.describe_collection("evolving")["functions"] == []


def main(uri: str) -> None:
    client = MilvusClient(uri)
    filled(client)
    drop_and_add(client)
    add_and_drop_structs(client)
    add_and_drop_a_function(client)
    client.drop_collection("evolving")
    print("done")


if __name__ == "__main__":
    main(sys.argv[1])
