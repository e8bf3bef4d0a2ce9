"""Checks TEXT fields of any length with pymilvus 3: `python long_texts.py URI`."""

from __future__ import annotations

import sys
from typing import Any

from pymilvus import DataType, Function, FunctionType, MilvusClient, MilvusException

BODIES: dict[int, str | None] = {
    1: "A fox runs. " + "And on and on. " * 20_000,
    2: "The lazy dog sleeps",
    3: None,
    4: "Füchse 🦊 " * 10_000 + "and a fox, a fox",
    5: "",
}


def filled(client: MilvusClient) -> str:
    """Create a collection with sealed and growing rows."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("body", DataType.TEXT, nullable=True, enable_analyzer=True, enable_match=True)
    schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("count_words", FunctionType.BM25, ["body"], ["words"]))
    index = client.prepare_index_params("v", index_type="FLAT", metric_type="L2")
    index.add_index("words", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
    client.create_collection("long", schema=schema, index_params=index, consistency_level="Strong")
    rows = [{"id": key, "v": [key, 0], "body": body} for key, body in BODIES.items()]
    client.insert("long", rows[:3])
    client.flush("long")
    client.insert("long", rows[3:])
    return "long"


def read(client: MilvusClient, name: str) -> None:
    """Read texts by key, text match, BM25 and vector search."""
    found = {row["id"]: row["body"] for row in client.query(name, "id > 0", output_fields=["body"])}
    assert found == BODIES
    assert [row["id"] for row in client.query(name, "text_match(body, 'fox')")] == [1, 4]
    assert [row["id"] for row in client.query(name, "phrase_match(body, 'lazy dog')")] == [2]
    (hits,) = client.search(name, ["fox dog"], anns_field="words", limit=5, output_fields=["body"])
    assert {hit["id"] for hit in hits} == {1, 2, 4}
    assert all(hit["entity"]["body"] == BODIES[hit["id"]] for hit in hits)
    (hits,) = client.search(name, [[4.0, 0.0]], anns_field="v", limit=2, output_fields=["*"])
    assert hits[0]["entity"]["body"] == BODIES[4]


def refused(call: Any, text: str) -> None:
    try:
        call()
    except MilvusException as error:
        assert text in error.message, error.message
    else:
        raise AssertionError(f"not refused: {text}")


def main() -> None:
    client = MilvusClient(sys.argv[1])
    name = filled(client)
    described = next(field for field in client.describe_collection(name)["fields"] if field["name"] == "body")
    assert described["type"] is DataType.TEXT
    read(client, name)
    client.upsert(name, [{"id": 2, "v": [2, 2]}], partial_update=True)
    client.flush(name)
    client.compact(name)
    read(client, name)
    refused(lambda: client.query(name, "body == 'x'"), "filter on text field (body) is not supported yet")
    index = client.prepare_index_params("body", index_type="INVERTED")
    refused(lambda: client.create_index(name, index), "INVERTED are not supported on Text field")
    client.drop_collection(name)
    client.close()
    print("done")


if __name__ == "__main__":
    main()
