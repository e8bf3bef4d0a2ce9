"""Iterators of pymilvus: server-paged search, range-paged search, query."""

from __future__ import annotations

from inspect import signature
from itertools import chain
from typing import Any

import numpy as np
import pytest
from pymilvus import DataType, MilvusClient, MilvusException
from pymilvus.client.search_iterator import SearchIteratorV2
from pymilvus.orm.iterator import SearchIterator

from tests.reads.reference import Rows, Vector, ranked
from tests.support.filled import create

pytestmark = pytest.mark.slow

QUERY: Vector = [0.3, -0.2, 0.9, 0.1]


def pages(iterator: Any) -> list[list[Any]]:
    found = []
    while page := iterator.next():
        found.append([hit["id"] for hit in page])
    iterator.close()
    return found


def flat(found: list[list[Any]]) -> list[Any]:
    return list(chain.from_iterable(found))


def by_ranges(client: MilvusClient, name: str, **more: Any) -> SearchIterator:
    """Return the range-based iterator that clients use with older servers; pymilvus 3 and 2.6 construct
    it differently.
    """
    handler = client._get_connection()
    is_later = "handler" in signature(SearchIterator).parameters
    way = {"handler": handler, "context": client._generate_call_context()} if is_later else {"connection": handler}
    return SearchIterator(**way, collection_name=name, schema=client.describe_collection(name), **more)


def ranged(
    client: MilvusClient, field: str, batch: int, params: dict[str, float] | None = None, **more: Any
) -> SearchIterator:
    param = {"metric_type": field.upper(), "params": params or {}}
    return by_ranges(client, "c", data=[QUERY], ann_field=field, param=param, batch_size=batch, **more)


@pytest.mark.parametrize("field", ["cosine", "l2", "ip"])
@pytest.mark.parametrize("batch", [7, 100, 1000])
def test_search_pages(client: MilvusClient, rows: Rows, field: str, batch: int) -> None:
    expected = [row.key for row, _ in ranked(rows, QUERY, field)]
    iterator = client.search_iterator("c", [QUERY], batch_size=batch, anns_field=field)
    assert isinstance(iterator, SearchIteratorV2)
    found = pages(iterator)
    assert flat(found) == expected
    assert {len(page) for page in found[:-1]} <= {batch}
    assert flat(pages(ranged(client, field, batch))) == expected


def test_iterator_respects_caller_radius(client: MilvusClient, rows: Rows) -> None:
    """A concurrent iterator over all rows must not widen the range."""
    expected = [row.key for row, score in ranked(rows, QUERY, "l2") if score < 2.5]
    everything = ranged(client, "l2", 20)
    assert flat(pages(ranged(client, "l2", 20, {"radius": 2.5}))) == expected
    assert len(flat(pages(everything))) == len(rows)
    within = client.search_iterator("c", [QUERY], 20, anns_field="l2", search_params={"params": {"radius": 2.5}})
    assert flat(pages(within)) == expected


def test_limits_and_filters(client: MilvusClient, rows: Rows) -> None:
    retained = [row for row in rows if row.number > 0]
    expected = [row.key for row, _ in ranked(retained, QUERY, "l2")][:90]
    more = {"anns_field": "l2", "filter": "number > 0", "limit": 90}
    assert flat(pages(client.search_iterator("c", [QUERY], batch_size=40, **more))) == expected
    assert flat(pages(ranged(client, "l2", 40, expr="number > 0", limit=90))) == expected


def test_pages_use_one_read_timestamp(client: MilvusClient, rows: Rows) -> None:
    """Rows inserted while an iterator runs are not returned; deleted ones still are."""
    create(client, "moving", 2, {"index_type": "FLAT", "metric_type": "L2"})
    client.insert("moving", [{"id": key, "v": [float(key), 0.0]} for key in range(50)])
    by_score = client.search_iterator("moving", [[0.0, 0.0]], batch_size=20, anns_field="v")
    by_key = client.query_iterator("moving", filter="id >= 0", batch_size=20)
    first = [hit["id"] for hit in by_score.next()], [row["id"] for row in by_key.next()]
    client.insert("moving", [{"id": key + 100, "v": [key + 0.5, 0.0]} for key in range(50)])
    client.delete("moving", ids=list(range(30, 40)))
    for begun, iterator in zip(first, (by_score, by_key), strict=True):
        assert begun + flat(pages(iterator)) == list(range(50))
    client.drop_collection("moving")


