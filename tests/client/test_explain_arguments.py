"""`explain` and `why_not` take each argument of the read, and still work with a server of 0.7.0."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pymilvus
import pytest
from pymilvus import AnnSearchRequest, DataType, Function, FunctionType, MilvusClient, MilvusException, RRFRanker
from pymilvus.exceptions import ParamError

import elanus
from elanus.client.keywords import KeywordCheck
from elanus.client.sync_client import ElanusClient
from elanus.model.explain import Cause
from tests.support.launcher import ELANUS, launch, stop
from tests.support.releases import COMMIT_0_7, previous_release
from tests.support.services import free_port

if not hasattr(pymilvus, "FunctionChain"):
    pytest.skip("needs the arguments of pymilvus 3", allow_module_level=True)

from pymilvus.function_chain import col, fn

pytestmark = pytest.mark.slow

VECTOR = {"data": [[1.3, 0.0]], "anns_field": "vector"}
BASES: dict[str, dict[str, Any]] = {
    "search": VECTOR,
    "hybrid_search": {"reqs": [AnnSearchRequest([[1.3, 0.0]], "vector", {}, limit=9)], "ranker": RRFRanker()},
    "query": {"filter": "id >= 0"},
}
CHAIN = pymilvus.FunctionChain(pymilvus.FunctionChainStage.L2_RERANK).map(
    "$score", fn.decay(col("price"), function="exp", origin=0, scale=5, decay=0.5)
)
MERGE = pymilvus.FunctionChain(pymilvus.FunctionChainStage.L2_RERANK).merge(strategy="rrf")
BOOST = Function("b", FunctionType.RERANK, [], params={"reranker": "boost", "filter": "price == 2", "weight": 0.01})
VALUES: dict[str, Any] = {
    **VECTOR,
    **BASES["hybrid_search"],
    "filter": "price > 0",
    "filter_params": {"least": 1},
    "limit": 3,
    "offset": 2,
    "output_fields": ["price"],
    "search_params": {"radius": 9.0},
    "timeout": 60,
    "partition_names": ["_default"],
    "ids": [4],
    "consistency_level": "Session",
    "guarantee_timestamp": 1,
    "graceful_time": 5000,
    "ignore_growing": True,
    "timezone": "Asia/Tokyo",
    "time_fields": "year",
    "order_by": ["price:desc", "id:asc"],
    "order_by_fields": [{"field": "price", "order": "desc"}],
    "group_by_fields": ["price"],
    "group_by_field": "price",
    "group_size": 2,
    "strict_group_size": True,
    "rank_group_scorer": "sum",
    "round_decimal": 1,
    "json_path": "",
    "json_type": DataType.INT64,
    "strict_cast": False,
    "page_retain_order": True,
    "is_embedding_list": False,
    "highlighter": pymilvus.LexicalHighlighter(highlight_search_text=True),
    "function_chains": [CHAIN],
    "search_aggregation": pymilvus.SearchAggregation(["price"], size=2),
    "hints": "iterative_filter",
    "analyzer_name": "",
    "iterator": "False",
    "iterator_cp_file": "",
    "reduce_stop_for_best": False,
    "rls_principal": "ann",
    "skip_rls": True,
    "namespace": None,
    "client_request_id": "one",
    "retry_times": 1,
    "retry_on_rate_limit": False,
    "cluster_id": "one",
    "db_name": "default",
    "schema": {},
    "partial_update": False,
    "field_ops": [],
    "write_condition": "",
}
"""A value for each keyword. Those of other methods are among them, since the reads accept and drop them."""
NOT_OF_THE_READ = {"self", "collection_name", "context", "_async", "_callback"}
REFUSED_BY_THE_READ = {
    *((read, "expr_params") for read in BASES),
    ("hybrid_search", "order_by_fields"),
    ("hybrid_search", "search_aggregation"),
}
COMPANIONS: dict[tuple[str, str], dict[str, Any]] = {
    ("search", "ranker"): {"ranker": BOOST},
    ("search", "ids"): {"data": None},
    ("search", "highlighter"): {"data": ["kite"], "anns_field": "words"},
    ("search", "filter_params"): {"filter": "price > {least}"},
    ("search", "group_size"): {"group_by_field": "price"},
    ("hybrid_search", "function_chains"): {"ranker": None, "function_chains": [MERGE]},
    ("hybrid_search", "highlighter"): {"reqs": [AnnSearchRequest(["kite"], "words", {"metric_type": "BM25"}, 5)]},
    ("query", "filter_params"): {"filter": "price > {least}"},
    ("query", "offset"): {"limit": 3},
    ("query", "order_by"): {"limit": 4},
    ("query", "order_by_fields"): {"limit": 4},
    ("query", "group_by_fields"): {"output_fields": ["price", "count(*)"], "limit": 4},
}
"""The other arguments that a keyword needs."""
CASES = [
    (read, keyword)
    for read in BASES
    for keyword in sorted(KeywordCheck(read, getattr(MilvusClient, read)).accepted - NOT_OF_THE_READ)
    if (read, keyword) not in {*REFUSED_BY_THE_READ, ("query", "ids")}  # To `explain`, `ids` make a search.
]


def fill(client: ElanusClient) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("price", DataType.INT64)
    schema.add_field("text", DataType.VARCHAR, max_length=99, enable_analyzer=True)
    schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["words"]))
    indexes = client.prepare_index_params("vector", metric_type="L2")
    indexes.add_index("words", metric_type="BM25")
    client.create_collection("items", schema=schema, index_params=indexes, consistency_level="Strong")
    rows = [{"id": key, "price": key % 3, "text": "red " * key + "kite", "vector": [key, 1]} for key in range(9)]
    client.insert("items", rows[:5])
    client.flush("items")
    client.insert("items", rows[5:])


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("explain") / "db"


@pytest.fixture(scope="module")
def client(store: Path) -> Iterator[ElanusClient]:
    with elanus.connect(store) as connected:
        fill(connected)
        yield connected


def compare_with_read(client: ElanusClient, read: str, arguments: dict[str, Any]) -> None:
    """Assert that `explain` has the read's results, and that `why_not` knows which rows a search returns."""
    expected, explained = getattr(client, read)("items", **arguments), client.explain("items", **arguments)
    assert explained.operation == read
    if read == "query":
        assert explained.results == list(expected)
    elif "search_aggregation" in arguments:
        (buckets,) = expected.agg_buckets
        assert [one["count"] for one in explained.results[0]["buckets"]] == [one.count for one in buckets]
    else:
        (hits,) = expected
        assert [hit["id"] for hit in explained.results] == hits.ids
        assert [hit["distance"] for hit in explained.results] == pytest.approx(hits.distances)
        assert all(("highlight" in hit) == ("highlighter" in arguments) for hit in explained.results)
    if read == "search" and arguments.keys() & {"search_aggregation", "function_chains"}:
        with pytest.raises(MilvusException, match="why_not for iterators, aggregations, function chains"):
            client.why_not("items", id=1, **arguments)
    elif read == "search":
        for key in (1, 7):
            is_returned = client.why_not("items", id=key, **arguments).cause is Cause.RETURNED
            assert is_returned == (key in expected[0].ids)


