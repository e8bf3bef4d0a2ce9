"""What a read's lists and texts cost is counted: what fits is answered, and the rest is refused at once.

`sweep` grows each of them to its limit.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import numpy as np
import pytest
from pymilvus import AnnSearchRequest, DataType, Function, FunctionType, MilvusClient, MilvusException, RRFRanker
from pymilvus.client.embedding_list import EmbeddingList

import elanus
from elanus.base.limits import MIB, PREDICATE_COUNT_MAX
from tests.support.servers import LocalServer
from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.extended

ROW_COUNT, DIMENSION = 40_000, 128
TOO_LARGE = "needs more than 512 MiB of memory"
TOKENS = np.random.default_rng(0).integers(0, 256, (20, 2, DIMENSION // 8), np.uint8)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    server = LocalServer(tmp_path_factory.mktemp("costs"), "--set", "memory.limit=1G").wait_ready()
    yield server
    server.kill()


@pytest.fixture(scope="module")
def client(server: LocalServer) -> Iterator[MilvusClient]:
    with closing(elanus.connect(server.uri)) as client:
        client.create_collection("rows", dimension=2, consistency_level="Strong")
        client.insert("rows", [{"id": key, "vector": [key, 1], "k0": key % 3} for key in range(ROW_COUNT)])
        schema, token = client.create_schema(), client.create_struct_field_schema()
        schema.add_field("id", DataType.INT64, is_primary=True)
        token.add_field("bits", DataType.BINARY_VECTOR, dim=DIMENSION)
        schema.add_field("tokens", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=token, max_capacity=2)
        index = client.prepare_index_params("tokens[bits]", metric_type="MAX_SIM_HAMMING")
        client.create_collection("arrays", schema=schema, index_params=index, num_shards=2, consistency_level="Strong")
        rows = [{"id": key, "tokens": [{"bits": one.tobytes()} for one in row]} for key, row in enumerate(TOKENS)]
        client.insert("arrays", rows)
        yield client


@pytest.fixture
def rest(server: LocalServer, client: MilvusClient) -> RestClient:
    return RestClient(server.address)


def keys(count: int) -> list[str]:
    return [f"k{number}" for number in range(count)]


def spell(function: str, field: str, count: int) -> list[str]:
    return [f"{function}({' ' * blanks}{field})" for blanks in range(count)]


def as_list(vectors: np.ndarray) -> EmbeddingList:
    return EmbeddingList(vectors, dtype=DataType.BINARY_VECTOR)


def test_uneven_max_sim_queries_are_searched_in_chunks(client: MilvusClient) -> None:
    """Padded at once, they would take 2.5 GB."""
    queries = [TOKENS[number % 20, :1] for number in range(1000)]
    queries[500] = np.tile(TOKENS[7, 0] ^ np.eye(1, DIMENSION // 8, dtype=np.uint8), (5000, 1))
    data = list(map(as_list, queries))
    found = client.search("arrays", data, anns_field="tokens[bits]", limit=1)
    expected = [(7, 5000) if number == 500 else (number % 20, 0) for number in range(1000)]
    assert [(hit["id"], hit["distance"]) for (hit,) in found] == expected
    searches = [AnnSearchRequest(one, "tokens[bits]", {}, 1) for one in (data[499:502], data[:3])]
    fused = client.hybrid_search("arrays", searches, RRFRanker(), limit=2)
    assert [{hit["id"] for hit in hits} for hits in fused] == [{19, 0}, {7, 1}, {1, 2}]


def test_a_max_sim_query_that_cannot_fit_is_refused(client: MilvusClient) -> None:
    query = as_list(np.zeros((5 * MIB // 16, DIMENSION // 8), np.uint8))
    with pytest.raises(MilvusException, match=f"{TOO_LARGE}.*fewer vectors"):
        client.search("arrays", [query], anns_field="tokens[bits]", limit=1)


def test_sparse_queries_cost_their_padding(client: MilvusClient) -> None:
    schema, index = client.create_schema(), client.prepare_index_params("sparse", metric_type="IP")
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=100, enable_analyzer=True)
    schema.add_field("sparse", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["words"]))
    index.add_index("words", metric_type="BM25")
    client.create_collection("terms", schema=schema, index_params=index, consistency_level="Strong")
    client.insert("terms", [{"id": key, "text": f"k{key}", "sparse": {key: 1.0}} for key in range(2000)])
    longest = {"sparse": dict.fromkeys(range(1999, 21_999), 1.0), "words": " ".join(keys(21_999)[1999:])}
    for field, short in (("sparse", {5: 1.0}), ("words", "k5")):
        found = client.search("terms", [longest[field], *[short] * 99], anns_field=field, limit=1)
        assert [hit["id"] for (hit,) in found] == [1999] + [5] * 99
        with pytest.raises(MilvusException, match=f"{TOO_LARGE}.*searches of their own"):
            client.search("terms", [longest[field], *[short] * 999], anns_field=field, limit=1)


def test_an_error_does_not_repeat_a_huge_name(rest: RestClient) -> None:
    message = rest.ask("entities/query", collectionName="c" * 8 * MIB)["message"]
    assert len(message) < MIB
    assert "must be less than 255 characters" in message


def test_sort_keys_cost_what_their_rows_do(rest: RestClient) -> None:
    def query(text: str) -> Any:
        body = {"filter": text, "orderByFields": keys(1024), "limit": 16384, "outputFields": ["id"]}
        return rest.ask("entities/query", collectionName="rows", **body)

    assert [row["id"] for row in query("id < 6")["data"]] == [0, 3, 1, 4, 2, 5]
    assert TOO_LARGE in query("")["message"]


def test_aggregates_cost_what_their_groups_do(rest: RestClient) -> None:
    def query(group: str) -> Any:
        body = {"groupByFields": [group], "outputFields": [group, "count(*)", *spell("avg", "id", 300)]}
        return rest.ask("entities/query", collectionName="rows", **body)

    for group, row in enumerate(query("k0")["data"]):
        members = range(group, ROW_COUNT, 3)
        assert (row.pop("k0"), row.pop("count(*)"), set(row.values())) == (group, len(members), {np.mean(members)})
    assert TOO_LARGE in query("id")["message"]


def test_facet_metrics_cost_what_their_hits_do(rest: RestClient) -> None:
    def search(size: int) -> Any:
        metrics = {name: {"op": "max", "fieldName": "id"} for name in keys(1024)}
        facets = {"fields": ["id"], "size": size, "metrics": metrics}
        return rest.ask("entities/search", collectionName="rows", data=[[0, 1]], searchAggregation=facets)

    (bucket,) = search(1)["data"][0]["buckets"]
    assert bucket["metrics"] == dict.fromkeys(keys(1024), 0)
    assert TOO_LARGE in search(10_000)["message"]


def test_a_read_returns_the_named_keys_that_a_row_has(client: MilvusClient) -> None:
    assert list(client.query("rows", "id == 5", keys(16384))) == [{"id": 5, "k0": 2}]


REFUSED: dict[str, Any] = {
    "1024 sort keys": lambda: {"orderByFields": [",".join(keys(1025))]},
    "1024 names to group by": lambda: {"groupByFields": ["id," * 1025]},
    "1024 aggregates": lambda: {"outputFields": spell("sum", "id", 1025)},
    "16384 output fields": lambda: {"outputFields": keys(16385)},
    "4 MiB of names": lambda: {"outputFields": ["k" * 5 * MIB]},
    "65536 conditions": lambda: {"filter": " and ".join(["id!=1"] * (PREDICATE_COUNT_MAX + 1))},
    "send a shorter filter": lambda: {"filter": "id > 0" + "+1" * MIB},
    "send fewer values": lambda: {"other": [[]] * 5_000_000},
}


@pytest.mark.parametrize("reason", REFUSED)
def test_a_read_beyond_a_limit_is_refused(rest: RestClient, reason: str) -> None:
    assert reason in rest.ask("entities/query", collectionName="rows", **REFUSED[reason]())["message"]


def test_the_terms_of_a_text_match_are_counted(client: MilvusClient, rest: RestClient) -> None:
    schema = client.create_schema().add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=9, enable_analyzer=True, enable_match=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    index = client.prepare_index_params("vector")
    client.create_collection("texts", schema=schema, index_params=index, consistency_level="Strong")
    client.insert("texts", [{"id": 1, "text": "k9", "vector": [1, 2]}])

    def match(text: str) -> Any:
        return rest.ask(
            "entities/query", collectionName="texts", filter="text_match(text, {q})", exprParams={"q": text}
        )

    assert [row["id"] for row in match(" ".join(keys(PREDICATE_COUNT_MAX)))["data"]] == [1]
    assert "match fewer terms" in match("k " * (PREDICATE_COUNT_MAX + 1))["message"]
    assert TOO_LARGE in match("k " * 4 * MIB)["message"]


def test_a_delete_has_no_limit_on_its_conditions(rest: RestClient) -> None:
    rest.data("collections/create", collectionName="empty", dimension=2)
    text = " and ".join(["id!=1"] * (PREDICATE_COUNT_MAX + 1))
    assert rest.data("entities/delete", collectionName="empty", filter=text) == {"deleteCount": 0}
