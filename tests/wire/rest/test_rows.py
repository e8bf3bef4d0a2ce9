"""REST and gRPC return the same results for the same rows and requests."""

from __future__ import annotations

import base64
import random
from typing import Any

import numpy as np
import pytest
from pymilvus import DataType, MilvusClient

from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.slow

FIELDS: list[tuple[str, str, dict[str, Any]]] = [
    ("pk", "VarChar", {"isPrimary": True, "elementTypeParams": {"max_length": 40}}),
    ("dense", "FloatVector", {"elementTypeParams": {"dim": 4}}),
    ("half", "Float16Vector", {"elementTypeParams": {"dim": 4}}),
    ("small", "Int8Vector", {"elementTypeParams": {"dim": 4}}),
    ("sparse", "SparseFloatVector", {}),
    ("truth", "Bool", {"nullable": True}),
    ("tiny", "Int8", {"nullable": True}),
    ("big", "Int64", {}),
    ("single", "Float", {}),
    ("double", "Double", {"defaultValue": 2.5}),
    ("text", "VarChar", {"elementTypeParams": {"max_length": 200}, "nullable": True}),
    ("numbers", "Array", {"elementDataType": "Int64", "elementTypeParams": {"max_capacity": 5}}),
    ("document", "JSON", {"nullable": True}),
]
INDEXES = [
    {"fieldName": "dense", "metricType": "L2"},
    {"fieldName": "half", "metricType": "IP"},
    {"fieldName": "small", "metricType": "COSINE"},
    {"fieldName": "sparse", "metricType": "IP", "indexType": "SPARSE_INVERTED_INDEX"},
]
TEXTS = ["", "a'\"b", "snow ☃", "\\", "{x}", " or true", "line\nbreak", "𝄞"]


def row(source: random.Random, number: int) -> dict[str, Any]:
    """Return a row in one of the accepted JSON notations."""
    numbers = [source.randint(-(2**63), 2**63 - 1) for _ in range(source.randint(0, 5))]
    small = [source.randint(-128, 127) for _ in range(4)]
    made: dict[str, Any] = {
        "pk": f"{source.choice(TEXTS)}{number}",
        "dense": [round(source.uniform(-5, 5), 3) for _ in range(4)],
        "half": [source.randint(-8, 8) / 4 for _ in range(4)],
        "small": source.choice([small, base64.b64encode(bytes(one & 0xFF for one in small)).decode()]),
        "sparse": source.choice([{"3": 0.5, "70000": 1.25}, {"indices": [9, 2], "values": [1, 0.25]}]),
        "big": source.choice([2**63 - 1, -(2**63), str(2**53 + 1), 0]),
        "single": source.choice([0.1, 3, "2.5"]),
        "numbers": numbers,
        "free": source.choice([2**60, [1, {"x": None}], "text"]),
    }
    optional = {
        "truth": source.choice([True, "false", None]),
        "tiny": source.randint(-128, 127),
        "text": source.choice(TEXTS),
        "document": source.choice([{"a": [1, 2**60]}, '{"b": "é"}', 7, None]),
        "double": source.uniform(-1, 1),
    }
    return made | {name: value for name, value in optional.items() if source.random() < 0.7}


@pytest.fixture(scope="module")
def grpc(address: str) -> MilvusClient:
    client = MilvusClient(f"http://{address}")
    rest = RestClient(address)
    fields = [{"fieldName": name, "dataType": kind, **more} for name, kind, more in FIELDS]
    schema = {"fields": fields, "enableDynamicField": True}
    rest.data("collections/create", collectionName="both", schema=schema, indexParams=INDEXES)
    source = random.Random(17)
    rows = [row(source, number) for number in range(60)]
    for start in range(0, 60, 20):
        message = rest.data("entities/insert", collectionName="both", data=rows[start : start + 20])
        assert message["insertIds"] == [one["pk"] for one in rows[start : start + 20]]
    return client


def plain(value: Any) -> Any:
    """Normalise a REST or gRPC value for comparison."""
    if isinstance(value, dict) and "Data" in value:
        return next(iter(value["Data"].values()))["data"]
    if isinstance(value, np.floating | float):
        return float(np.float32(value))
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, list | tuple) or type(value).__name__ == "RepeatedScalarContainer":
        return [plain(one) for one in value]
    if isinstance(value, dict):
        return {str(key): plain(one) for key, one in value.items()}
    return value


