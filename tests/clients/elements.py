"""Checks null array elements with pymilvus 3: `python elements.py URI`."""

from __future__ import annotations

import sys
from typing import Any

from pymilvus import DataType, FieldOp, MilvusClient, MilvusException

NAME = "partial"
ROWS: list[dict[str, Any]] = [
    {"id": 0, "v": [0, 0], "tags": [1, None, 3], "clips": [{"n": 5, "label": None, "emb": [1, 0]}]},
    {"id": 1, "v": [1, 0], "tags": [None], "clips": [{"n": 6, "label": "b", "emb": None}]},
    {"id": 2, "v": [2, 0], "tags": [], "clips": []},
    {
        "id": 3,
        "v": [3, 0],
        "tags": [3],
        "clips": [{"n": 7, "label": "a", "emb": None}, {"n": 8, "label": None, "emb": [0, 1]}],
    },
]


def filled(client: MilvusClient) -> None:
    """Fill the collection and flush half of the rows."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("tags", DataType.ARRAY, element_type=DataType.INT64, max_capacity=5, element_nullable=True)
    clip = client.create_struct_field_schema()
    clip.add_field("n", DataType.INT64)
    clip.add_field("label", DataType.VARCHAR, max_length=9, nullable=True)
    clip.add_field("emb", DataType.FLOAT_VECTOR, dim=2, nullable=True)
    schema.add_field("clips", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=clip, max_capacity=4)
    index = client.prepare_index_params("v", index_type="FLAT", metric_type="L2")
    index.add_index("clips[emb]", index_type="HNSW", metric_type="L2", params={"M": 8, "efConstruction": 64})
    client.create_collection(NAME, schema=schema, index_params=index, consistency_level="Strong")
    client.insert(NAME, ROWS[::2])
    client.flush(NAME)
    client.insert(NAME, ROWS[1::2])


def read(client: MilvusClient) -> None:
    fields = {field["name"]: field for field in client.describe_collection(NAME)["fields"]}
    assert fields["tags"]["element_nullable"]
    assert [part.get("nullable", False) for part in fields["clips"]["struct_fields"]] == [False, True, True]
    assert list(client.query(NAME, "id >= 0", output_fields=["v", "tags", "clips"])) == ROWS
    for text, keys in {
        "array_contains(tags, 3)": [0, 3],
        "tags[0] != 1": [3],
        "array_length(tags) == 3": [0],
        'match_any(clips, $[label] == "a")': [3],
        "match_all(clips, $[label] is null)": [0, 2],
    }.items():
        assert [row["id"] for row in client.query(NAME, text)] == keys, text


def search(client: MilvusClient) -> None:
    """Check that a null vector matches no search."""
    (hits,) = client.search(NAME, [[1.0, 0.0]], anns_field="clips[emb]", limit=9)
    assert [(hit["id"], hit["offset"], hit["distance"]) for hit in hits] == [(0, 0, 0.0), (3, 1, 2.0)]
    try:
        client.create_index(NAME, client.prepare_index_params("clips[emb]", metric_type="MAX_SIM", index_type="HNSW"))
    except MilvusException as error:
        assert "may have nulls" in error.message, error.message
    else:
        raise AssertionError("lists with nulls can't be compared")


def change(client: MilvusClient) -> None:
    """Check that omitted sub-fields, and newly added ones in existing elements, are null."""
    row = {"id": 3, "clips": [{"n": 9}]}
    client.upsert(NAME, [row], partial_update=True, field_ops={"clips": FieldOp.path_replace("[1]")})
    client.add_collection_field(NAME, "clips[lang]", DataType.VARCHAR, max_length=9, nullable=True)
    client.insert(NAME, [{**ROWS[0], "id": 4, "clips": [{"n": 1, "lang": "en"}]}])
    found = {row["id"]: row["clips"] for row in client.query(NAME, "id >= 0", output_fields=["clips"])}
    none = {"label": None, "emb": None, "lang": None}
    assert found == {
        **{row["id"]: [{**one, "lang": None} for one in row["clips"]] for row in ROWS[:3]},
        3: [{**ROWS[3]["clips"][0], "lang": None}, {**none, "n": 9}],
        4: [{**none, "n": 1, "lang": "en"}],
    }, found
    assert [row["id"] for row in client.query(NAME, 'match_any(clips, $[lang] == "en")')] == [4]


def main(uri: str) -> None:
    client = MilvusClient(uri)
    filled(client)
    read(client)
    search(client)
    change(client)
    client.drop_collection(NAME)
    print("done")


if __name__ == "__main__":
    main(sys.argv[1])
