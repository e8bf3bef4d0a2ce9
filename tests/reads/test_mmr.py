"""The MMR reranker through pymilvus, checked against a plain NumPy reference."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
from pymilvus import DataType, MilvusClient, MilvusException

import elanus
from elanus.app.commands.demo import DIMENSION, matrix
from tests.reads.reference import Rows, ranked
from tests.reads.test_hybrid import QUERIES, asked, fused, reranker, same

pytestmark = pytest.mark.slow


def mmr(
    rows: Rows, candidates: Sequence[tuple[int, float]], weight: float, count: int, *, scales: bool
) -> list[tuple[int, float]]:
    """Pick by the definition from (key, score) pairs, best first, comparing the vectors of the field `cosine`."""
    vectors = {row.key: np.array(row.vectors["cosine"]) / np.linalg.norm(row.vectors["cosine"]) for row in rows}
    best, worst = candidates[0][1], candidates[-1][1]
    relevance = {key: (score - worst) / (best - worst) if scales else score for key, score in candidates}
    picks: dict[int, float] = {}
    while len(picks) < count:
        margins = {
            key: weight * value - (1 - weight) * max([0, *(vectors[key] @ vectors[pick] for pick in picks)])
            for key, value in relevance.items()
            if key not in picks
        }
        key = max(margins, key=margins.__getitem__)
        picks[key] = margins[key]
    return list(picks.items())


@pytest.mark.parametrize("field", ["cosine", "l2", "ip"])
@pytest.mark.parametrize(
    ("params", "offset"), [({}, 0), ({"lambda": 0.2, "candidates": 30}, 3), ({"lambda": 1, "candidates": 8}, 0)]
)
def test_search_matches_reference(
    client: MilvusClient, rows: Rows, field: str, params: dict[str, Any], offset: int
) -> None:
    ranker = reranker("mmr", ["cosine"], **params)
    found = client.search("c", QUERIES, anns_field=field, limit=8, offset=offset, ranker=ranker, output_fields=["name"])
    names = {row.key: row.name for row in rows}
    for query, hits in zip(QUERIES, found, strict=True):
        candidates = [(row.key, score) for row, score in ranked(rows, query, field)[: params.get("candidates", 100)]]
        same(hits, mmr(rows, candidates, params.get("lambda", 0.5), 8 + offset, scales=field != "cosine")[offset:])
        assert [hit["entity"] for hit in hits] == [{"name": names[hit["id"]]} for hit in hits]


def test_hybrid_search_matches_reference(client: MilvusClient, rows: Rows) -> None:
    ranker = reranker("mmr", ["cosine"], k=10, candidates=25, weights=[1, 0.7])
    found = client.hybrid_search("c", [asked("cosine"), asked("l2")], ranker, limit=6)
    for query, hits in zip(QUERIES, found, strict=True):
        candidates = fused(rows, query, ["cosine", "l2"], lambda search, rank, _: (1, 0.7)[search] / (10 + rank))
        same(hits, mmr(rows, candidates[:25], 0.5, 6, scales=True))


def test_pages_do_not_overlap(client: MilvusClient, rows: Rows) -> None:
    options = {"anns_field": "l2", "limit": 30, "ranker": reranker("mmr", ["cosine"])}
    pages = [client.search("c", QUERIES[:1], offset=offset, **options)[0] for offset in range(0, 150, 30)]
    assert len({hit["id"] for page in pages for hit in page}) == 150


def test_few_or_no_hits(client: MilvusClient, rows: Rows) -> None:
    for keys in ([], [rows[0].key], [rows[0].key, rows[1].key]):
        ranker = reranker("mmr", ["cosine"])
        found = client.search("c", QUERIES, anns_field="l2", filter=f"id in {keys}", limit=5, ranker=ranker)
        assert [sorted(hit["id"] for hit in hits) for hits in found] == [sorted(keys)] * 2


def test_copies_are_skipped_in_a_graph_of_float16_vectors(client: MilvusClient) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True).add_field("vector", DataType.FLOAT16_VECTOR, dim=16)
    index = client.prepare_index_params("vector", index_type="HNSW", metric_type="COSINE")
    client.create_collection("copies", schema=schema, consistency_level="Strong")
    vectors = np.random.default_rng(1).normal(size=(300, 16)).astype(np.float16)
    client.insert("copies", [{"id": key, "vector": vectors[key // 5]} for key in range(1500)])
    client.flush("copies")
    client.create_index("copies", index)
    client.load_collection("copies")
    for ranker, distinct_count in ((None, 2), (reranker("mmr", ["vector"], **{"lambda": 0.4}), 10)):
        (hits,) = client.search("copies", vectors[:1], limit=10, search_params={"params": {"ef": 32}}, ranker=ranker)
        assert len({hit["id"] // 5 for hit in hits}) == distinct_count


def count_near_duplicates(client: MilvusClient, packages: Path, queries: Path) -> list[int]:
    """Return how many hits have a cosine above 0.9 to a better hit of their query, without and with the ranker."""
    vectors = matrix(pq.read_table(packages, columns=["embedding"]))
    vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
    client.create_collection("debian", dimension=DIMENSION, consistency_level="Strong")
    elanus.write(client, "debian", {"id": np.arange(len(vectors)), "vector": vectors})
    counts = []
    for ranker in (None, reranker("mmr", ["vector"])):
        found = client.search("debian", matrix(pq.read_table(queries)), limit=10, ranker=ranker)
        hits = vectors[[one.ids for one in found]]  # (queries, 10, dimensions)
        counts.append(int((np.tril(hits @ hits.transpose(0, 2, 1), -1) > 0.9).any(axis=2).sum()))
    client.drop_collection("debian")
    return counts


def test_debian_packages_have_fewer_near_duplicates(client: MilvusClient) -> None:
    sample = Path(str(files("elanus.app"))) / "sample"
    plain, diverse = count_near_duplicates(client, sample / "packages.parquet", sample / "queries.parquet")
    assert plain >= 10 and diverse < plain / 2


def test_a_null_vector_resembles_nothing(client: MilvusClient, rows: Rows) -> None:
    options = {"anns_field": "cosine", "limit": 50, "output_fields": ["ip"]}
    for hits in client.search("c", QUERIES, ranker=reranker("mmr", ["ip"], **{"lambda": 0}), **options):
        scores = [hit["distance"] for hit in hits if hit["ip"] is None]
        assert scores and not any(scores)


@pytest.mark.parametrize(
    ("inputs", "params", "options", "message"),
    [
        ([], {}, {}, "takes one dense vector field"),
        (["number"], {}, {}, "takes one dense vector field"),
        (["l2"], {"lambda": 1.5}, {}, r"lambda should be in range \[0, 1\]"),
        (["l2"], {"lambda": "nan"}, {}, r"lambda should be in range \[0, 1\]"),
        (["l2"], {"candidates": 2049}, {}, "candidates should be an integer in"),
        (["l2"], {"candidates": 10.5}, {}, "candidates should be an integer in"),
        (["l2"], {"diversity": 1}, {}, "has no parameter diversity"),
        (["l2"], {"candidates": 9}, {}, "has only 9 candidates"),
        (["l2"], {}, {"offset": 3000}, "has only 2048 candidates"),
        (["l2"], {}, {"group_by_field": "number"}, "cannot be combined with grouping"),
    ],
)
def test_invalid_requests_are_rejected(
    client: MilvusClient, rows: Rows, inputs: list[str], params: dict[str, Any], options: dict[str, Any], message: str
) -> None:
    with pytest.raises(MilvusException, match=message):
        client.search("c", QUERIES, anns_field="l2", limit=10, ranker=reranker("mmr", inputs, **params), **options)


def test_iterator_is_rejected(client: MilvusClient, rows: Rows) -> None:
    with pytest.raises(MilvusException, match="mmr reranker in a search iterator"):
        client.search_iterator("c", QUERIES[:1], anns_field="l2", ranker=reranker("mmr", ["l2"])).next()