def test_rows_match_between_rest_and_grpc(rest: RestClient, grpc: MilvusClient) -> None:
    outputs = ["*", "free"]
    over_rest = rest.data(
        "entities/query", collectionName="both", outputFields=outputs, limit=100, consistencyLevel="Strong"
    )
    over_grpc = grpc.query("both", filter="", limit=100, output_fields=outputs, consistency_level="Strong")
    assert len(over_rest) == len(over_grpc) == 60
    for mine, theirs in zip(over_rest, over_grpc, strict=True):
        for name in ("dense", "truth", "tiny", "big", "single", "text", "numbers", "free", "sparse", "pk"):
            assert plain(mine[name]) == plain(theirs[name]), name
        assert mine["double"] == theirs["double"]


@pytest.mark.parametrize("field", ["dense", "half", "small", "sparse"])
def test_searches_match_between_rest_and_grpc(rest: RestClient, grpc: MilvusClient, field: str) -> None:
    query: Any = {"3": 1.0, "2": 0.5} if field == "sparse" else [1, -2, 3, 1]
    kinds = {"half": np.float16, "small": np.int8}
    sent = {3: 1.0, 2: 0.5} if field == "sparse" else np.array(query, kinds.get(field, np.float32))
    hits = rest.ask("entities/search", collectionName="both", data=[query, query], annsField=field, limit=5)
    found = grpc.search("both", [sent, sent], anns_field=field, limit=5)
    assert hits["topks"] == [len(one) for one in found]
    assert [hit["pk"] for hit in hits["data"]] == [hit["pk"] for one in found for hit in one]
    assert [hit["distance"] for hit in hits["data"]] == pytest.approx([hit["distance"] for one in found for hit in one])


def test_a_query_that_nests_too_deep_is_refused(rest: RestClient, grpc: MilvusClient) -> None:
    response = rest.ask("entities/search", collectionName="both", data=["[" * 3000], annsField="dense", limit=5)
    assert "data is no" in response["message"]


def test_keys_with_every_character_are_found(rest: RestClient, grpc: MilvusClient) -> None:
    keys = [one["pk"] for one in rest.data("entities/query", collectionName="both", outputFields=["pk"], limit=100)]
    for key in keys:
        assert [one["pk"] for one in rest.data("entities/get", collectionName="both", id=key, outputFields=["pk"])] == [
            key
        ]


def test_int64_can_be_returned_as_string(rest: RestClient, grpc: MilvusClient) -> None:
    body = b'{"collectionName": "both", "filter": "big == 9223372036854775807", "limit": 1, "outputFields": ["big"]}'
    _, exact = rest.send("POST", "/v2/vectordb/entities/query", body)
    _, text = rest.send("POST", "/v2/vectordb/entities/query", body, Accept_Type_Allow_Int64="false")
    assert b'"big":9223372036854775807' in exact
    assert b'"big":"9223372036854775807"' in text


def test_schema_created_over_rest_is_correct(rest: RestClient, grpc: MilvusClient) -> None:
    fields = {field["name"]: field for field in grpc.describe_collection("both")["fields"]}
    assert [field["type"] for field in fields.values()][:2] == [DataType.VARCHAR, DataType.FLOAT_VECTOR]
    assert fields["numbers"]["element_type"] == DataType.INT64
    assert fields["double"]["default_value"].double_data == 2.5
    described = rest.data("collections/describe", collectionName="both")
    assert [field["name"] for field in described["fields"]] == [name for name, _, _ in FIELDS]
    assert described["load"] == "LoadStateLoaded"
    assert {index["fieldName"] for index in described["indexes"]} == {"dense", "half", "small", "sparse"}


