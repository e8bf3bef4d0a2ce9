"""Checks the upsert features of pymilvus 3: `python updates.py URI`.

It is a standalone script so that the server's environment may have an older pymilvus.
"""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from pymilvus import DataType, FieldOp, MilvusClient, MilvusException

CLIENTS = 4
TURNS = 8
NEWER = {"field": "version", "op": "gt"}


def filled(client: MilvusClient) -> str:
    """Create rows 0 to 9 with version 5, and flush half of them."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("version", DataType.INT64)
    schema.add_field("scores", DataType.ARRAY, element_type=DataType.INT64, max_capacity=8)
    schema.add_field("doc", DataType.JSON)
    part = client.create_struct_field_schema()
    part.add_field("age", DataType.INT64)
    part.add_field("city", DataType.VARCHAR, max_length=20)
    schema.add_field("people", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=part, max_capacity=4)
    index = client.prepare_index_params("v", index_type="FLAT", metric_type="L2")
    client.create_collection("updates", schema=schema, index_params=index, num_shards=2, consistency_level="Strong")
    client.insert("updates", [row(key) for key in range(5)])
    client.flush("updates")
    client.insert("updates", [row(key) for key in range(5, 10)])
    return "updates"


def row(key: int, version: int = 5) -> dict[str, Any]:
    people = [{"age": key, "city": "A"}, {"age": 10 + key, "city": "B"}]
    doc = {"profile": {"age": key}, "list": [1, 2]}
    return {"id": key, "v": [key, 0], "version": version, "scores": [1, 2, 3], "doc": doc, "people": people}


def stored(client: MilvusClient, name: str, *fields: str) -> dict[int, Any]:
    rows = client.query(name, "id >= 0", output_fields=list(fields))
    return {one["id"]: one[fields[0]] if len(fields) == 1 else one for one in rows}


def use_conditions(client: MilvusClient, name: str) -> None:
    """Check conditions on sealed and growing rows, with newer and older versions and missing keys."""
    batch = [{"id": key, "version": key} for key in (9, 2, 5, 6, 1)]
    message = client.upsert(name, batch, write_condition=NEWER)
    assert (message["ids"], message["succ_index"], message["upsert_count"]) == ([9, 6], [0, 3], 2), message
    message = client.upsert(name, batch, write_condition=NEWER | {"op": "gte"})
    assert message["ids"] == [9, 5, 6] and message["succ_index"] == [0, 2, 3], message
    assert stored(client, name, "version") == {key: max(5, key if key in (9, 6) else 5) for key in range(10)}
    for missing, expected in (("skip", []), ("insert", [77])):
        message = client.upsert(name, [row(77)], write_condition=NEWER | {"on_missing": missing})
        assert message["ids"] == expected and message["succ_index"] == [0] * len(expected)
    try:
        client.upsert(name, [row(78, 99), row(1, 99)], write_condition=NEWER | {"on_missing": "error"})
    except MilvusException as error:
        assert error.code == 1100 and "primary key 78" in error.message, error
    else:
        raise AssertionError("a missing row was to be an error")
    client.delete(name, ids=[77])
    assert set(stored(client, name, "version")) == set(range(10))


def use_paths(client: MilvusClient, name: str) -> None:
    """Update an array element, a struct sub-field and a JSON value."""
    client.upsert(
        name, [{"id": 1, "scores": [7]}, {"id": 8, "scores": [8]}], field_ops={"scores": FieldOp.path_replace("[1]")}
    )
    scores = stored(client, name, "scores")
    assert (scores[0], scores[1], scores[8]) == ([1, 2, 3], [1, 7, 3], [1, 8, 3])
    client.upsert(name, [{"id": 1, "people": [{"age": 99}]}], field_ops={"people": FieldOp.path_replace("[1][age]")})
    client.upsert(
        name, [{"id": 8, "people": [{"age": 98, "city": "C"}]}], field_ops={"people": FieldOp.path_replace("[0]")}
    )
    people = stored(client, name, "people")
    assert people[1] == [{"age": 1, "city": "A"}, {"age": 99, "city": "B"}]
    assert people[8] == [{"age": 98, "city": "C"}, {"age": 18, "city": "B"}]
    to = FieldOp.path_replace('["profile"]["name"]')
    client.upsert(name, [{"id": 1, "version": 6, "doc": '"Ada"'}], field_ops={"doc": to}, write_condition=NEWER)
    client.upsert(name, [{"id": 1, "version": 6, "doc": '"Eve"'}], field_ops={"doc": to}, write_condition=NEWER)
    assert stored(client, name, "doc")[1] == {"profile": {"age": 1, "name": "Ada"}, "list": [1, 2]}


def use_races(client: MilvusClient, name: str) -> None:
    """Let several clients increment one row with conditional writes, each learning when another was first."""

    def count(_: int) -> int:
        mine, done = MilvusClient(sys.argv[1]), 0
        while done < TURNS:
            seen = mine.query(name, ids=[3], output_fields=["version"])[0]["version"]
            done += len(mine.upsert(name, [{"id": 3, "version": seen + 1}], write_condition=NEWER)["ids"])
        mine.close()
        return done

    before = stored(client, name, "version")[3]
    with ThreadPoolExecutor(CLIENTS) as pool:
        written = sum(pool.map(count, range(CLIENTS)))
    assert stored(client, name, "version")[3] == before + written == before + CLIENTS * TURNS


def main() -> None:
    client = MilvusClient(sys.argv[1])
    name = filled(client)
    use_conditions(client, name)
    use_paths(client, name)
    use_races(client, name)
    client.close()
    print("done")


if __name__ == "__main__":
    main()
