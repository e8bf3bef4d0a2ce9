"""Each request's score in a hybrid search, min-max fusion and `radius`, against the same requests sent alone."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import numpy as np
import pytest
import urllib3
from pymilvus import (
    AnnSearchRequest,
    DataType,
    Function,
    FunctionType,
    MilvusClient,
    MilvusException,
    RRFRanker,
    WeightedRanker,
)

from elanus.client.score_fusion import add_scores
from tests.reads.test_hybrid import reranker

DEPLOYMENTS = ["standalone", pytest.param("cluster", marks=pytest.mark.extended)]
pytestmark = [pytest.mark.slow, pytest.mark.parametrize("uri", DEPLOYMENTS, indirect=True)]

QUERIES = {"dense": [[1.0, 0.2, 0.0], [0.0, 1.0, -1.0], [0.3, 0.3, 1.0]], "words": ["w1 w2 w3", "absent", "rare"]}
SCORES = ["$score[0]", "$score[1]"]
MIN_MAX = WeightedRanker(1, 1, norm_score="min_max")
RANKERS = {
    "rrf": RRFRanker(),
    "weighted": WeightedRanker(0.7, 0.3),
    "min-max": MIN_MAX,
    "decay": reranker("decay", ["day"], function="exp", origin=0, scale=20),
    "mmr": reranker("mmr", ["dense"]),
}


@pytest.fixture(scope="module")
def client(uri: str) -> Iterator[MilvusClient]:
    with closing(MilvusClient(uri)) as client:
        schema = client.create_schema(enable_dynamic_field=True)
        schema.add_field("id", DataType.VARCHAR, is_primary=True, max_length=8)
        schema.add_field("text", DataType.VARCHAR, max_length=200, enable_analyzer=True)
        schema.add_field("dense", DataType.FLOAT_VECTOR, dim=3)
        schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
        schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["words"]))
        index = client.prepare_index_params("dense", index_type="FLAT", metric_type="L2")
        index.add_index("words", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
        client.create_collection("c", schema=schema, index_params=index, num_shards=3, consistency_level="Strong")
        generator = np.random.default_rng(3)
        rows = []
        for key in range(400):
            words = [f"w{word}" for word in generator.integers(30, size=3 + key % 17)] + ["rare"] * (key % 70 == 0)
            rows.append({"id": str(key), "text": " ".join(words), "dense": generator.normal(size=3), "day": key % 50})
        client.insert("c", rows[:250])
        client.flush("c")
        client.insert("c", rows[250:])
        yield client


def build_requests(depth: int) -> list[AnnSearchRequest]:
    return [AnnSearchRequest(queries, field, {}, depth) for field, queries in QUERIES.items()]


def search_alone(client: MilvusClient, field: str, depth: int, **options: Any) -> list[dict[str, float]]:
    results = client.search("c", QUERIES[field], anns_field=field, limit=depth, **options)
    return [{hit["id"]: hit["distance"] for hit in hits} for hits in results]


@pytest.mark.parametrize("name", RANKERS)
def test_scores_equal_those_of_the_requests_sent_alone(client: MilvusClient, name: str) -> None:
    groups = {"group_by_field": "day", "group_size": 2, "strict_group_size": True}
    for depth, offset, options in [(30, 0, {}), (200, 7, {}), *[(12, 3, groups)] * (name != "mmr")]:
        outputs = [*SCORES, "text", "day"]
        results = client.hybrid_search("c", build_requests(depth), RANKERS[name], 8, outputs, offset=offset, **options)
        for score, field in zip(SCORES, QUERIES, strict=True):
            for hits, alone in zip(results, search_alone(client, field, depth, **options), strict=True):
                assert len(hits) >= 8
                assert set(hits[0]["entity"]) == set(outputs)
                assert [hit["entity"][score] for hit in hits] == pytest.approx([alone.get(hit["id"]) for hit in hits])


def test_only_named_scores_are_returned(client: MilvusClient) -> None:
    for scores in ([], SCORES[1:]):
        results = client.hybrid_search("c", build_requests(5), MIN_MAX, output_fields=["*", *scores])
        assert set(results[0][0]["entity"]) == {"id", "text", "dense", "day", *scores}
    for name in ("$score[2]", "$score[-1]", "$score[x]", f"$score[{'9' * 5000}]"):
        with pytest.raises(MilvusException, match="output field"):
            client.hybrid_search("c", build_requests(5), MIN_MAX, output_fields=[name])
    with pytest.raises(MilvusException, match="only a hybrid search"):
        search_alone(client, "dense", 1, output_fields=SCORES)


def test_rest_returns_the_same_scores(client: MilvusClient, uri: str) -> None:
    searches = [{"data": queries, "annsField": field, "limit": 30} for field, queries in QUERIES.items()]
    body = {"collectionName": "c", "search": searches, "rerank": MIN_MAX.dict(), "limit": 9, "outputFields": SCORES}
    rows = urllib3.request("POST", f"{uri}/v2/vectordb/entities/hybrid_search", json=body, timeout=60).json()["data"]
    hits = [hit for hits in client.hybrid_search("c", build_requests(30), MIN_MAX, 9, SCORES) for hit in hits]
    assert rows == [pytest.approx({"id": hit["id"], "distance": hit["distance"], **hit["entity"]}) for hit in hits]


@pytest.mark.parametrize("ranker", [MIN_MAX, reranker("weighted", weights=[1, 1], norm_score="min_max")])
@pytest.mark.parametrize("depth", [1, 30, 500])
def test_min_max_equals_the_fusion_for_older_servers(client: MilvusClient, ranker: Any, depth: int) -> None:
    results = client.hybrid_search("c", build_requests(depth), ranker, 1000)
    for hits, *halves in zip(results, *(search_alone(client, field, depth) for field in QUERIES), strict=True):
        expected = add_scores(
            [[{"id": key, "distance": score} for key, score in half.items()] for half in halves], "id"
        )
        scores = {hit["id"]: hit["distance"] for hit in hits}
        assert scores == pytest.approx({hit["id"]: hit["distance"] for hit in expected}, abs=1e-5)
        assert list(scores) == [hit["id"] for hit in expected]


def test_min_max_scales_a_request_that_reached_its_smaller_limit_from_its_last_hit(client: MilvusClient) -> None:
    requests = [build_requests(30)[0], build_requests(5)[1]]
    hits = client.hybrid_search("c", requests, WeightedRanker(0, 0.5, norm_score="min_max"), 35, SCORES)[0]
    scores = [hit["distance"] for hit in hits if hit["entity"]["$score[1]"] is not None]
    assert (len(scores), scores[0], scores[-1]) == (5, 0.5, 0)


@pytest.mark.parametrize("name", RANKERS)
@pytest.mark.parametrize(("distance", "relevance"), [(0.4, 3.5), (1e-9, 3.5), (0.4, 99), (1e-9, 99)])
def test_each_request_has_its_own_radius(client: MilvusClient, name: str, distance: float, relevance: float) -> None:
    requests = [
        AnnSearchRequest(QUERIES["dense"], "dense", {"params": {"radius": distance}}, 40),
        AnnSearchRequest(QUERIES["words"], "words", {"radius": relevance}, 40),
    ]
    results = client.hybrid_search("c", requests, RANKERS[name], 80, SCORES)
    for hits, dense, words in zip(results, *(search_alone(client, field, 40) for field in QUERIES), strict=True):
        near = {key for key, score in dense.items() if score < distance}
        relevant = {key for key, score in words.items() if score > relevance}
        assert {hit["id"] for hit in hits} == near | relevant
        assert [{hit["id"] for hit in hits if hit["entity"][score] is not None} for score in SCORES] == [near, relevant]
