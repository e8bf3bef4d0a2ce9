"""A bound plan returns what the whole plan does, for new vectors and keys and after every change of its shard."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest

from elanus.model.requests import QueryRequest, SearchReply, SearchRequest
from elanus.model.statements import PlainRows
from elanus.model.types import DataType
from elanus.nodes.streaming import bound_reads
from elanus.nodes.streaming.shard import Shard
from elanus.quotas.rates import Quota
from elanus.search.plan import bound
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import Client, python_values, row, rows, run
from tests.nodes.reads.test_read_plan import BOUNDED, NO_MERGES, Player, awaiting, draw_steps, mutate

FIELDS = ("value", "name")


def search_request(x: float, limit: int = 3, text: str = "") -> SearchRequest:
    return SearchRequest(
        collection="c",
        queries=np.array([[x, 0.0]], np.float32),
        query_type=DataType.FLOAT_VECTOR,
        params={"topk": str(limit)},
        filter=text,
        output_fields=FIELDS,
        consistency=BOUNDED,
    )


def as_rows(reply: Any) -> Any:
    """Return the names, rows, keys and scores of a reply of either form."""
    if isinstance(reply, PlainRows):
        return list(reply.names), reply.rows or [], list(reply.keys), list(reply.scores)
    values = list(zip(*(python_values(one.column) for one in reply.fields), strict=True))
    hits = (python_values(reply.keys), reply.scores.tolist()) if isinstance(reply, SearchReply) else ([], [])
    return [one.field.name for one in reply.fields], values, *hits


async def compare(world: World, request: SearchRequest | QueryRequest) -> bool:
    """Check the request's inline reply against the awaited one, and return whether a bound plan gave it."""
    proxy: Any = world.process.proxy
    is_search = isinstance(request, SearchRequest)
    inline = proxy.read_inline(Quota.SEARCH if is_search else Quota.QUERY, request)
    with awaiting(world):
        expected = await (proxy.search if is_search else proxy.query)(request)
    assert inline is None or as_rows(inline) == as_rows(expected), request
    return isinstance(inline, PlainRows)


def play(seed: int) -> float:
    """Return the share of a random history's reads that bound plans answered."""
    rng, were_bound = random.Random(seed), []

    async def scenario(world: World) -> None:
        player = Player(world)
        await player.client.create(shard_count=rng.randint(1, 2), properties=NO_MERGES)
        await player.client.insert(rows(range(6)))
        for step in draw_steps(rng):
            player.turn += 1
            await player.step(step)
            await player.client.query("id in [0]")  # which sends the deletes, and checks the term
            for _ in range(3):
                fields = (*FIELDS, "extra") if player.has_extra else FIELDS
                text = f"id in {rng.sample(range(13), rng.randint(1, 3))}"
                query = QueryRequest(collection="c", filter=text, output_fields=fields, consistency=BOUNDED)
                search = search_request(rng.randrange(24) / 2, text=rng.choice(("", "value % 2 == 0")))
                were_bound.extend([await compare(world, query), await compare(world, search)])

    run(scenario, Options(), seed=seed)
    return sum(were_bound) / len(were_bound)


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, *[pytest.param(one, marks=pytest.mark.extended) for one in range(6, 60, 6)]])
def test_bound_plans_equal_whole_plans_on_random_histories(first: int) -> None:
    assert np.mean([play(seed) for seed in range(first, first + 6)]) > 0.4


async def after_a_write(world: World, client: Client) -> None:
    await client.insert(rows(range(4)))
    assert await compare(world, search_request(9))
    await client.insert(rows([9]))
    assert await compare(world, search_request(9))


async def after_a_release(world: World, client: Client) -> None:
    await client.insert(rows(range(4)))
    assert await compare(world, search_request(1))
    await client.flush()
    await world.settle()
    (shard,) = world.process.streaming.shards()
    assert not shard.bound_plans, "a plan holds rows that the shard has released"


async def with_a_tie_at_the_limit(world: World, client: Client) -> None:
    await client.insert([{**row(key), "vector": [1.0, 0.0]} for key in (9, 8, 7, 6, 5)])
    await client.query("id in [0]")
    await compare(world, search_request(1, limit=2))


async def with_a_repeated_key(world: World, client: Client) -> None:
    await client.insert(rows(range(4)))
    await client.insert(rows([1], 5))
    await client.query("id in [0]")
    await compare(world, QueryRequest(collection="c", filter="id in [1]", output_fields=FIELDS, consistency=BOUNDED))


async def after_an_unload(world: World, client: Client) -> None:
    await client.insert(rows(range(4)))
    await client.flush()
    await world.settle()
    await client.query("id in [0]")
    request = QueryRequest(collection="c", filter="id in [1]", output_fields=FIELDS, consistency=BOUNDED)
    assert world.process.proxy.read_inline(Quota.QUERY, request).rows == [(0, "n1", 1)]
    (node,) = world.process.query.values()
    node._unload(*node.held)  # as for a damaged file
    assert world.process.proxy.read_inline(Quota.QUERY, request) is None


async def after_the_term_check_has_aged(world: World, client: Client) -> None:
    await client.insert(rows(range(4)))
    await client.query("id in [0]")
    assert await compare(world, search_request(1))
    await world.process.runtime.clock.sleep(6.0)
    assert world.process.proxy.read_inline(Quota.SEARCH, search_request(1)) is None


GUARDS = {
    after_a_write: (Shard, "advance_to", "self.bound_plans.clear()", "pass"),
    after_a_release: (Shard, "_retire", "self.bound_plans.clear()", "pass"),
    with_a_tie_at_the_limit: (bound.BoundSearch, "locate", "scores[-1] == scores[-2]", "False"),
    with_a_repeated_key: (bound, "merge_locations", "len(set(map(_KEY, found))) < len(found)", "False"),
    after_an_unload: (bound.BoundLookup, "locate", "segment.plans is None", "False"),
    after_the_term_check_has_aged: (bound_reads.BoundReader, "_find_plan", "if owned.delegator.", "if 0 and owned."),
}


@pytest.mark.parametrize("guarded", GUARDS, ids=lambda one: one.__name__)
def test_each_guard_is_needed(guarded: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.query("id in [0]")
        await guarded(world, client)

    run(scenario)
    mutate(monkeypatch, *GUARDS[guarded])
    with pytest.raises(AssertionError):
        run(scenario)
