"""Options mean the same in every kind of read, and a result that cannot be represented is an error."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from pymilvus import AnnSearchRequest, DataType, MilvusClient, MilvusException, RRFRanker
from pymilvus.grpc_gen import common_pb2, milvus_pb2

from elanus.model.columns import Column
from elanus.model.errors import BadParameterError
from elanus.model.reads import Aggregate, Aggregation, QueryResult
from elanus.search.merging.aggregate import finalize_aggregates, merge_aggregates

pytestmark = pytest.mark.slow

QUERY = [1.0, 0.0]
LARGE = 2**62


@pytest.fixture(scope="module")
def name(client: MilvusClient) -> str:
    """Twelve rows in three groups; the first six are flushed."""
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("meta", DataType.JSON)
    schema.add_field("large", DataType.INT64)
    schema.add_field("at", DataType.TIMESTAMPTZ)
    index = client.prepare_index_params("v", index_type="FLAT", metric_type="L2")
    client.create_collection("options", schema=schema, index_params=index, consistency_level="Strong")
    rows = [
        {"id": n, "v": [1.0, n], "meta": {"a": {"doc": n % 3}}, "extra": {"doc": f"d{n % 3}"}}
        | {"large": LARGE, "at": f"2026-01-01T{n:02}:00:00Z"}
        for n in range(12)
    ]
    client.insert("options", rows[:6])
    client.flush("options")
    client.insert("options", rows[6:])
    return "options"


def found(client: MilvusClient, name: str, kind: str, filter: str = "", **options: Any) -> list[int]:
    if kind == "query":
        return sorted(row["id"] for row in client.query(name, filter, limit=12, **options))
    if kind == "search":
        hits = client.search(name, [QUERY], filter=filter, limit=12, **options)
    else:
        one = AnnSearchRequest([QUERY], "v", {}, limit=12, expr=filter)
        hits = client.hybrid_search(name, [one], RRFRanker(), limit=12, **options)
    return sorted(hit["id"] for hit in hits[0])


@pytest.mark.parametrize("kind", ["search", "hybrid"])
@pytest.mark.parametrize("path", ['meta["a"]["doc"]', 'extra["doc"]', '$meta["extra"]["doc"]'])
def test_group_by_field_may_be_a_json_path(client: MilvusClient, name: str, kind: str, path: str) -> None:
    assert found(client, name, kind, group_by_field=path) == [0, 1, 2]


@pytest.mark.parametrize("path", ['large["a"]', 'meta["a"', 'meta["a"] or id > 0'])
def test_group_by_field_rejects_what_is_no_json_path(client: MilvusClient, name: str, path: str) -> None:
    with pytest.raises(MilvusException) as error:
        found(client, name, "search", group_by_field=path)
    assert error.value.code == 1100


@pytest.mark.parametrize(
    ("options", "filter", "expected"),
    [
        ({"timezone": "Asia/Tokyo"}, "at < ISO '2026-01-01T11:00:00'", [0, 1]),
        ({"ignore_growing": "true"}, "id > 3", [4, 5]),
        ({"group_by_field": "meta", "json_path": 'meta["a"]["doc"]', "json_type": "Int64"}, "", [0, 1, 2]),
        ({"group_by_fields": "large,at"}, "id < 4", [0, 1, 2, 3]),
        ({"group_by_fields": "large"}, "", [0]),
    ],
)
def test_options_of_a_hybrid_search_reach_its_searches(
    client: MilvusClient, name: str, options: dict[str, str], filter: str, expected: list[int]
) -> None:
    """Sent as a bare message: each SDK passes on a different subset of these."""
    placeholder = common_pb2.PlaceholderValue(tag="$0", type=101, values=[np.array(QUERY, "<f4").tobytes()])
    one = milvus_pb2.SearchRequest(
        dsl=filter,
        nq=1,
        placeholder_group=common_pb2.PlaceholderGroup(placeholders=[placeholder]).SerializeToString(),
        search_params=[{"key": "topk", "value": "12"}],
    )
    params = [{"key": key, "value": value} for key, value in {"limit": "12", **options}.items()]
    request = milvus_pb2.HybridSearchRequest(collection_name=name, requests=[one], rank_params=params)
    reply = client._get_connection()._stub.HybridSearch(request)
    assert (reply.status.reason, sorted(reply.results.ids.int_id.data)) == ("", expected)


@pytest.mark.parametrize("kind", ["query", "search", "hybrid"])
def test_boolean_literals_are_predicates(client: MilvusClient, name: str, kind: str) -> None:
    expected = {"false": [], "id < 2 and false": [], "id < 2 and TRUE": [0, 1], "false or id == 7": [7]}
    expected |= {"true": list(range(12)), "id < 2 or true": list(range(12)), "not (id > 0 and true)": [0]}
    assert {filter: found(client, name, kind, filter) for filter in expected} == expected


def test_a_delete_with_the_filter_false_deletes_nothing(client: MilvusClient, name: str) -> None:
    client.delete(name, filter="id >= 0 and false")
    assert len(found(client, name, "query")) == 12


@pytest.mark.parametrize("filter", ["id < 2", "id in [0, 6]", "id < 4"], ids=["segment", "merge", "wraps to zero"])
def test_an_overflowing_sum_is_an_error(client: MilvusClient, name: str, filter: str) -> None:
    assert client.query(name, "id == 0", output_fields=["sum(large)"])[0]["sum(large)"] == LARGE
    with pytest.raises(MilvusException, match="overflows Int64"):
        client.query(name, filter, output_fields=["sum(large)"])


def test_sums_are_exact_up_to_the_limits_of_int64() -> None:
    def total(*values: int) -> int:
        aggregation = Aggregation((), (Aggregate("sum", 101),))
        parts = [
            QueryResult(row_count=1, groups=(Column(np.array([one], np.int64)),), read_timestamp=1) for one in values
        ]
        return int(finalize_aggregates(merge_aggregates(parts, aggregation), aggregation)[1][0].values[0])

    assert (total(2**63 - 2, 1), total(-(2**63) + 1, -1)) == (2**63 - 1, -(2**63))
    for values in ((2**63 - 1, 1), (-(2**63), -1)):
        with pytest.raises(BadParameterError):
            total(*values)


def test_milvus_backup_is_told_to_use_elanus_backup(client: MilvusClient) -> None:
    stub = client._get_connection()._stub
    refused = stub.Connect(milvus_pb2.ConnectRequest(client_info={"sdk_type": "BackupToolCustomSDK"})).status
    assert refused.code
    assert "elanus backup" in refused.reason


def test_a_batch_call_without_items_is_rejected(client: MilvusClient) -> None:
    stub = client._get_connection()._stub
    assert stub.BatchDescribeCollection(milvus_pb2.BatchDescribeCollectionRequest()).status.code == 1100


def test_a_hybrid_search_shows_timestamps_in_its_timezone(client: MilvusClient, name: str) -> None:
    one = AnnSearchRequest([QUERY], "v", {}, limit=1, expr="id == 0")
    ((hit,),) = client.hybrid_search(name, [one], RRFRanker(), limit=1, output_fields=["at"], timezone="Asia/Tokyo")
    assert hit["at"] == "2026-01-01T09:00:00+09:00"
