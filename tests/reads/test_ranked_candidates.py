"""A ranked search equals its formula on the best candidates, however the rows are divided into segments and shards."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import numpy as np
import pytest
from pymilvus import DataType, Function, FunctionScore, FunctionType, MilvusClient, MilvusException

import elanus
from elanus.base.errors import ElanusError
from elanus.testing.client import REPEATED_KEYS
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow

ROW_COUNT = 400
NOW = datetime(2025, 6, 1, tzinfo=UTC)
BY_TIME = {"function": "exp", "origin": NOW.isoformat(), "scale": "P2W"}


def ranker(kind: str, *fields: str, **params: Any) -> Function:
    return Function(kind, FunctionType.RERANK, list(fields), params={"reranker": kind, **params})


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    started = LocalServer(tmp_path_factory.mktemp("ranked"), "--memory=1G")
    yield started.wait_ready()
    started.kill()


@pytest.fixture(scope="module")
def client(server: LocalServer) -> Iterator[MilvusClient]:
    with closing(MilvusClient(server.uri)) as connected:
        yield connected


def create(client: MilvusClient, name: str, *, has_words: bool = False, **options: Any) -> None:
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=4)
    schema.add_field("seen", DataType.TIMESTAMPTZ, nullable=True)
    indexes = client.prepare_index_params("vector", index_type="FLAT", metric_type="IP")
    for text in ("title", "plot") if has_words else ():
        schema.add_field(text, DataType.VARCHAR, max_length=99, enable_analyzer=True)
        schema.add_field(f"{text}_words", DataType.SPARSE_FLOAT_VECTOR)
        schema.add_function(Function(text, FunctionType.BM25, [text], [f"{text}_words"]))
        indexes.add_index(f"{text}_words", metric_type="BM25")
    client.create_collection(name, schema=schema, index_params=indexes, consistency_level="Strong", **options)


def days_ago(days: int) -> str | None:
    return (NOW - timedelta(days=days)).isoformat() if days else None


@pytest.mark.parametrize("seed", range(4))
def test_pages_equal_the_formula_on_each_run(client: MilvusClient, seed: int) -> None:
    rng, name = np.random.default_rng(seed), f"films{seed}"
    vectors, queries = (rng.integers(1, 2000, (count, 4)).astype(np.float32) for count in (ROW_COUNT, 3))
    ages, genres = rng.integers(60, size=ROW_COUNT), rng.integers(5, size=ROW_COUNT)
    create(client, name, num_shards=1 + seed % 3)
    for part in np.array_split(rng.permutation(ROW_COUNT), 1 + seed):
        client.flush(name)
        rows = [
            {"id": key, "vector": vectors[key], "seen": days_ago(int(ages[key])), "genre": int(genres[key])}
            for key in part.tolist()
        ]
        client.insert(name, rows)
    boosted, decayed = np.where(genres == 3, 1.5, 1.0), np.where(ages, 0.5 ** (ages / 14), 0)
    for limit, candidates in ((10, 0), (30, 0), (150, 0), (20, 45), (25, 10)):
        own = {"candidates": candidates} if candidates else {}
        boost, decay = (
            ranker("boost", filter="genre == 3", weight=1.5, **own),
            ranker("decay", "seen", **BY_TIME, **own),
        )
        both = FunctionScore([boost, decay], {})
        for chosen, factors in ((boost, boosted), (decay, decayed), (both, boosted * decayed)):
            offset, run = int(rng.integers(150)), candidates or max(100, limit)
            found = client.search(name, queries, limit=limit, offset=offset, ranker=chosen, output_fields=["*"])
            for hits, similarities in zip(found, queries.astype(float) @ vectors.T, strict=True):
                scores, nearest = similarities * factors, np.argsort(-similarities, kind="stable")
                runs = [np.sort(scores[nearest[start : start + run]])[::-1] for start in range(0, ROW_COUNT, run)]
                keys = [hit["id"] for hit in hits]
                expected = np.concatenate(runs)[offset : offset + limit]
                np.testing.assert_allclose([scores[keys], [hit["distance"] for hit in hits]], [expected] * 2, 1e-5)
                assert [(hit["genre"], hit["vector"]) for hit in hits] == [
                    (genres[key], vectors[key].tolist()) for key in keys
                ]


def test_a_repeated_key_keeps_the_fields_of_its_own_row(client: MilvusClient) -> None:
    create(client, "twice", properties=REPEATED_KEYS)
    client.insert("twice", [{"id": 1, "vector": [9, 0, 0, 0], "seen": days_ago(1), "tag": "near"}])
    client.insert("twice", [{"id": 1, "vector": [1, 0, 0, 0], "seen": days_ago(1), "tag": "far"}])
    for chosen in (ranker("decay", "seen", **BY_TIME), ranker("boost", weight=2)):
        ((hit,),) = client.search("twice", [[1, 0, 0, 0]], limit=1, ranker=chosen, output_fields=["tag"])
        assert hit["tag"] == "near"
        assert client.search("twice", [[1, 0, 0, 0]], "id > 1", ranker=chosen, output_fields=["*"]) == [[]]


def test_large_candidates_of_a_batch_need_not_fit_in_one_response(client: MilvusClient) -> None:
    create(client, "long")
    rows = [{"id": key, "vector": [1, key, 0, 0], "age": key, "text": "x" * 60_000} for key in range(100)]
    client.insert("long", rows)
    decay = ranker("decay", "age", function="exp", origin=7, scale=0.1)
    found = client.search("long", [[1, 1, 0, 0], [-1, -1, 0, 0]] * 13, limit=1, ranker=decay, output_fields=["age"])
    assert [[hit["age"] for hit in hits] for hits in found] == [[7]] * 26


@pytest.fixture(scope="module")
def news(client: MilvusClient) -> MilvusClient:
    """Rows whose similarity falls and whose age falls as their key rises, and a last one without a time."""
    create(client, "news", has_words=True)
    texts = [{"title": "kite " + "x " * key, "plot": "kite " + "y " * key, "views": key} for key in range(5)]
    rows = [
        {"id": key, "vector": [5 - key, 1, 0, 0], "seen": days_ago(age)} | texts[key]
        for key, age in enumerate((400, 300, 200, 1, 0))
    ]
    client.insert("news", rows)
    return client


def search(client: MilvusClient, query: list[int], chosen: Any, **options: Any) -> Any:
    return client.search("news", [query], anns_field="vector", ranker=chosen, **options)[0]


@pytest.mark.parametrize("shape", ["gauss", "exp", "linear"])
def test_a_negative_score_falls_with_the_distance(news: MilvusClient, shape: str) -> None:
    hits = search(news, [0, -1, 0, 0], ranker("decay", "seen", **BY_TIME | {"function": shape, "scale": "P2Y"}))
    assert [hit["id"] for hit in hits] == [3, 2, 1, 0, 4]
    assert all(math.isfinite(hit["distance"]) for hit in hits)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"origin": NOW.timestamp(), "scale": 86_400}, "is in 1970"),
        ({"origin": 1000 * NOW.timestamp()}, "is in 1970"),
        ({"scale": 86_400}, "scale 86400 has no unit"),
        ({"offset": 60}, "offset 60 has no unit"),
        ({"scale": "7d"}, "a duration such as"),
        ({"origin": "yesterday"}, "a time such as"),
        ({"candidates": 0}, "candidates should be an integer"),
    ],
)
def test_a_doubtful_time_is_refused(news: MilvusClient, changes: dict[str, Any], message: str) -> None:
    with pytest.raises(MilvusException, match=message):
        search(news, [1, 0, 0, 0], ranker("decay", "seen", **BY_TIME | changes))


def test_all_spellings_of_a_time_agree(news: MilvusClient) -> None:
    def score(timezone: str = "UTC", **changes: Any) -> float:
        decay = ranker("decay", "seen", **BY_TIME | changes)
        return float(search(news, [1, 0, 0, 0], decay, limit=1, timezone=timezone)[0]["distance"])

    assert score() == pytest.approx(2 * 0.5 ** (1 / 14))
    assert score(origin=int(1e6 * NOW.timestamp()), scale=14 * 86_400e6) == score()
    assert score(origin="2025-06-01", scale="PT336H", offset=0) == score()
    assert score("Asia/Tokyo", origin="2025-06-01 09:00:00") == score()


def test_why_not_follows_the_ranker(news: MilvusClient, server: LocalServer) -> None:
    options = {"anns_field": "vector", "limit": 1, "ranker": ranker("decay", "seen", **BY_TIME)}
    with elanus.connect(server.uri) as own:
        causes = [own.why_not("news", [[1, 0, 0, 0]], id=key, **options).cause for key in (3, 0)]
    assert causes == ["returned", "outranked"]


def test_search_text_ranks_its_fused_hits(news: MilvusClient) -> None:
    def scores(**options: Any) -> dict[int, float]:
        return {row["id"]: row["$score"] for row in elanus.search_text(news, "news", "kite", **options)}

    fused = scores()
    factors = [0.5 ** (age / 14) for age in (400, 300, 200, 1)]
    decayed = scores(ranker=ranker("decay", "seen", **BY_TIME), limit=2)
    assert decayed == pytest.approx({key: fused[key] * factors[key] for key in (3, 2)}, rel=1e-4)
    by_key = scores(ranker=ranker("decay", "views", function="exp", origin=2, scale=0.1), filter="id > 0")
    assert next(iter(by_key)) == 2 and 0 not in by_key
    boosted = scores(ranker=ranker("boost", filter="views >= 2 and views < 4", weight=100), offset=1, limit=2)
    assert list(boosted.items()) == [(3, pytest.approx(100 * fused[3])), (0, fused[0])]
    with pytest.raises(ElanusError, match="a decay or a boost"):
        scores(ranker=ranker("mmr", "vector"))


def test_search_text_of_one_field_keeps_its_own_score(client: MilvusClient) -> None:
    rows = [{"id": key, "text": "a red kite " + "flies " * key, "views": key} for key in range(3)]
    elanus.import_table(client, "birds", rows, words="text", progress=False)
    plain = {row["id"]: row["$scores"] for row in elanus.search_text(client, "birds", "kite", scores=True)}
    boost = ranker("boost", filter="views == 2", weight=10)
    (best,) = elanus.search_text(client, "birds", "kite", limit=1, ranker=boost, scores=True)
    assert (best["id"], best["$scores"]) == (2, plain[2])
    assert best["$score"] == pytest.approx(10 * sum(plain[2].values()))


@pytest.mark.skipif(not hasattr(MilvusClient, "drop_function_field"), reason="needs pymilvus 3")
def test_the_short_calls_use_the_oldest_function_until_its_drop(client: MilvusClient) -> None:
    schema, indexes = client.create_schema(), client.prepare_index_params()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=99, enable_analyzer=True)
    for name in ("old", "new"):
        schema.add_field(name, DataType.SPARSE_FLOAT_VECTOR)
        schema.add_function(Function(name, FunctionType.BM25, ["text"], [name]))
        indexes.add_index(name, metric_type="BM25")
    client.create_collection("two_models", schema=schema, index_params=indexes)
    for name in ("old", "new"):
        elanus.import_table(client, "two_models", [{"id": 1, "text": "a kite"}], words="text", progress=False)
        assert [list(row["$scores"]) for row in elanus.search_text(client, "two_models", "kite", scores=True)] == [
            [name]
        ]
        if name == "old":
            client.drop_function_field("two_models", name)


def test_a_copy_names_the_computed_column(news: MilvusClient) -> None:
    row = {"id": [9], "vector": [[1.0, 0, 0, 0]], "seen": [NOW], "title": ["a"], "plot": ["b"], "views": [1]}
    with pytest.raises(MilvusException, match="a function fills title_words, so leave that out"):
        elanus.write(news, "news", row | {"title_words": ['{"1": 1.0}']})
