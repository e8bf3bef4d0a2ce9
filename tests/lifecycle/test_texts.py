"""Text match through pymilvus: rows match once acknowledged, and use an index once sealed."""

from __future__ import annotations

import json
import urllib.request
from pathlib import Path
from zlib import crc32

import pytest
from pymilvus import (
    AnnSearchRequest,
    DataType,
    Function,
    FunctionType,
    LexicalHighlighter,
    MilvusClient,
    MilvusException,
    RRFRanker,
)

from tests.lifecycle.test_scalar_indexes import Counted, fresh, ids
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

ROWS = 3000
WORDS = ("vector", "database", "search", "engine", "index")


def row(number: int) -> dict[str, object]:
    """Return a row with two words and its number, separated in every third text; every seventh row has no text."""
    first, second = WORDS[number % 5], WORDS[number // 5 % 5]
    between = "of a" if number % 3 == 0 else ""
    text = None if number % 7 == 0 else f"{first.title()} {between} {second}, number {number}!"
    return {"id": number, "v": [float(number), 1.0], "text": text}


def expected(count: int) -> dict[str, list[int]]:
    """Return the matching rows of each filter."""
    numbers = [number for number in range(count) if number % 7]
    pairs = {number: (WORDS[number % 5], WORDS[number // 5 % 5]) for number in numbers}
    return {
        "text_match(text, 'SEARCH 17')": [n for n in numbers if "search" in pairs[n] or n == 17],
        "text_match(text, 'search engine', minimum_should_match=2)": [
            n for n in numbers if set(pairs[n]) == {"search", "engine"}
        ],
        "phrase_match(text, 'vector database')": [
            n for n in numbers if pairs[n] == ("vector", "database") and n % 3
        ],
        "phrase_match(text, 'vector database', 2)": [
            n for n in numbers if pairs[n] == ("vector", "database") or (pairs[n] == ("database", "vector") and n % 3)
        ],
    }  # fmt: skip


def create(client: MilvusClient) -> None:
    """Create a loaded collection with text match enabled."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("text", DataType.VARCHAR, max_length=100, nullable=True, enable_analyzer=True, enable_match=True)
    index = client.prepare_index_params()
    index.add_index("v", index_type="FLAT", metric_type="L2")
    client.create_collection("texts", schema=schema, index_params=index, consistency_level="Strong")


def test_text_match_on_growing_and_sealed_rows(tmp_path: Path) -> None:
    counted = Counted(tmp_path / "data")
    client = MilvusClient(counted.server.uri)
    create(client)
    for first in range(0, ROWS, 500):
        client.insert("texts", [row(number) for number in range(first, first + 500)])
        for filter, keys in expected(first + 500).items():
            assert ids(client, "texts", filter) == keys
    client.flush("texts")
    for filter, keys in expected(ROWS).items():
        wait_until(lambda text=filter: counted.uses_index(lambda: ids(client, "texts", fresh(text))), "the index")
        assert ids(client, "texts", fresh(filter)) == keys
    assert client.list_indexes("texts") == ["v"]
    client.insert("texts", [row(number) for number in range(ROWS, ROWS + 10)])
    client.delete("texts", ids=[1])
    params = {"max_length": 20, "nullable": True, "default_value": "Words of old", "enable_match": True}
    client.add_collection_field("texts", "later", DataType.VARCHAR, enable_analyzer=True, **params)
    client.close()
    counted.server.kill()
    counted = Counted(tmp_path / "data")
    client = MilvusClient(counted.server.uri)
    for filter, keys in expected(ROWS + 10).items():
        assert ids(client, "texts", filter) == [key for key in keys if key != 1]
    # Rows older than the field hold its default.
    assert len(ids(client, "texts", "phrase_match(later, 'words of')")) == ROWS + 9
    found = client.search("texts", [[16.0, 1.0]], limit=2, filter="text_match(text, 'search 17')")[0]
    assert [hit["id"] for hit in found] == [17, 13]
    client.close()
    counted.server.kill()


def test_run_analyzer(tmp_path: Path) -> None:
    """Covers inline and field analyzers over gRPC and REST; invalid configurations are rejected."""
    server = LocalServer(tmp_path / "data").wait_ready()
    client = MilvusClient(server.uri)
    english, quiet = {"type": "english"}, {"type": "standard", "stop_words": ["the"]}
    assert client.run_analyzer("The running dogs", english).tokens == ["run", "dog"]
    assert [one.tokens for one in client.run_analyzer(["A b", ""])] == [["a", "b"], []]
    (token,) = client.run_analyzer("the Café", quiet, with_detail=True, with_hash=True).tokens
    position = {"start_offset": 4, "end_offset": 9, "position": 1, "position_length": 1}
    assert token.dict == {"token": "café", "hash": crc32("café".encode()), **position}
    create(client)
    assert client.run_analyzer("A-b", collection_name="texts", field_name="text").tokens == ["a", "b"]
    for field, params, message in (
        ("", None, "must set field name when collection name was set"),
        ("none", None, "field not found"),
        ("text", english, "can't use analyzer params and"),
    ):
        with pytest.raises(MilvusException, match=message):
            client.run_analyzer("a", params, collection_name="texts", field_name=field)
    with pytest.raises(MilvusException, match="unsupported tokenizer: none"):
        client.run_analyzer("a", {"tokenizer": "none"})
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("t", DataType.VARCHAR, max_length=9, enable_analyzer=True, analyzer_params={"type": "none"})
    with pytest.raises(MilvusException, match="unknown build-in analyzer type: none"):
        client.create_collection("none", schema=schema)
    body = {"text": ["A b"], "analyzerParams": "", "withDetail": True}
    request = urllib.request.Request(
        f"{server.uri}/v2/vectordb/common/run_analyzer", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    response = json.load(urllib.request.urlopen(request, timeout=30))
    assert [one["token"] for one in response["data"]["results"][0]["tokens"]] == ["a", "b"]
    client.close()
    server.kill()


def test_search_terms_are_highlighted_in_hits(tmp_path: Path) -> None:
    """Covers query terms and filter terms; the text need not be an output field."""
    server = LocalServer(tmp_path / "data").wait_ready()
    client = MilvusClient(server.uri)
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=99, enable_analyzer=True, analyzer_params={"type": "english"})
    schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_function(Function("count", FunctionType.BM25, ["text"], ["words"]))
    index = client.prepare_index_params()
    index.add_index("words", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
    index.add_index("v", index_type="FLAT", metric_type="COSINE")
    client.create_collection("notes", schema=schema, index_params=index, consistency_level="Strong")
    texts = ["A fox runs; foxes ran.", "Dogs run, too"]
    client.insert("notes", [{"id": at, "text": text, "v": [1.0, at]} for at, text in enumerate(texts, 1)])

    def marked(
        texts: list[str], fields: list[str], **how: object
    ) -> list[list[tuple[int, dict[str, object], list[str]]]]:
        found = client.search(
            "notes", texts, anns_field="words", limit=5, output_fields=fields, highlighter=LexicalHighlighter(**how)
        )
        return [
            [(hit["id"], dict(hit["entity"]), hit["highlight"]["text"]["fragments"]) for hit in hits] for hits in found
        ]

    foxes, dogs = texts
    assert marked(["foxes", "running dog"], [], highlight_search_text=True) == [
        [(1, {}, ["<em>fox</em> runs; <em>foxes</em> ran."])],
        [(2, {}, ["<em>Dogs</em> <em>run</em>, too"]), (1, {}, ["<em>runs</em>; foxes ran."])],
    ]
    query = [{"type": "TextMatch", "field": "text", "text": "ran too"}]
    assert marked(["dog"], ["text"], highlight_query=query, pre_tags=["{"], post_tags=["}"]) == [
        [(2, {"text": dogs}, ["{too}"])]
    ]
    assert marked(["fox"], ["text"], highlight_query=query) == [[(1, {"text": foxes}, ["<em>ran</em>."])]]
    assert marked(["cat"], [], highlight_search_text=True) == [[]]

    how = LexicalHighlighter(highlight_search_text=True)
    searches = [AnnSearchRequest(["foxes"], "words", {}, 5), AnnSearchRequest([[1.0, 1.0]], "v", {}, 5)]
    (hits,) = client.hybrid_search("notes", searches, RRFRanker(), limit=2, highlighter=how)
    assert [(hit["id"], hit["highlight"]["text"]["fragments"]) for hit in hits] == [
        (1, ["<em>fox</em> runs; <em>foxes</em> ran."]),
        (2, []),
    ]
    with pytest.raises(MilvusException, match='highlight only support with metric type "BM25"'):
        client.hybrid_search("notes", searches[1:], RRFRanker(), limit=2, highlighter=how)
    for request, field, refusal in (
        ([0.5, 0.5], "v", 'highlight only support with metric type "BM25" but was: : invalid parameter'),
        ([0.5, 0.5], "words", "please provide varchar/text for BM25 Function based search, got FloatVector"),
        ("fox", "v", "Search with highlight failed, input field of BM25 annsField not found"),
    ):
        with pytest.raises(MilvusException, match=refusal):
            client.search("notes", [request], anns_field=field, limit=5, highlighter=how)
    client.close()
    server.kill()