def test_arrays_of_structs(rest: RestClient, grpc: MilvusClient) -> None:
    """Rows round-trip, and their vectors can be searched per element and as whole lists."""
    vector = {"dataType": "ArrayOfVector", "elementDataType": "FloatVector", "elementTypeParams": {"dim": 2}}
    text = {"dataType": "Array", "elementDataType": "VarChar", "elementTypeParams": {"max_length": 9}}
    page = {"dataType": "Array", "elementDataType": "Int64", "elementNullable": True}
    parts = {"text": text, "page": page, "near": vector, "whole": vector}
    struct = {
        "fieldName": "chunks",
        "nullable": True,
        "typeParams": {"max_capacity": 4},
        "fields": [{"fieldName": name, **part} for name, part in parts.items()],
    }
    fields = [
        {"fieldName": "id", "dataType": "Int64", "isPrimary": True},
        {"fieldName": "v", "dataType": "FloatVector", "elementTypeParams": {"dim": 2}},
    ]
    metrics = {"v": "L2", "chunks[near]": "L2", "chunks[whole]": "MAX_SIM_IP"}
    request: dict[str, Any] = {"collectionName": "articles", "consistencyLevel": "Strong"}
    rest.data(
        "collections/create",
        collectionName="articles",
        schema={"fields": fields, "structFields": [struct]},
        indexParams=[{"fieldName": name, "metricType": metric} for name, metric in metrics.items()],
    )
    described = rest.data("collections/describe", collectionName="articles")
    (shown,) = described["structFields"]
    assert [field["name"] for field in described["fields"]] == ["id", "v"]
    assert (shown["name"], shown["nullable"], shown["elementType"]) == ("chunks", True, "Struct")
    assert {field["name"]: field["elementType"] for field in shown["fields"]} == {
        name: part["elementDataType"] for name, part in parts.items()
    }
    chunks = [
        {"text": "a", "page": 1, "near": [1, 0], "whole": [1, 0]},
        {"text": "b", "page": None, "near": [0, 2], "whole": [0, 1.5]},
    ]
    lists = [chunks, [], None]
    rows = [{"id": number, "v": [number, 0], "chunks": one} for number, one in enumerate(lists)]
    rest.data("entities/insert", collectionName="articles", data=rows)
    found = rest.data("entities/query", **request, filter="id >= 0", outputFields=["chunks"])
    assert [row["chunks"] for row in found] == lists
    assert [row["id"] for row in rest.data("entities/query", **request, filter="array_length(chunks) == 2")] == [0]
    (hit,) = rest.data(
        "entities/search", **request, data=[[0, 2]], annsField="chunks[near]", limit=1, outputFields=["chunks[text]"]
    )
    assert (hit["id"], hit["offset"], hit["chunks"]) == (0, 1, [{"text": "a"}, {"text": "b"}])
    (hit,) = rest.data("entities/search", **request, data=[[[1, 0], [0, 1]]], annsField="chunks[whole]", limit=1)
    assert (hit["id"], hit["distance"]) == (0, 2.5)
    operation = {"fieldName": "chunks", "op": "PATH_REPLACE", "path": "[1][page]"}
    changed = {"id": 0, "chunks": [{"page": 7}]}
    rest.data("entities/upsert", collectionName="articles", data=[changed], fieldOps=[operation])
    (row,) = rest.data("entities/query", **request, filter="id == 0", outputFields=["chunks"])
    assert row["chunks"] == [chunks[0], {**chunks[1], "page": 7}]
    refused = rest.ask("entities/insert", collectionName="articles", data=[{"id": 9, "v": [0, 0], "chunks": [{}]}])
    assert "an element of field chunks has no text" in refused["message"]


def test_order_by(rest: RestClient, grpc: MilvusClient) -> None:
    request = {"collectionName": "both", "data": [[1, -2, 3, 1]], "annsField": "dense", "limit": 30}
    nearest = rest.data("entities/search", **request, outputFields=["tiny", "text"])
    order = [{"field": "tiny", "order": "desc", "nulls": "last"}, "text"]
    found = rest.data("entities/search", **request, outputFields=["tiny", "text"], orderByFields=order)
    nearest.sort(key=lambda hit: (hit["text"] is None, hit["text"] or ""))
    nearest.sort(key=lambda hit: (hit["tiny"] is None, -(hit["tiny"] or 0)))
    assert found == nearest
    rows = rest.data(
        "entities/query", collectionName="both", outputFields=["big"], limit=60, orderByFields=["big:desc"]
    )
    assert [row["big"] for row in rows] == sorted((row["big"] for row in rows), reverse=True)


def test_facets(rest: RestClient, grpc: MilvusClient) -> None:
    below = {"fields": ["big"], "size": 5, "topHits": {"size": 60, "sort": [{"fieldName": "single"}]}}
    metrics = {"number": {"op": "count", "fieldName": "*"}, "least": {"op": "min", "fieldName": "single"}}
    request = {"fields": ["truth"], "size": 3, "metrics": metrics, "subAggregation": below}
    message = rest.ask(
        "entities/search", collectionName="both", data=[[1, -2, 3, 1]], annsField="dense",
        outputFields=["single", "truth"], searchAggregation=request,
    )  # fmt: skip
    rows = rest.data("entities/query", collectionName="both", outputFields=["truth", "big", "single"], limit=100)
    (buckets,) = [one["buckets"] for one in message["data"]]
    assert message["aggTopks"] == [len(buckets)] == [3]
    for bucket in buckets:
        own = [row for row in rows if row["truth"] == bucket["key"][0]["value"]]
        assert bucket["metrics"] == {"number": len(own), "least": min(row["single"] for row in own)}
        assert bucket["count"] == sum(group["count"] for group in bucket["subGroups"])
        for group in bucket["subGroups"]:
            singles = sorted(row["single"] for row in own if row["big"] == group["key"][0]["value"])
            assert [hit["single"] for hit in group["hits"]] == singles
            assert all(hit.keys() == {"pk", "distance", "single", "truth"} for hit in group["hits"])
