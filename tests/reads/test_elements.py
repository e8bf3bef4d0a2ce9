"""Element-level search in struct arrays, checked against scoring each element."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from pymilvus import AnnSearchRequest, DataType, MilvusClient, MilvusException, RRFRanker, WeightedRanker
from pymilvus.client.embedding_list import EmbeddingList

from tests.reads.reference import Vector, score

pytestmark = pytest.mark.slow

DIMENSION = 4
ROW_COUNT = 60
QUERIES: list[Vector] = [[0.3, -0.2, 0.9, 0.1], [-1.0, 0.4, 0.2, 0.7]]
SUMMED = {"collapse": {"strategy": "sum"}}
PLAIN = AnnSearchRequest([[30.0, 0.0, 0.0, 0.0]], "plain", {}, 5)
Structs = dict[int, list[dict[str, Any]]]


def made_structs(rng: np.random.Generator) -> Structs:
    """Return rows of zero to four elements by key, with few distinct vectors so that scores tie."""
    vectors = rng.normal(size=(12, DIMENSION)).astype(np.float32).astype(float)
    vectors[0] = 0
    return {
        key: [
            {"v": vectors[rng.integers(len(vectors))].tolist(), "w": vectors[key % 12].tolist(), "n": number}
            for number in range(int(rng.integers(0, 5)))
        ]
        for key in range(ROW_COUNT)
    }


def create(client: MilvusClient, name: str) -> None:
    """Create a two-shard collection with a struct array."""
    schema = client.create_schema(enable_dynamic_field=False)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("plain", DataType.FLOAT_VECTOR, dim=DIMENSION)
    parts = client.create_struct_field_schema()
    parts.add_field("v", DataType.FLOAT_VECTOR, dim=DIMENSION)
    parts.add_field("w", DataType.FLOAT_VECTOR, dim=DIMENSION)
    parts.add_field("n", DataType.INT64)
    schema.add_field("s", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=parts, max_capacity=9)
    index = client.prepare_index_params()
    index.add_index("plain", index_type="FLAT", metric_type="L2")
    index.add_index("s[v]", index_type="HNSW", metric_type="COSINE", params={"M": 8, "efConstruction": 64})
    index.add_index("s[w]", index_type="FLAT", metric_type="L2")
    client.create_collection(name, schema=schema, index_params=index, num_shards=2, consistency_level="Strong")


@pytest.fixture(scope="module")
def structs(client: MilvusClient) -> Structs:
    """The rows of collection `s`: half sealed, half growing, some deleted."""
    create(client, "s")
    made = made_structs(np.random.default_rng(5))
    sent = [{"id": key, "plain": [key, 0, 0, 0], "s": elements} for key, elements in made.items()]
    client.insert("s", sent[: ROW_COUNT // 2])
    client.flush("s")
    client.insert("s", sent[ROW_COUNT // 2 :])
    client.delete("s", ids=[3, 40])
    return {key: elements for key, elements in made.items() if key not in (3, 40)}


def elements_by_score(structs: Structs, query: Vector, part: str, metric: str) -> list[tuple[float, int, int]]:
    """Return the score, key and offset of every element, best first."""
    found = [
        (score(query, one[part], metric), key, position)
        for key, elements in structs.items()
        for position, one in enumerate(elements)
    ]
    sign = 1 if metric == "l2" else -1
    return sorted(found, key=lambda one: (round(sign * one[0], 5), one[1], one[2]))


@pytest.mark.parametrize(("part", "metric"), [("v", "cosine"), ("w", "l2")])
@pytest.mark.parametrize(("limit", "offset"), [(7, 0), (5, 9), (1000, 0)])
def test_elements(client: MilvusClient, structs: Structs, part: str, metric: str, limit: int, offset: int) -> None:
    found = client.search("s", QUERIES, anns_field=f"s[{part}]", limit=limit, offset=offset, output_fields=["s"])
    for hits, query in zip(found, QUERIES, strict=True):
        expected = elements_by_score(structs, query, part, metric)[offset : offset + limit]
        assert [(hit["id"], hit["offset"]) for hit in hits] == [(key, position) for _, key, position in expected]
        assert [hit["distance"] for hit in hits] == pytest.approx([one[0] for one in expected], rel=1e-4, abs=1e-5)
        assert all(len(hit["entity"]["s"]) == len(structs[hit["id"]]) for hit in hits)


def test_elements_of_filtered_rows(client: MilvusClient, structs: Structs) -> None:
    retained = {key: elements for key, elements in structs.items() if key > 25}
    (hits,) = client.search("s", QUERIES[:1], anns_field="s[v]", limit=20, filter="id > 25")
    expected = elements_by_score(retained, QUERIES[0], "v", "cosine")[:20]
    assert [(hit["id"], hit["offset"]) for hit in hits] == [(key, position) for _, key, position in expected]


@pytest.mark.parametrize("text", ["element_filter(s, $[n] % 2 == 1)", "id > 25 and element_filter(s, $[n] % 2 == 1)"])
def test_filtered_elements(client: MilvusClient, structs: Structs, text: str) -> None:
    low = 25 if "id" in text else -1
    for _ in range(2):
        (hits,) = client.search("s", QUERIES[:1], anns_field="s[v]", limit=20, filter=text)
        every = elements_by_score(structs, QUERIES[0], "v", "cosine")
        expected = [(key, position) for _, key, position in every if position % 2 == 1 and key > low][:20]
        assert [(hit["id"], hit["offset"]) for hit in hits] == expected


def test_rows_without_any_element_are_no_hits(client: MilvusClient) -> None:
    create(client, "bare")
    client.insert("bare", [{"id": key, "plain": [key, 0, 0, 0], "s": []} for key in range(4)])
    for flushes in (False, True):
        if flushes:
            client.flush("bare")
        assert client.search("bare", QUERIES[:2], anns_field="s[v]", limit=3) == [[], []]


def test_fusion_takes_the_best_element_of_a_row(client: MilvusClient, structs: Structs) -> None:
    query, plain = QUERIES[0], [30.0, 0.0, 0.0, 0.0]
    depth = 25
    request = [
        AnnSearchRequest([query], "s[v]", {"metric_type": "COSINE"}, depth),
        AnnSearchRequest([plain], "plain", {"metric_type": "L2"}, depth),
    ]
    (hits,) = client.hybrid_search("s", request, RRFRanker(10), limit=depth)
    best: dict[int, float] = {}
    for position, key in enumerate(
        dict.fromkeys(key for _, key, _ in elements_by_score(structs, query, "v", "cosine")[:depth]), 1
    ):
        best[key] = 1 / (10 + position)
    for position, key in enumerate(sorted(structs, key=lambda one: (abs(one - 30), one))[:depth], 1):
        best[key] = best.get(key, 0.0) + 1 / (10 + position)
    expected = sorted(best.items(), key=lambda one: (-round(one[1], 6), one[0]))[:depth]
    assert [hit["id"] for hit in hits] == [key for key, _ in expected]
    assert [hit["distance"] for hit in hits] == pytest.approx([value for _, value in expected], rel=1e-5)
    assert all("offset" not in hit for hit in hits)


def test_element_refusals(client: MilvusClient, structs: Structs) -> None:
    lists = EmbeddingList()
    lists.add(QUERIES[0])
    for data, more, text in (
        ([lists], {}, "vector type must be the same"),
        (QUERIES[:1], {"search_params": {"metric_type": "MAX_SIM_COSINE"}}, "metric type not match"),
        (
            QUERIES[:1],
            {"search_params": {"params": {"element_scope": SUMMED}}},
            "only supported in the searches of",
        ),
        ([[1.0, 2.0]], {}, "vector dimension mismatch"),
    ):
        with pytest.raises(MilvusException, match=text):
            client.search("s", data, anns_field="s[v]", limit=3, **more)
    for field, scope, text in (
        ("s[v]", {"collapse": {"strategy": "min"}}, "unsupported element_scope.collapse.strategy: min"),
        ("s[v]", {"collapse": {"strategy": "topk_sum"}}, "topk must be positive"),
        ("s[v]", {"collapse": 3}, "must hold collapse"),
        ("s[w]", SUMMED, "needs a similarity"),
        ("plain", SUMMED, "only for searches of elements"),
    ):
        request = AnnSearchRequest(QUERIES[:1], field, {"params": {"element_scope": scope}}, 3)
        with pytest.raises(MilvusException, match=text):
            client.hybrid_search("s", [request, PLAIN], RRFRanker(), limit=3)
    alone = AnnSearchRequest(QUERIES[:1], "s[v]", {"params": {"element_scope": SUMMED}}, 3)
    with pytest.raises(MilvusException, match="all searches find those of one struct"):
        client.hybrid_search("s", [alone], RRFRanker(), limit=3)
    with pytest.raises(MilvusException, match="not supported"):
        client.search_iterator("s", QUERIES[:1], batch_size=5, anns_field="s[v]").next()


@pytest.mark.parametrize(("part", "metric", "radius", "far"), [("v", "cosine", -0.6, 0.4), ("w", "l2", 4.0, 1.0)])
def test_elements_in_a_range(
    client: MilvusClient, structs: Structs, part: str, metric: str, radius: float, far: float
) -> None:
    params = {"params": {"radius": radius, "range_filter": far}}
    (hits,) = client.search("s", QUERIES[:1], anns_field=f"s[{part}]", limit=500, search_params=params)
    low, high = sorted((radius, far))
    every = elements_by_score(structs, QUERIES[0], part, metric)
    expected = [(key, position) for value, key, position in every if low < value < high]
    assert 0 < len(expected) < len(every)
    assert [(hit["id"], hit["offset"]) for hit in hits] == expected


@pytest.mark.parametrize("limit", [4, 100])
@pytest.mark.parametrize(("size", "strict"), [(1, False), (2, False), (3, True)])
def test_elements_grouped_by_their_rows(
    client: MilvusClient, structs: Structs, size: int, strict: bool, limit: int
) -> None:
    more = {"group_by_field": "id", "group_size": size, "strict_group_size": strict, "limit": limit}
    for hits, query in zip(client.search("s", QUERIES, anns_field="s[v]", **more), QUERIES, strict=True):
        groups: dict[int, list[tuple[int, int]]] = {}
        for _, key, position in elements_by_score(structs, query, "v", "cosine"):
            groups.setdefault(key, []).append((key, position))
        expected = [one for members in list(groups.values())[:limit] for one in members[:size]]
        assert [(hit["id"], hit["offset"]) for hit in hits] == expected


def test_fusion_of_elements_of_one_struct(client: MilvusClient, structs: Structs) -> None:
    query, depth = QUERIES[0], 30
    request = [AnnSearchRequest([query], f"s[{part}]", {}, depth) for part in "vw"]
    (hits,) = client.hybrid_search("s", request, RRFRanker(10), limit=12, output_fields=["$score[1]"])
    alone = {(key, position): value for value, key, position in elements_by_score(structs, query, "w", "l2")[:depth]}
    own_scores = [alone.get((hit["id"], hit["offset"])) for hit in hits]
    assert [hit["entity"]["$score[1]"] for hit in hits] == pytest.approx(own_scores, abs=1e-4)
    fused: dict[tuple[int, int], float] = {}
    for part, metric in (("v", "cosine"), ("w", "l2")):
        for number, (_, key, position) in enumerate(elements_by_score(structs, query, part, metric)[:depth], 1):
            fused[key, position] = fused.get((key, position), 0.0) + 1 / (10 + number)
    expected = sorted(fused.items(), key=lambda one: (-round(one[1], 6), one[0]))[:12]
    assert [(hit["id"], hit["offset"]) for hit in hits] == [element for element, _ in expected]
    assert [hit["distance"] for hit in hits] == pytest.approx([value for _, value in expected], rel=1e-5)


@pytest.mark.parametrize(
    ("scope", "together"),
    [
        (None, max),
        ({"strategy": "avg"}, lambda found: sum(found) / len(found)),
        ({"strategy": "sum"}, sum),
        ({"strategy": "topk_sum", "topk": 2}, lambda found: sum(found[:2])),
        ({"strategy": "topk_avg", "topk": 2}, lambda found: sum(found[:2]) / len(found[:2])),
    ],
)
def test_element_scores_are_collapsed_per_row(
    client: MilvusClient, structs: Structs, scope: dict[str, Any] | None, together: Callable[[list[float]], float]
) -> None:
    params = {"params": {"element_scope": {"collapse": scope}}} if scope else {}
    request = [AnnSearchRequest(QUERIES[:1], "s[v]", params, 30), PLAIN]
    (hits,) = client.hybrid_search("s", request, WeightedRanker(1.0, 0.0, norm_score=False), limit=8)
    by_row: dict[int, list[float]] = {}
    for value, key, _ in elements_by_score(structs, QUERIES[0], "v", "cosine")[:30]:
        by_row.setdefault(key, []).append(value)
    scores = {key: together(found) for key, found in by_row.items()}
    expected = sorted(scores.items(), key=lambda one: (-round(one[1], 5), one[0]))[:8]
    assert [hit["distance"] for hit in hits] == pytest.approx([value for _, value in expected], rel=1e-4)
    assert {hit["id"] for hit in hits[:-1]} <= {key for key, value in scores.items() if value > expected[-1][1] - 1e-4}


def test_a_weighted_search_of_elements_alone(client: MilvusClient, structs: Structs) -> None:
    request = [AnnSearchRequest(QUERIES[:1], "s[v]", {"metric_type": "COSINE"}, 10)]
    (hits,) = client.hybrid_search("s", request, WeightedRanker(1.0), limit=10)
    keys = [key for _, key, _ in elements_by_score(structs, QUERIES[0], "v", "cosine")[:10]]
    assert {hit["id"] for hit in hits} == set(keys)