@pytest.mark.parametrize("metric", ["L2", "COSINE", "IP", "HAMMING"])
def test_rows_of_equal_distance_come_once_each(client: MilvusClient, metric: str) -> None:
    """Covers both kinds of iterator, on indexed and unindexed rows."""
    name = f"ties_{metric.lower()}"
    random = np.random.default_rng(8)
    is_binary = metric == "HAMMING"
    kinds = random.integers(0, 256, (50, 2), np.uint8) if is_binary else random.normal(size=(50, 4)).astype(np.float32)
    vectors = [kind.tobytes() if is_binary else kind.tolist() for kind in kinds]
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", DataType.BINARY_VECTOR if is_binary else DataType.FLOAT_VECTOR, dim=16 if is_binary else 4)
    index = client.prepare_index_params()
    index.add_index("v", index_type="HNSW", metric_type=metric, params={"M": 8, "efConstruction": 40})
    client.create_collection(name, schema=schema, index_params=index, num_shards=2, consistency_level="Strong")
    rows = [{"id": key, "v": vectors[key % 50]} for key in range(3000)]
    client.insert(name, rows[:2600])
    client.flush(name)
    client.insert(name, rows[2600:])
    for batch, requested in ((37, range(3000)), (400, range(1000, 3000))):
        retained = f"id >= {requested[0]}"
        found = pages(client.search_iterator(name, vectors[:1], batch_size=batch, anns_field="v", filter=retained))
        assert sorted(flat(found)) == list(requested)
        assert {len(page) for page in found[:-1]} == {batch}
        param = {"metric_type": metric}
        older = by_ranges(client, name, data=vectors[:1], ann_field="v", param=param, batch_size=batch, expr=retained)
        assert sorted(flat(pages(older))) == list(requested)
    client.drop_collection(name)


@pytest.mark.parametrize("batch", [1, 64, 5000])
def test_query_pages(client: MilvusClient, rows: Rows, batch: int) -> None:
    requested = "number > 30" if batch == 1 else "number > -40"
    retained = sorted(row.key for row in rows if row.number > (30 if batch == 1 else -40))
    found = pages(client.query_iterator("c", filter=requested, batch_size=batch, output_fields=["number"]))
    assert flat(found) == retained
    limited = pages(client.query_iterator("c", filter=requested, batch_size=batch, limit=33))
    assert flat(limited) == retained[:33]


def test_query_pages_by_text_keys(client: MilvusClient) -> None:
    client.create_collection(
        "texts", dimension=2, id_type="string", max_length=16, metric_type="L2", consistency_level="Strong"
    )
    keys = ['a"b', "a", "é", "z\\", "b'c", ""]
    client.insert("texts", [{"id": key, "vector": [0.0, 1.0]} for key in keys])
    found = pages(client.query_iterator("texts", filter='id >= ""', batch_size=2))
    assert flat(found) == sorted(keys)
    client.drop_collection("texts")


def test_refusals(client: MilvusClient, rows: Rows) -> None:
    def refused(text: str, **params: Any) -> None:
        with pytest.raises(MilvusException, match=text):
            client.search("c", [QUERY], anns_field="l2", limit=3, **params)

    refused("both iterator and search_iter_v2 must be set in the SDK", search_iter_v2=True)
    refused("batch size is required", search_iter_v2=True, iterator=True)
    paged = {"search_iter_v2": True, "iterator": True, "search_iter_batch_size": 10}
    refused("invalid token format", search_iter_id="not/one", **paged)
    refused("Setting an offset is not permitted when using a search iterator v2", offset=3, **paged)
    refused("(?i)groupBy", group_by_field="name", **paged)
    refused("batch size is invalid", **{**paged, "search_iter_batch_size": 16385})
    refused(
        "collection id:7 in the request is not consistent to that in the search context", collection_id=7, iterator=True
    )
