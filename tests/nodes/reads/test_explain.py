"""EXPLAIN ANALYZE returns the read's own results, and a profile of what ran on every node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import numpy as np
import pytest
from msgspec.structs import replace

from elanus.base.telemetry import profile
from elanus.base.telemetry.profile import Stage
from elanus.model.requests import HybridSearchRequest, QueryReply, QueryRequest, SearchReply, SearchRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.protocols.explain import ReadRequest
from elanus.nodes.proxy.explain import advice
from elanus.nodes.proxy.proxy import Proxy
from elanus.testing.harness.cluster import ClusterOptions, play_cluster
from elanus.testing.harness.standalone import Options, World, play
from tests.base.telemetry.test_profile import assert_consistent, ticking
from tests.nodes.node_calls import ID, STRONG, VALUE, Client, python_values, row, rows

pytestmark = pytest.mark.slow
WIDE = (ID, FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "64"}), VALUE)


@pytest.fixture(autouse=True)
def clock_that_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every stage a duration, since virtual time stands still while a node computes."""
    recording, now_s = profile._Recording, ticking()
    monkeypatch.setattr(profile, "_Recording", lambda _: recording(now_s))


def search(vector: Any, k: int = 5, params: dict[str, str] | None = None, **more: Any) -> SearchRequest:
    return SearchRequest(
        collection="c",
        queries=np.array(vector, np.float32, ndmin=2),
        query_type=DataType.FLOAT_VECTOR,
        params={"topk": str(k), **(params or {})},
        **{"consistency": STRONG, **more},
    )


def query(filter: str, *outputs: str, **params: str) -> QueryRequest:
    return QueryRequest(collection="c", filter=filter, output_fields=outputs, params=params, consistency=STRONG)


def content(reply: SearchReply | QueryReply) -> list[Any]:
    columns = [python_values(one.column) for one in reply.fields]
    return columns if isinstance(reply, QueryReply) else [python_values(reply.keys), reply.scores.tolist(), *columns]


async def plainly(client: Client, request: ReadRequest) -> SearchReply | QueryReply:
    if isinstance(request, QueryRequest):
        return await client.proxy.query(request)
    if isinstance(request, HybridSearchRequest):
        return await client.proxy.hybrid_search(request)
    return await client.proxy.search(request)


def total(root: Stage, name: str, detail: str) -> int:
    return sum(one.details[detail] for one in root.named(name))


def on_cluster(scenario: Callable[[Any], Any]) -> None:
    play_cluster(scenario, ClusterOptions(compacts=False))


def on_server(scenario: Callable[[Any], Any]) -> None:
    play(scenario, Options(compacts=False))


@pytest.mark.parametrize("run", [on_server, on_cluster])
def test_explain_returns_the_same_results_and_its_stages_add_up(run: Callable[[Any], None]) -> None:
    reads: list[ReadRequest] = [
        search([7, 0], output_fields=("name",)),
        search([[7, 0], [30, 0]], filter="value >= 20 and name != 'n777777'"),
        search([7, 0], params={"group_by_field": "name"}),
        search([7, 0], params={"offset": "2", "params": '{"radius": 30}'}),
        HybridSearchRequest(
            collection="c",
            requests=(search([1, 0]), search([20, 0], filter="value < 21")),
            rank_params={"limit": "4"},
            consistency=STRONG,
        ),
        query("value < 12", "name"),
        query("value > 3", "count(*)"),
        query("id in [1, 25]", "value"),
        query("", "value", limit="3"),
    ]

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        for first in (0, 10, 20):
            await client.insert([row(number, number) for number in range(first, first + 10)])
            await client.flush()
        await client.insert([row(number, number) for number in range(30, 40)])
        await client.delete_ids([8, 31, *range(100, 10_000)])  # So many are sent by a call.
        await world.sleep(2)
        profiles = []
        for request in reads:
            explained = await client.proxy.explain(request)
            assert content(explained.reply) == content(await plainly(client, request))
            assert_consistent(explained.profile)
            assert b"777777" not in explained.encoded_profile
            profiles.append(explained.profile)
        plain, filtered, _, _, hybrid, scalar, *_ = profiles
        assert {one.node.rstrip(" 0123456789") for one in plain.walk()} == {"", "proxy", "streaming node", "query node"}
        assert (len(plain.named("shard")), len(plain.named("segment"))) == (2, 8)
        assert (total(plain, "segment", "rows"), total(plain, "vector_search", "scanned")) == (40, 38)
        assert (total(filtered, "prune", "pruned"), total(filtered, "filter", "passed")) == (4, 19)
        assert total(filtered, "vector_search", "scanned") == 2 * 19
        assert {one.details["field"] for one in filtered.named("predicate")} == {"value", "name"}
        assert (hybrid.name, len(hybrid.named("shard")), total(hybrid, "rerank", "candidates")) == (
            "hybrid_search",
            4,
            10,
        )
        assert scalar.details["rows"] == total(scalar, "filter", "passed") == 11

    run(scenario)


