"""Full-text and hybrid search through pymilvus and REST."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest
from pymilvus import AnnSearchRequest, DataType, Function, FunctionType, MilvusClient, MilvusException, RRFRanker

from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow

TEXTS = ["A fox runs.", "The lazy dog sleeps", "Foxes and dogs: a fox, a fox!", "Snow on the hills"]
VECTORS = [[1.0, 0.0], [0.0, 1.0], [-1.0, 0.0], [0.0, -1.0]]


@pytest.fixture(scope="module")
def uri(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    server = LocalServer(tmp_path_factory.mktemp("texts") / "data").wait_ready()
    yield server.uri
    server.kill()


@pytest.fixture(scope="module")
def client(uri: str) -> Iterator[MilvusClient]:
    connected = MilvusClient(uri)
    make(connected)
    yield connected
    connected.close()


def make(client: MilvusClient) -> None:
    schema = client.create_schema(auto_id=True, enable_dynamic_field=False)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field(
        "text", DataType.VARCHAR, max_length=200, enable_analyzer=True, analyzer_params={"type": "english"}
    )
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["terms"]))
    index = client.prepare_index_params()
    index.add_index("terms", index_type="AUTOINDEX", metric_type="BM25")
    index.add_index("vector", index_type="AUTOINDEX", metric_type="COSINE")
    client.create_collection("texts", schema=schema, index_params=index, consistency_level="Strong")
    client.insert("texts", [{"text": text, "vector": vector} for text, vector in zip(TEXTS, VECTORS, strict=True)])


def found(hits: Any) -> list[str]:
    return [hit["entity"]["text"] for hit in hits[0]]


def test_full_text_search(client: MilvusClient) -> None:
    hits = client.search("texts", data=["foxes"], anns_field="terms", limit=3, output_fields=["text"])
    assert found(hits) == [TEXTS[2], TEXTS[0]]
    assert hits[0][0]["distance"] > hits[0][1]["distance"] > 0
    described = client.describe_collection("texts")
    assert [(one["name"], one["type"], one["input_field_names"]) for one in described["functions"]] == [
        ("bm25", FunctionType.BM25, ["text"])
    ]
    assert client.describe_index("texts", "terms")["metric_type"] == "BM25"
    with pytest.raises(MilvusException, match="not allowed to retrieve raw data of field terms"):
        client.query("texts", filter="id > 0", output_fields=["terms"])


def test_hybrid_full_text_and_dense_search(client: MilvusClient) -> None:
    searches = [
        AnnSearchRequest(["a dog"], "terms", {"metric_type": "BM25"}, limit=4),
        AnnSearchRequest([[0.1, 1.0]], "vector", {"metric_type": "COSINE"}, limit=4),
    ]
    hits = client.hybrid_search("texts", searches, RRFRanker(), limit=2, output_fields=["text"])
    assert found(hits) == [TEXTS[1], TEXTS[2]] or found(hits) == [TEXTS[1], TEXTS[0]]


def test_near_duplicates_are_found_by_their_signatures(client: MilvusClient) -> None:
    """A search returns the rows that share a band with the text, or all rows ranked by similarity."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=999, enable_analyzer=True)
    schema.add_field("signature", DataType.BINARY_VECTOR, dim=32 * 64)
    params = {"num_hashes": 64, "shingle_size": 2}
    schema.add_function(Function("sign", FunctionType.MINHASH, ["text"], ["signature"], params=params))
    index = client.prepare_index_params()
    index.add_index("signature", index_type="MINHASH_LSH", metric_type="MHJACCARD", params={"mh_lsh_band": 16})
    client.create_collection("copies", schema=schema, index_params=index, consistency_level="Strong")
    words = [f"word{number}" for number in range(60)]
    texts = [" ".join(words), " ".join(words[:-3]), " ".join(reversed(words)), "nothing of all this"]
    client.insert("copies", [{"id": at, "text": text} for at, text in enumerate(texts)])

    def searched(**how: object) -> list[tuple[int, float]]:
        (hits,) = client.search("copies", [texts[0]], anns_field="signature", limit=4, search_params={"params": how})
        return [(hit["id"], hit["distance"]) for hit in hits]

    near = searched()
    assert [key for key, _ in near] == [0, 1]
    assert near[0][1] == 1 > near[1][1] > 0.8
    assert searched(mh_search_with_jaccard=True) == [*near, (2, 0), (3, 0)]
    client.upsert("copies", [{"id": 3, "text": texts[0]}])
    assert searched() == [(0, 1), (3, 1), near[1]]


