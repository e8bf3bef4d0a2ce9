"""Grouped and hybrid searches over several shards and segments, called directly and through the codec."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from elanus.model.requests import FunctionScore, HybridSearchRequest, SearchReply, SearchRequest
from elanus.model.schema import FunctionSchema
from elanus.model.types import DataType
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import STRONG, Client, python_values, row


def hits_of(reply: SearchReply) -> list[tuple[Any, Any]]:
    """Return the group and key of each hit."""
    (groups,) = reply.groups
    return list(zip(python_values(groups.column), python_values(reply.keys), strict=True))


@pytest.mark.parametrize("shards", [1, 3])
def test_strict_groups_are_filled_across_segments(composed: Callable[..., World], shards: int) -> None:
    """The remaining members of the best groups are not among any segment's nearest rows."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=shards)
        # Each segment's own groups are near; groups 0 and 1 are far in all but the first segment.
        for segment in range(3):
            own = [row(100 * segment + at, value=0 if segment == 0 else 10 * segment + at) for at in range(9)]
            far = [row(500 + 10 * segment + at, value=at % 2) for at in range(2)]
            await client.insert(own if segment else [row(at, value=at % 2) for at in range(2)])
            await client.insert(far)
            if segment < 2:
                await client.flush()
        params = {"group_by_field": "value", "group_size": "3", "strict_group_size": "true"}
        reply = await client.search_reply([0.0, 0.0], 2, params=params)
        assert hits_of(reply) == [(0, 0), (0, 500), (0, 510), (1, 1), (1, 501), (1, 511)]
        assert [groups.field.name for groups in reply.groups] == ["value"]
        loose = await client.search_reply([0.0, 0.0], 2, params={**params, "strict_group_size": "false"})
        assert hits_of(loose)[0] == (0, 0)

    composed(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("shards", [1, 3])
def test_members_of_strict_groups_are_the_nearest_of_all(composed: Callable[..., World], shards: int) -> None:
    """This includes members in segments that have enough other groups with nearer rows."""
    rng = np.random.default_rng(7)
    positions = rng.permutation(240).reshape(3, 80)
    value_of = dict(enumerate(rng.integers(0, 12, 240).tolist()))

    def expected(at: int, limit: int) -> list[tuple[int, int]]:
        groups: dict[int, list[int]] = {}
        for position in sorted(range(240), key=lambda position: abs(position - at - 0.25)):
            groups.setdefault(value_of[position], []).append(position)
        return [(value, position) for value, members in [*groups.items()][:limit] for position in members[:3]]

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=shards)
        for segment in positions.tolist():
            await client.insert([row(at, value_of[at], vector=[float(at), 0.0]) for at in segment])
            await client.flush()
        params = {"group_by_field": "value", "group_size": "3", "strict_group_size": "true"}
        for at, limit in itertools.product((0, 70, 200), (1, 4, 11, 20)):
            reply = await client.search_reply([at + 0.25, 0.0], limit, params=params)
            assert hits_of(reply) == expected(at, limit)

    composed(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("shards", "size"), [(1, 2), (2, 1)])
def test_group_pages_are_consistent_under_ties(composed: Callable[..., World], shards: int, size: int) -> None:
    """Pages are slices of one ranking, although rows are not stored in key order."""
    positions = {key: (key % 3, key) for key in range(300)}
    groups: dict[int, list[int]] = {}
    for key in sorted(positions, key=positions.__getitem__):
        groups.setdefault(key % 40, []).append(key)
    expected = [(group, key) for group, keys in groups.items() for key in keys[:size]]

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=shards)
        await client.insert([row(key, key % 40, vector=[float(key % 3), 0.0]) for key in reversed(positions)])
        params = {"group_by_field": "value", "group_size": str(size), "strict_group_size": "true"}
        found: list[tuple[Any, Any]] = []
        for offset in range(0, 40, 7):
            reply = await client.search_reply([0.0, 0.0], 7, params=params | {"offset": str(offset)})
            found += hits_of(reply)
        assert found == expected

    composed(scenario)


def test_null_is_a_group(composed: Callable[..., World]) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert([row(at, name=[None, "a", ""][at % 3]) for at in range(9)])
        reply = await client.search_reply([0.0, 0.0], 5, params={"group_by_field": "name"})
        assert hits_of(reply) == [(None, 0), ("a", 1), ("", 2)]

    composed(scenario)


@pytest.mark.parametrize("seed", range(5))
def test_hybrid_search_uses_one_read_timestamp(
    composed: Callable[..., World], seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All rows are upserted concurrently; both sub-searches must see the same version."""

    def single(at: float) -> SearchRequest:
        queries = np.array([[at, 0.0]], np.float32)
        return SearchRequest(collection="c", queries=queries, query_type=DataType.FLOAT_VECTOR, params={"topk": "10"})

    hybrid = HybridSearchRequest(
        collection="c",
        requests=(single(0.0), single(19.0)),
        rank_params={"limit": "20"},
        output_fields=("value",),
        consistency=STRONG,
    )

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert([row(at, value=0) for at in range(20)])
        # Offload each search so that writes can interleave.
        monkeypatch.setattr(world.process.streaming._execution, "inline_us_max", 0.0)

        async def write() -> None:
            for version in range(1, 6):
                await client.upsert([row(at, value=version) for at in range(20)])

        async def read() -> None:
            for _ in range(8):
                reply = await client.proxy.hybrid_search(hybrid)
                assert sorted(python_values(reply.keys)) == list(range(20))
                assert len(set(python_values(reply.fields[0].column))) == 1

        await asyncio.gather(write(), read())

    composed(scenario, seed=seed)


def test_hybrid_search_over_shards_with_field_based_ranker(composed: Callable[..., World]) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=3)
        await client.insert([row(at, value=at) for at in range(12)])
        params = {"reranker": "decay", "function": "exp", "origin": "7", "scale": "1"}
        queries = np.array([[0.0, 0.0]], np.float32)
        reply = await client.proxy.hybrid_search(
            HybridSearchRequest(
                collection="c",
                requests=(
                    SearchRequest(
                        collection="c", queries=queries, query_type=DataType.FLOAT_VECTOR, params={"topk": "12"}
                    ),
                ),
                rank_params={"limit": "2", "offset": "1"},
                function_score=FunctionScore((FunctionSchema(0, "f", 3, "", ("value",), (), params),)),
                consistency=STRONG,
            )
        )
        scores = {at: (1 - 2 * np.arctan(at * at) / np.pi) * 0.5 ** abs(at - 7) for at in range(12)}
        assert python_values(reply.keys) == sorted(scores, key=lambda at: -scores[at])[1:3]
        assert reply.fields == ()

    composed(scenario)