def test_the_profile_names_strategies_and_indexes_and_the_advice_follows_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(advice, "ROWS_MIN", 1000)
    monkeypatch.setattr(advice, "SHARE_MIN", 0.001)
    monkeypatch.setattr(advice, "WAIT_MS_MIN", 1e9)
    vectors = np.random.default_rng(0).standard_normal((6000, 64), np.float32)
    one_list = {"params": '{"nprobe": 1}'}

    async def scenario(world: World) -> None:
        async def explained(request: ReadRequest) -> tuple[dict[str, Any], Stage, list[tuple[str, str]]]:
            found = await client.proxy.explain(request)
            (searched,) = found.profile.named("vector_search")
            return searched.details, found.profile, [(one.kind, one.field) for one in found.advice]

        client = Client(world, fields=WIDE)
        await client.create(index_type="IVF_FLAT")
        await client.insert([{"id": n, "vector": vector, "value": n % 1000} for n, vector in enumerate(vectors)])
        searched, _, advised = await explained(search(vectors[0]))
        assert searched["strategy"] in ("sq8 scan", "scan")  # The latter until the kernel is ready.
        assert (searched["scanned"], advised) == (6000, [("flush", "vector")])
        await client.flush()
        await client.wait_indexed()
        await world.settle()
        searched, _, advised = await explained(search(vectors[0], params=one_list))
        assert searched.items() >= {"strategy": "ivf", "index": "IVF_FLAT", "params": {"nprobe": 1}}.items()
        assert (searched["candidates"], advised) == (5, [])

        selective = search(vectors[0], filter="value in [7, 9]")
        searched, root, advised = await explained(selective)
        assert (searched["strategy"], searched["scanned"], advised) == ("scan", 12, [("scalar_index", "value")])
        assert root.named("filter")[0].details == {"rows": 6000, "passed": 12, "selectivity": 0.002, "cached": False}
        _, root, advised = await explained(selective)
        assert (root.named("filter")[0].details["cached"], advised) == (True, [])

        await client.index("value", {"index_type": "STL_SORT"})
        await client.wait_indexed()
        await world.settle()
        _, root, advised = await explained(replace(selective, filter="value in [8, 11]"))
        assert ([one.details["method"] for one in root.named("predicate")], advised) == (["STL_SORT"], [])
        _, _, advised = await explained(search(vectors[0], 2000, output_fields=("vector", "value")))
        assert advised == [("output_fields", "vector")]

    on_server(scenario)


def test_advice_needs_a_share_of_the_time() -> None:
    def spending(scan_ms: float) -> Stage:
        details = {"field": "value", "test": "Compare", "method": "scan", "rows": 50_000}
        scan = Stage(name="predicate", duration_ms=scan_ms, details=details)
        return Stage(name="query", duration_ms=10, children=(Stage(name="sealed", duration_ms=9, children=(scan,)),))

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(3)))
        reply = await client.query("value < 3")
        entry = await cast("Proxy", world.proxy)._cache.get(query(""))
        (provided,) = advice.advice_for(entry, spending(8), reply)
        assert (
            provided.message == "An index on `value` would spare up to 80% of the time: the filter scanned 50,000 rows."
        )
        assert advice.advice_for(entry, spending(1), reply) == ()

    on_server(scenario)
