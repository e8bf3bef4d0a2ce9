"""`explain` and `why_not` through the client and the command line, against real servers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pymilvus import (
    AnnSearchRequest,
    DataType,
    Function,
    FunctionType,
    MilvusException,
    RRFRanker,
    WeightedRanker,
)
from pymilvus.exceptions import ParamError

import elanus
from elanus.app import cli
from elanus.client.sync_client import ElanusClient
from elanus.model.explain import Cause
from tests.base.telemetry.test_profile import assert_consistent
from tests.support.servers import LocalServer

BIG = 1 << 62
WORDS = ("red fox", "red panda", "grey wolf", "grey heron")


def fill(client: ElanusClient, name: str = "c") -> None:
    """Create 20 sealed and 20 growing rows with dense, binary and sparse vectors and texts."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("dense", DataType.FLOAT16_VECTOR, dim=2)
    schema.add_field("bits", DataType.BINARY_VECTOR, dim=8)
    schema.add_field("sparse", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("text", DataType.VARCHAR, max_length=32, enable_analyzer=True, enable_match=True)
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("year", DataType.INT64)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["terms"]))
    indexes = client.prepare_index_params()
    for field, metric in (("dense", "L2"), ("bits", "HAMMING"), ("sparse", "IP"), ("terms", "BM25")):
        indexes.add_index(field, "AUTOINDEX", metric_type=metric)
    client.create_collection(name, schema=schema, index_params=indexes, consistency_level="Strong")
    rows = [
        {"id": BIG + n, "dense": np.array([n, 0], np.float16), "bits": bytes([n]), "sparse": {n % 5: n + 1.0}}
        | {"text": WORDS[n % 4], "year": 1980 + n}
        for n in range(40)
    ]
    client.insert(name, rows[:20])
    client.flush(name)
    client.insert(name, rows[20:])


def same_hits(client: ElanusClient, method: str, **arguments: Any) -> None:
    expected = [
        (hit["id"], pytest.approx(hit["distance"]))
        for hits in getattr(client, method)("c", **arguments)
        for hit in hits
    ]
    explained = client.explain("c", **arguments)
    assert expected and [(hit["id"], hit["distance"]) for hit in explained.results] == expected
    assert explained.operation == method and explained.profile.named("vector_search")
    assert_consistent(explained.profile)
    assert sum(explained.breakdown.values()) == pytest.approx(explained.profile.duration_ms)


