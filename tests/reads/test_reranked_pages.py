"""Pages of a single search do not overlap, whichever ranker reorders it."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pymilvus
import pytest
from pymilvus import DataType, Function, FunctionType, MilvusClient

from tests.support.model_servers import TEI, ModelServer, serving
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow

ROW_COUNT = 95
LIMIT = 10
QUERIES = [[1.0, 0.0], [0.0, 1.0]]
WORDS = ("red", "apple", "tree", "house", "wine", "table")
DECAY = {"reranker": "decay", "function": "exp", "origin": 0, "scale": 180}


@pytest.fixture(scope="module")
def models() -> Iterator[ModelServer]:
    with serving(TEI) as server:
        yield server


@pytest.fixture(scope="module")
def news(models: ModelServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MilvusClient]:
    server = LocalServer(tmp_path_factory.mktemp("pages") / "data", f"--set=models.addresses={models.origin}")
    try:
        with closing(MilvusClient(server.wait_ready().uri)) as client:
            fill(client)
            yield client
    finally:
        server.kill()


def fill(client: MilvusClient) -> None:
    """Make rows whose keys say nothing about their distances, each with three elements."""
    schema, indexes = client.create_schema(), client.prepare_index_params()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("age", DataType.INT64)
    schema.add_field("topic", DataType.INT64)
    schema.add_field("text", DataType.VARCHAR, max_length=64)
    part = client.create_struct_field_schema().add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("parts", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=part, max_capacity=3)
    indexes.add_index("vector", index_type="FLAT", metric_type="COSINE")
    indexes.add_index("parts[vector]", index_type="HNSW", metric_type="COSINE")
    client.create_collection("news", schema=schema, index_params=indexes, num_shards=2, consistency_level="Strong")
    rng = random.Random(0)
    rows = [
        {
            "id": key,
            "vector": [1.0, 0.1 + position / 50],
            "age": rng.randrange(100, 730),
            "topic": rng.randrange(40),
            "text": " ".join(rng.sample(WORDS, 3)),
            "parts": [{"vector": [1.0, 0.1 + rng.random()]} for _ in range(3)],
        }
        for position, key in enumerate(rng.sample(range(1000), ROW_COUNT))
    ]
    client.insert("news", rows[::2])
    client.flush("news")
    client.insert("news", rows[1::2])


def chain_of(**decay: Any) -> Any:
    if not hasattr(pymilvus, "FunctionChain"):
        pytest.skip("function chains need pymilvus 3")
    from pymilvus.function_chain import col, fn

    chain = pymilvus.FunctionChain(pymilvus.FunctionChainStage.L2_RERANK)
    chain.map("fresh", fn.decay(col("age"), origin=0, decay=0.5, **decay))
    return chain.map("$score", fn.num_combine(col("$score"), col("fresh"), mode="multiply")).sort("$score", desc=True)


def ranker_of(field: str, **params: Any) -> dict[str, Any]:
    return {"ranker": Function("rank", FunctionType.RERANK, [field], params=params)}


def options_of(kind: str, models: ModelServer) -> dict[str, Any]:
    match kind:
        case "decay":
            return ranker_of("age", candidates=LIMIT, **DECAY)
        case "chain":
            return {"function_chains": [chain_of(function="exp", scale=180)]}
        case "model":
            questions = ["red apple tree", "house wine"]
            return ranker_of("text", reranker="model", provider="tei", endpoint=models.origin, queries=questions)
        case _:
            return ranker_of("vector", reranker="mmr", candidates=ROW_COUNT + LIMIT, **{"lambda": 0.2})


def search(client: MilvusClient, offset: int, limit: int = LIMIT, **options: Any) -> list[list[int]]:
    options = {"anns_field": "vector", **options}
    return [
        [hit["id"] for hit in hits] for hits in client.search("news", QUERIES, limit=limit, offset=offset, **options)
    ]


def read_pages(client: MilvusClient, stop: int, **options: Any) -> list[list[int]]:
    """Return each query's keys over all pages."""
    pages = [search(client, offset, **options) for offset in range(0, stop, LIMIT)]
    return [[key for keys in of_query for key in keys] for of_query in zip(*pages, strict=True)]


@pytest.mark.parametrize("kind", ["decay", "chain", "model", "mmr"])
def test_pages_at_any_offset_are_cut_from_one_order(news: MilvusClient, models: ModelServer, kind: str) -> None:
    options = options_of(kind, models)
    plain, ranked = search(news, 0, ROW_COUNT), read_pages(news, ROW_COUNT, **options)
    for nearest, keys in zip(plain, ranked, strict=True):
        assert keys != nearest and sorted(keys) == sorted(nearest)
        runs = (slice(start, start + LIMIT) for start in range(0, ROW_COUNT, LIMIT))
        assert kind == "mmr" or all(set(keys[run]) == set(nearest[run]) for run in runs)
    for offset in (3, 27, 88, 94, ROW_COUNT):
        assert search(news, offset, **options) == [keys[offset : offset + LIMIT] for keys in ranked]


def test_the_last_run_may_reach_past_the_largest_window(news: MilvusClient) -> None:
    assert search(news, 16_384 - LIMIT, **ranker_of("age", **DECAY)) == [[], []]


def test_pages_of_groups_do_not_overlap(news: MilvusClient) -> None:
    grouping = {"group_by_field": "topic"}
    options = grouping | ranker_of("age", **DECAY)
    ranked = read_pages(news, 40, **options)
    assert list(map(sorted, ranked)) == list(map(sorted, search(news, 0, 40, **grouping)))
    assert search(news, 7, **options) == [keys[7:17] for keys in ranked]


def test_a_row_is_on_the_page_of_its_best_element(news: MilvusClient) -> None:
    options = ranker_of("age", **DECAY) | {"anns_field": "parts[vector]"}
    for keys in read_pages(news, 3 * ROW_COUNT, **options):
        assert len(keys) == len(set(keys)) == ROW_COUNT


@pytest.mark.parametrize("kind", ["decay", "groups", "chain"])
def test_scores_that_underflow_keep_their_order(news: MilvusClient, kind: str) -> None:
    grouping = {"group_by_field": "topic"} if kind == "groups" else {}
    options = ranker_of("age", **DECAY | {"function": "gauss", "scale": 1})
    if kind == "chain":
        options = {"function_chains": [chain_of(function="gauss", scale=1)]}
    assert search(news, 0, 30, **options, **grouping) == search(news, 0, 30, **grouping)
