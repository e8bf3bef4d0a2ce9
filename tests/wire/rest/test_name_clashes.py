"""A stored value and a computed one never overwrite each other."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from pymilvus import DataType, Function, FunctionType, MilvusClient

import elanus
from elanus.app import cli
from elanus.base.errors import ElanusError
from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.slow

STORED = {"distance": 42.5, "highlight": "mine", "$query": "mine", "$score": 1, "$score[0]": 1}
WORDS = {"data": ["falcon"], "annsField": "words"}
MARKED = WORDS | {"highlighter": {"params": {"highlight_search_text": True}}}
BUCKETS = {"searchAggregation": {"fields": ["text"], "size": 1, "topHits": {"size": 1}}}


@pytest.fixture(scope="module")
def client(address: str) -> Iterator[Any]:
    client = MilvusClient(f"http://{address}")
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=99, enable_analyzer=True)
    schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["words"]))
    indexes = client.prepare_index_params("words", metric_type="BM25")
    client.create_collection("clashes", schema=schema, index_params=indexes, consistency_level="Strong")
    client.insert("clashes", [{"id": 1, "text": "falcon", **STORED}])
    yield client
    client.close()


@pytest.mark.usefixtures("client")
@pytest.mark.parametrize(
    ("name", "route", "body"),
    [
        ("distance", "search", WORDS | {"outputFields": ["*"]}),
        ("distance", "search", WORDS | BUCKETS | {"outputFields": ["distance"]}),
        ("highlight", "search", MARKED | {"outputFields": ["highlight"]}),
        ("$query", "search", WORDS | {"outputFields": ["*", "$query"]}),
        (
            "$score[0]",
            "hybrid_search",
            {"search": [WORDS], "rerank": {"strategy": "rrf"}, "outputFields": ["*", "$score[0]"]},
        ),
    ],
)
def test_rest_names_the_field(rest: RestClient, name: str, route: str, body: dict[str, Any]) -> None:
    assert f"the stored field {name} has" in rest.ask(f"entities/{route}", collectionName="clashes", **body)["message"]


@pytest.mark.usefixtures("client")
def test_a_prefix_makes_room_for_both(rest: RestClient) -> None:
    (hit,) = rest.data("entities/search", collectionName="clashes", outputFields=["*"], computedPrefix="$", **MARKED)
    assert STORED.items() <= hit.items() and 0 < hit["$distance"] < 1 and "text" in hit["$highlight"]


def test_version_1_takes_the_prefix(client: Any, rest: RestClient) -> None:
    client.create_collection("places", 2, consistency_level="Strong")
    client.insert("places", [{"id": 1, "vector": [1, 0], "distance": 42.5}])
    body = {"collectionName": "places", "vector": [1, 0], "outputFields": ["*"], "computedPrefix": "$"}
    (hit,) = json.loads(rest.send("POST", "/v1/vector/search", json.dumps(body).encode())[1])["data"]
    assert (hit["distance"], hit["$distance"]) == (42.5, 1)


def test_search_text_names_the_field(client: Any) -> None:
    with pytest.raises(ElanusError, match=r"field \$score has"):
        elanus.search_text(client, "clashes", "falcon")
    with pytest.raises(ElanusError, match=r"field \$query has"):
        elanus.search_text(client, "clashes", "falcon", correct_typos=True)
    (hit,) = elanus.search_text(client, "clashes", "falcno", correct_typos=True, output_fields=["distance"])
    assert (hit["distance"], hit["$query"]) == (42.5, "falcon")


@pytest.mark.usefixtures("client")
def test_the_command_shows_both_or_names_the_field(address: str, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["search", "clashes", "falcon", "--from", f"http://{address}"]
    assert not cli.main(command)
    output = capsys.readouterr().out
    assert "(score 0.2877)" in output and "distance: 42.5" in output
    for option, name in (("--json", "distance"), ("--correct-typos", "$query")):
        with pytest.raises(SystemExit):
            cli.main([*command, option])
        assert f"the stored field {name} has" in capsys.readouterr().err