@pytest.mark.slow
def test_an_embedded_store(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    client = elanus.connect(tmp_path / "db")
    fill(client)
    dense = {"data": [np.array([7.25, 0], np.float16)], "anns_field": "dense"}
    boost = Function("b", FunctionType.RERANK, [], params={"reranker": "boost", "filter": "year > 1988", "weight": 0.1})
    same_hits(client, "search", **dense, filter="year > {y}", filter_params={"y": 1985}, limit=3, offset=2)
    same_hits(client, "search", **dense, group_by_field="text", search_params={"params": {}}, consistency_level=0)
    same_hits(client, "search", **dense, ranker=boost)
    same_hits(client, "search", data=[b"\x07", b"\x10"], anns_field="bits")
    same_hits(client, "search", data=[{3: 0.5}], anns_field="sparse")
    parts = [AnnSearchRequest(dense["data"], "dense", {}, 5), AnnSearchRequest(["fox"], "terms", {}, 5, "year < 2000")]
    same_hits(client, "hybrid_search", reqs=parts, ranker=RRFRanker(10), limit=4)
    same_hits(client, "hybrid_search", reqs=parts, ranker=WeightedRanker(0.3, 0.7))
    explained = client.explain("c", filter="year < 1983", output_fields=["year"])
    assert explained.results == list(client.query("c", "year < 1983", output_fields=["year"]))
    assert str(explained).startswith("query on proxy") and "<table" in explained._repr_html_()
    with pytest.raises(ParamError, match="argument limt"):
        client.explain("c", **dense, limt=3)

    found = client.why_not("c", **dense, id=BIG + 36)
    assert (found.id, found.cause, found.rank, found.score) == (BIG + 36, Cause.OUTRANKED, 37, 28.75**2)
    assert str(found).startswith(f"Row {BIG + 36} is ranked 37th")
    assert client.why_not("c", ["fox"], anns_field="terms", id=BIG + 2).cause is Cause.NO_MATCH
    assert client.why_not("c", [{3: 0.5}], anns_field="sparse", id=BIG + 2).cause is Cause.NO_MATCH
    found = client.why_not("c", ["fox"], anns_field="terms", filter="text_match(text, 'grey')", id=BIG + 4)
    assert found.message.endswith("""fails `text_match(text, 'grey')`: text is "red fox".""")
    with pytest.raises(MilvusException, match="is an Int64"):
        client.why_not("c", **dense, id="seven")

    async def asynchronously() -> tuple[str, Cause]:
        other = await elanus.connect_async(tmp_path / "db")
        responses = (await other.explain("c", **dense)).operation, (await other.why_not("c", **dense, id=1)).cause
        await other.close()
        return responses

    assert asyncio.run(asynchronously()) == ("search", Cause.NOT_FOUND)

    def printed(*arguments: str) -> str:
        cli.main([*arguments, "--from", str(tmp_path / "db")])
        return capsys.readouterr().out

    assert "strategy=scan" in printed("explain", "c", "--vector", "[1, 0]", "--field", "dense")
    assert (
        len(json.loads(printed("explain", "c", "--filter", "year > 0", "--columns", "year", "--json"))["results"]) == 10
    )
    hybrid = {"search": [{"data": ["fox"], "annsField": "terms"}], "rerank": {"strategy": "rrf"}}
    (tmp_path / "body.json").write_text(json.dumps(hybrid))
    assert printed("explain", "c", "--body", str(tmp_path / "body.json")).startswith("hybrid_search on proxy")
    response = printed("why-not", "c", str(BIG), "--like", str(BIG + 1), "--field", "dense", "--filter", "year > 1980")
    assert response == f"Row {BIG} fails `year > 1980`: year is 1980.\n"
    client.close()


@pytest.mark.extended
def test_several_processes_and_privileges(serve: Callable[..., LocalServer]) -> None:
    server = serve("--access", "--processes", "2")
    root = elanus.connect(server.uri, token="root:Milvus")
    fill(root)
    root.create_user("ann", "a-password")
    root.create_role("reader")
    root.grant_role("ann", "reader")
    dense = {"data": [np.array([7.25, 0], np.float16)], "anns_field": "dense"}
    for _ in range(12):  # Each call is a new connection, which either process may accept.
        same_hits(root, "search", **dense)
        assert root.why_not("c", **dense, id=BIG + 36).rank == 37

    ann = elanus.connect(server.uri, token="ann:a-password")
    calls: dict[str, Callable[[], object]] = {
        "search": lambda: ann.explain("c", **dense),
        "hybrid": lambda: ann.explain("c", reqs=[AnnSearchRequest(["fox"], "terms", {}, 5)], ranker=RRFRanker()),
        "why_not": lambda: ann.why_not("c", **dense, id=BIG),
        "query": lambda: ann.explain("c", filter="year > 0"),
    }

    def allowed() -> set[str]:
        names = set()
        for name, call in calls.items():
            try:
                call()
                names.add(name)
            except MilvusException as error:
                assert "permission" in error.message
        return names

    root.grant_privilege_v2("reader", "DescribeCollection", "c")
    assert allowed() == set()
    root.grant_privilege_v2("reader", "Query", "c")
    assert allowed() == {"query"}
    root.grant_privilege_v2("reader", "Search", "c")
    assert allowed() == set(calls)
    ann.close()
    root.close()