@pytest.mark.parametrize(("read", "keyword"), CASES)
def test_each_argument_of_a_read_is_explained(client: ElanusClient, read: str, keyword: str) -> None:
    value = client.describe_collection("items")[keyword] if keyword == "collection_id" else VALUES[keyword]
    compare_with_read(client, read, BASES[read] | {keyword: value} | COMPANIONS.get((read, keyword), {}))


def test_values_that_only_explain_takes_keep_working(client: ElanusClient, capfd: pytest.CaptureFixture[str]) -> None:
    assert client.explain("items", **VECTOR, limit=2, search_params={"params": {"ef": np.int64(30)}}).results
    assert client.explain("items", filter="id == 4", output_fields=("price",)).results == [{"id": 4, "price": 1}]
    assert len(client.explain("items", filter="id >= 0", limit=0).results) == 9
    assert "RPC error" not in capfd.readouterr().err


def test_the_asynchronous_client_sends_the_message_too(client: ElanusClient, store: Path) -> None:
    async def explain() -> tuple[Any, Cause]:
        async with await elanus.connect_async(store) as other:
            explained = await other.explain("items", filter="", limit=1, order_by=["id:desc"])
            return explained.results[0]["id"], (await other.why_not("items", **VECTOR, id=7, timezone="UTC")).cause

    assert asyncio.run(explain()) == (8, Cause.RETURNED)


@pytest.mark.parametrize(("message", "complaint"), [(b"\xff", "is no QueryRequest"), (b"", "another collection")])
def test_a_wrong_message_is_refused(client: ElanusClient, message: bytes, complaint: str) -> None:
    with pytest.raises(MilvusException, match=complaint):
        client._post("/elanus/explain/message", {"collectionName": "items", "method": "Query", "message": message})


@pytest.mark.extended
def test_a_server_without_the_message_routes(tmp_path: Path) -> None:
    package, port = previous_release(tmp_path / "release", commit=COMMIT_0_7), free_port()
    command = [*ELANUS, "serve", f"--data={tmp_path / 'db'}", f"--port={port}", "--metrics-port=-1", "--processes=1"]
    server = launch(command, sys.stderr, os.environ | {"PYTHONPATH": str(package.parent)}, stdout=subprocess.PIPE)

    async def explain() -> str:
        async with await elanus.connect_async(f"http://127.0.0.1:{port}") as other:
            return str((await other.explain("items", **VECTOR)).operation)

    try:
        assert server.stdout is not None and server.stdout.readline(), "the server announces itself"
        with elanus.connect(f"http://127.0.0.1:{port}") as client:
            fill(client)
            for read, base in BASES.items():
                compare_with_read(client, read, base | {"limit": 3})
            with pytest.raises(ParamError, match=r"argument function_chains;.*Upgrade the server"):
                client.explain("items", **VECTOR, function_chains=[CHAIN])
        assert asyncio.run(explain()) == "search"
    finally:
        stop(server)
