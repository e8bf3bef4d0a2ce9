"""Checks the search and compaction features of pymilvus 3: `python later.py URI`.

It is a standalone script so that the server's environment may have an older pymilvus.
"""

from __future__ import annotations

import math
import sys
import time
from typing import Any

from pymilvus import (
    AnnSearchRequest,
    DataType,
    FunctionChain,
    FunctionChainStage,
    MilvusClient,
    SearchAggregation,
    TopHits,
)
from pymilvus.client.bloom_filter import build_bloom_filter
from pymilvus.client.roaring_filter import build_roaring_bitmap
from pymilvus.function_chain import col, fn

COUNT = 300
ROWS: list[dict[str, Any]] = [
    {
        "id": key,
        "v": [float(key), 0.0],
        "brand": None if key % 11 == 0 else f"brand {key % 4}",
        "size": key % 3,
        "price": (key * 37) % 100 / 4,
    }
    for key in range(COUNT)
]


def filled(client: MilvusClient) -> str:
    """Create a collection where row k is at distance k² from the query, and flush half of the rows."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("brand", DataType.VARCHAR, max_length=10, nullable=True)
    schema.add_field("size", DataType.INT8)
    schema.add_field("price", DataType.DOUBLE)
    index = client.prepare_index_params("v", index_type="FLAT", metric_type="L2")
    client.create_collection("later", schema=schema, index_params=index, num_shards=2, consistency_level="Strong")
    client.insert("later", ROWS[::2])
    client.flush("later")
    client.insert("later", ROWS[1::2])
    return "later"


def use_facets(client: MilvusClient, name: str) -> None:
    """Check facets that count the five nearest rows of each brand and size."""
    inner = SearchAggregation(
        ["size"], size=3, metrics={"sum": {"sum": "price"}}, top_hits=TopHits(2, [{"price": "desc"}])
    )
    request = SearchAggregation(
        ["brand"],
        size=5,
        metrics={"mean": {"avg": "price"}, "near": {"min": "_score"}},
        order=[{"_count": "desc"}, {"_key": "desc"}],
        top_hits=TopHits(5),
        sub_aggregation=inner,
    )
    found = client.search(name, [[0.0, 0.0], [299.0, 0.0]], search_aggregation=request, output_fields=["price"])
    assert [list(hits) for hits in found] == [[], []]
    for buckets, nearest in zip(found.agg_buckets, (ROWS, ROWS[::-1]), strict=True):
        groups: dict[Any, dict[int, list[dict[str, Any]]]] = {}
        for row in nearest:
            own = groups.setdefault(row["brand"], {}).setdefault(row["size"], [])
            if len(own) < 5:
                own.append(row)
        # The counts are equal, and NULL sorts last.
        brands = sorted((brand for brand in groups if brand), reverse=True)
        assert [bucket.key[0]["value"] for bucket in buckets] == [*brands, None]
        for bucket in buckets:
            sizes = groups[bucket.key[0]["value"]]
            rows = sorted((row for own in sizes.values() for row in own), key=nearest.index)
            assert bucket.count == len(rows) == 15
            assert math.isclose(bucket.metrics["mean"], sum(row["price"] for row in rows) / 15)
            assert bucket.metrics["near"] == (rows[0]["id"] - nearest[0]["id"]) ** 2
            assert [hit.pk for hit in bucket.hits] == [row["id"] for row in rows[:5]]
            for below in bucket.sub_groups:
                own = sizes[below.key[0]["value"]]
                assert math.isclose(below.metrics["sum"], sum(row["price"] for row in own))
                prices = sorted((row["price"] for row in own), reverse=True)[:2]
                assert [hit.fields for hit in below.hits] == [{"price": price} for price in prices]
    plain = SearchAggregation(["brand"], size=5, metrics={"mean": {"avg": "price"}}, top_hits=TopHits(5))
    (buckets,) = client.search(name, [[0.0, 0.0]], search_aggregation=plain, output_fields=["price"]).agg_buckets
    assert [bucket.key[0]["value"] for bucket in buckets] == list(dict.fromkeys(row["brand"] for row in ROWS))
    for bucket in buckets:
        rows = [row for row in ROWS if row["brand"] == bucket.key[0]["value"]][:5]
        assert [hit.pk for hit in bucket.hits] == [row["id"] for row in rows]
        assert math.isclose(bucket.metrics["mean"], sum(row["price"] for row in rows) / 5)


def use_chains(client: MilvusClient, name: str) -> None:
    """Check function chains; once a stage has written scores, larger is better."""

    def found(*chains: FunctionChain, limit: int = 10) -> list[tuple[int, float]]:
        hits = client.search(name, [[0.0, 0.0]], limit=limit, function_chains=list(chains))[0]
        return [(hit["id"], hit["distance"]) for hit in hits]

    expensive = fn.num_combine(col("price"), col("price"), mode="avg")
    whole = FunctionChain(FunctionChainStage.L2_RERANK).map("$score", expensive).sort("$score", desc=False).limit(3)
    cheapest = sorted(ROWS[:10], key=lambda row: row["price"])[:3]
    assert found(whole) == [(row["id"], row["price"]) for row in cheapest]
    for stage in (FunctionChainStage.L0_RERANK, FunctionChainStage.L1_RERANK):
        near = {row["id"]: row["price"] for row in ROWS}
        hits = found(FunctionChain(stage).map("$score", expensive))
        assert [score for _, score in hits] == sorted((score for _, score in hits), reverse=True)
        assert all(near[key] == score for key, score in hits)
    # Distances are negated, so that the nearest rows stay the best.
    same = FunctionChain(FunctionChainStage.L0_RERANK).map("$score", fn.round_decimal(col("$score"), decimal=0))
    assert found(same, limit=4) == [(0, 0.0), (1, -1.0), (2, -4.0), (3, -9.0)]
    merge = FunctionChain(FunctionChainStage.L2_RERANK).merge("weighted", weights=[0.0, 1.0])
    ends = [AnnSearchRequest([[end, 0.0]], "v", {}, 3) for end in (0.0, 299.0)]
    hits = client.hybrid_search(name, ends, limit=3, function_chains=merge)[0]
    assert [hit["id"] for hit in hits] == [299, 298, 297]


def use_packed_sets(client: MilvusClient, name: str) -> None:
    """Check compressed sets as filters of queries and deletes."""
    members = {"ids": build_roaring_bitmap([3, 5, 299, 10**12])}
    found = client.query(name, "membership_match(id, {ids}, type=roaring)", filter_params=members)
    assert [row["id"] for row in found] == [3, 5, 299]
    texts = {"brands": build_bloom_filter(["brand 1"])}
    found = client.query(name, "id < 12 and membership_match(brand, {brands}, type=bloom)", filter_params=texts)
    assert [row["id"] for row in found] == [1, 5, 9]
    client.delete(name, filter="membership_match(id, {ids}, type=roaring)", filter_params=members)
    assert client.query(name, output_fields=["count(*)"])[0]["count(*)"] == COUNT - 3


def use_compaction_tasks(client: MilvusClient, name: str) -> None:
    """Check that a completed merge is listed among the compaction tasks."""
    client.flush(name)
    job = client.compact(name)
    while client.get_compaction_state(job) != "Completed":
        time.sleep(0.05)
    merges = client.get_compaction_plans(job).plans
    listed = client.list_compaction_tasks(name)
    assert merges
    assert {str(one) for one in merges} <= {str(one) for one in listed.plans}


def main() -> None:
    client = MilvusClient(sys.argv[1])
    name = filled(client)
    use_facets(client, name)
    use_chains(client, name)
    use_packed_sets(client, name)
    use_compaction_tasks(client, name)
    client.close()
    print("done")


if __name__ == "__main__":
    main()