def test_rest_matches_pymilvus(client: MilvusClient, uri: str) -> None:
    hits = client.search("texts", data=["fox hills"], anns_field="terms", limit=3)
    body = {"collectionName": "texts", "data": ["fox hills"], "annsField": "terms", "limit": 3}
    response = posted(uri, "entities/search", body)
    assert [(one["id"], pytest.approx(one["distance"])) for one in response["data"]] == [
        (hit["id"], hit["distance"]) for hit in hits[0]
    ]
    marking = {"highlight_search_text": True, "pre_tags": ["<b>"], "post_tags": ["</b>"]}
    marked = posted(uri, "entities/search", body | {"highlighter": {"params": marking}})["data"]
    assert marked[0]["highlight"] == {"text": {"fragments": ["<b>hills</b>"]}}
    searches = [
        {"data": ["fox"], "annsField": "terms", "limit": 2},
        {"data": [VECTORS[0]], "annsField": "vector", "limit": 2},
    ]
    hybrid = {"collectionName": "texts", "search": searches, "rerank": {"strategy": "rrf", "params": {"k": 60}}}
    best = posted(uri, "entities/hybrid_search", hybrid | {"limit": 1, "highlighter": {"params": marking}})["data"][0]
    assert best["highlight"] == {"text": {"fragments": ["<b>fox</b> runs."]}}
    refused = posted(uri, "entities/search", body | {"highlighter": {"type": "Semantic"}})
    assert refused["message"] == "a highlighter of type Semantic: service unimplemented"
    schema = {
        "fields": [
            {"fieldName": "id", "dataType": "Int64", "isPrimary": True},
            {"fieldName": "t", "dataType": "VarChar", "elementTypeParams": {"max_length": 99, "enable_analyzer": True}},
            {"fieldName": "s", "dataType": "SparseFloatVector"},
        ],
        "functions": [{"name": "f", "type": "BM25", "inputFieldNames": ["t"], "outputFieldNames": ["s"], "params": {}}],
    }
    indexes = [{"fieldName": "s", "metricType": "BM25", "indexType": "SPARSE_INVERTED_INDEX"}]
    made = posted(uri, "collections/create", {"collectionName": "r", "schema": schema, "indexParams": indexes})
    assert made["code"] == 0, made
    assert posted(uri, "entities/insert", {"collectionName": "r", "data": [{"id": 1, "t": "one word"}]})["code"] == 0
    request = {"collectionName": "r", "data": ["word"], "annsField": "s", "consistencyLevel": "Strong"}
    assert [one["id"] for one in posted(uri, "entities/search", request)["data"]] == [1]


def test_text_fields_work_without_pymilvus_3(uri: str) -> None:
    """Uses REST, so the installed pymilvus version does not matter."""
    schema = {
        "fields": [
            {"fieldName": "id", "dataType": "Int64", "isPrimary": True},
            {"fieldName": "v", "dataType": "FloatVector", "elementTypeParams": {"dim": 2}},
            {
                "fieldName": "body",
                "dataType": "Text",
                "elementTypeParams": {"enable_analyzer": True, "enable_match": True},
            },
        ]
    }
    indexes = [{"fieldName": "v", "metricType": "L2", "indexType": "FLAT"}]
    made = posted(uri, "collections/create", {"collectionName": "long", "schema": schema, "indexParams": indexes})
    assert made["code"] == 0, made
    body = "a long text about foxes " * 10_000
    rows = [{"id": 1, "v": [1, 0], "body": body}, {"id": 2, "v": [2, 0], "body": "short"}]
    assert posted(uri, "entities/insert", {"collectionName": "long", "data": rows})["code"] == 0
    request = {"collectionName": "long", "filter": "text_match(body, 'foxes')", "outputFields": ["body"]}
    assert posted(uri, "entities/query", request | {"consistencyLevel": "Strong"})["data"] == [{"id": 1, "body": body}]


def posted(uri: str, path: str, body: dict[str, Any]) -> Any:
    request = urllib.request.Request(
        f"{uri}/v2/vectordb/{path}", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=30) as response:
        return json.loads(response.read())
