"""Reads of JSON paths in a cluster, and under the row policies and limits that guard a read of fields."""

from __future__ import annotations

import pytest

from elanus.model.requests import BucketLevel, ChainOperation, FunctionChain, QueryRequest
from elanus.search.merging import aggregate
from elanus.testing.client import Client, python_values, row
from elanus.testing.harness.cluster import ClusterWorld, play_cluster
from elanus.testing.harness.standalone import World, play
from tests.row_security.reference import RefusedError, Server

ROWS = [row(key, name=("ada", "bo")[key % 2], day=key % 4) for key in range(12)]


@pytest.mark.slow
def test_a_cluster_computes_on_paths() -> None:
    params = {"function": "exp", "origin": 0, "scale": 1}
    decay = ChainOperation(
        name="map", function="decay", arguments=("day",), outputs=("$score",), function_params=params
    )
    grouped = QueryRequest(collection="c", output_fields=("day",), params={"group_by_fields": "day"})

    async def scenario(world: ClusterWorld) -> None:
        client = Client(world)
        await client.create(dynamic=True, shard_count=2)
        await client.insert(ROWS)
        reads = [
            lambda: client.query("", ("sum(day)",)),
            lambda: client.proxy.query(grouped),
            lambda: client.search([0, 0], params={"group_by_fields": "name,day"}),
            lambda: client.search([0, 0], aggregation=(BucketLevel(fields=("day",), size=2),)),
            lambda: client.search([0, 0], chains=(FunctionChain(3, (decay,)),)),
        ]
        assert len(await client.search([0, 0], params={"group_by_field": "day", "order_by_fields": "day"})) == 4
        assert python_values((await client.query("", ("sum(id)",))).fields[0].column) == [66]
        total, *_ = [await read() for read in reads]
        assert python_values(total.fields[0].column) == [b"18"]

    play_cluster(scenario)


def test_row_policies_and_the_limit_on_groups_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aggregate, "QUERY_GROUP_COUNT_MAX", 3)
    query = {"groupByFields": ["day"], "outputFields": ["day", "sum(day)"]}
    facets = {"data": [[0, 0]], "searchAggregation": {"fields": ["day"], "size": 9}}

    async def scenario(world: World) -> None:
        client, server = Client(world), Server(world)
        await client.create(dynamic=True, shard_count=2)
        await client.insert(ROWS)
        with pytest.raises(RefusedError, match="more than 3 groups"):
            await server.post("entities/query", **query)
        await server.protect()
        await server.add_policy("own", "name == $current_principal")
        groups = await server.post("entities/query", rlsPrincipal="bo", **query)
        assert groups == [{"day": 1, "sum(day)": 3}, {"day": 3, "sum(day)": 9}]
        (result,) = await server.post("entities/search", rlsPrincipal="bo", **facets)
        assert [bucket["key"][0]["value"] for bucket in result["buckets"]] == [1, 3]

    play(scenario)
