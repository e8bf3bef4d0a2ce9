"""Searches that arrive together share reads, and each gets what it would have had alone."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from elanus.base.errors import ElanusError, OverloadedError
from elanus.model.caller import Caller
from elanus.model.requests import Consistency, SearchReply, SearchRequest
from elanus.model.row_policies import PutRowPolicyRequest, RowAction
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.proxy.reads import merged_searches
from elanus.testing.client import Client, python_values, row
from elanus.testing.harness.cluster import play_cluster
from elanus.testing.harness.standalone import play
from elanus.wire.dispatch import RpcDispatcher
from tests.support.plain_wire import make_dispatcher

BURST = 60
OWN = "name == $current_principal"
VARIANTS: dict[str, list[Any]] = {
    "principal": ["ada", "bo"],
    "partitions": [("odd",), ("even",)],
    "templates": [{"least": 3}, {"least": 40}, {"least": True}],
    "output_fields": [("value", "name"), ("vector",)],
    "params": [{"topk": "5"}, {"topk": "3", "offset": "2"}, {"topk": "70"}],
    "consistency": [Consistency(ConsistencyLevel.STRONG), Consistency(ConsistencyLevel.BOUNDED)],
}


async def fill(world: Any, shard_count: int) -> None:
    client = Client(world)
    await client.create(shard_count=shard_count, properties={"rls.enabled": "true"})
    await world.proxy.put_row_policy(
        PutRowPolicyRequest(collection="c", name="p", actions=(RowAction.SEARCH,), using=OWN)
    )
    for parity, partition in enumerate(("even", "odd")):
        await client.create_partition(partition)
        rows = [row(key, key, name=("ada", "bo")[key // 2 % 2]) for key in range(parity, 200, 2)]
        await client.insert(rows, partition=partition, skip_rls=True)
        if not parity:
            await client.flush()


def draw_request(rng: random.Random, varied: str) -> SearchRequest:
    """Return a search that may differ from the others in one respect. One in twelve is invalid."""
    choices = {name: rng.choice(values) if name == varied else values[0] for name, values in VARIANTS.items()}
    queries = np.array([[rng.uniform(0, 200), 1] for _ in range(rng.choice((1, 1, 3)))], np.float32)
    if rng.random() < 1 / 12:
        queries = rng.choice((queries[:, :1], queries * np.nan))
    return SearchRequest(
        collection="c", filter="value > {least}", queries=queries, query_type=DataType.FLOAT_VECTOR, **choices
    )


async def search(calls: RpcDispatcher, number: int, request: SearchRequest) -> Any:
    return await describe_outcome(calls.handle(Caller(connection_id=number % 7), "Search", request))


async def describe_outcome(searching: Awaitable[SearchReply]) -> Any:
    """Return a search's hits as plain values, or its error's code and message."""
    try:
        reply = await searching
    except ElanusError as error:
        return error.code, error.message
    fields = {field.field.name: python_values(field.column) for field in reply.fields}
    return reply.counts.tolist(), python_values(reply.keys), reply.scores.tolist(), fields


def open_dispatcher(world: Any) -> RpcDispatcher:
    async def admit(*_: Any) -> None:
        """No quota is set, and the cluster's codec cannot carry this method's untyped request."""

    proxy = world.proxy
    proxy.admit = admit
    return make_dispatcher(proxy, world.process.runtime, report=pytest.fail)


def play_bursts(seed: int, respects: list[str]) -> None:
    async def scenario(world: Any) -> None:
        rng = random.Random(seed)
        await fill(world, 1 + seed % 2)
        calls = open_dispatcher(world)
        for varied in respects:
            requests = [draw_request(rng, varied) for _ in range(BURST)]
            alone = [await search(calls, 0, request) for request in requests]
            merged_before = merged_searches._MERGED.value
            tasks = [asyncio.ensure_future(search(calls, *pair)) for pair in enumerate(requests)]
            for _ in range(10):
                await asyncio.sleep(0)
                rng.choice(tasks).cancel()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
            for task, outcome, expected in zip(tasks, outcomes, alone, strict=True):
                assert task.cancelled() or outcome == expected, f"a search of varied {varied} got another answer"
            assert merged_searches._MERGED.value > merged_before + BURST // 6

    (play_cluster if seed % 4 > 1 else play)(scenario, seed=seed, check=None)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 8))])
def test_each_search_gets_its_own_answer(seed: int) -> None:
    play_bursts(seed, list(VARIANTS))


DIFFER_IN_QUERIES = merged_searches.differ_in_queries
MUTANTS = {
    "principal": ("have_same_rows", lambda *_: True),
    "templates": ("have_same_values", lambda *_: True),
    "partitions": (
        "differ_in_queries",
        lambda read, other: DIFFER_IN_QUERIES(read, replace(other, partition_ids=read.partition_ids)),
    ),
}


@pytest.mark.parametrize("varied", MUTANTS)
def test_merge_across_a_difference_is_detected(varied: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merged_searches, *MUTANTS[varied])
    with pytest.raises(AssertionError, match="got another answer"):
        play_bursts(0, [varied])


def test_merged_read_waits_for_the_newest_timestamp_of_its_members(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a lagging replica would answer a Session read without that session's writes."""
    search_together = merged_searches.SearchMerger._search_together
    timestamps: list[tuple[int, set[int]]] = []

    async def record(merger: Any, group: Any) -> Any:
        def run_read(entry: Any, read: Any) -> Any:
            timestamps.append((read.guarantee_timestamp, {member.read.guarantee_timestamp for member in group.members}))
            return merger._search(entry, read)

        return await search_together(merged_searches.SearchMerger(merger._runtime, run_read), group)

    async def scenario(world: Any) -> None:
        await fill(world, 1)
        calls, request = open_dispatcher(world), draw_request(random.Random(0), "")
        writes = [await Client(world).insert([row(key)], skip_rls=True) for key in range(200, 203)]
        await world.sleep(1)
        sessions = [Consistency(ConsistencyLevel.SESSION, write.timestamp) for write in writes] * 7
        await search(calls, 0, request)
        await asyncio.gather(*[search(calls, 0, replace(request, consistency=session)) for session in sessions])

    monkeypatch.setattr(merged_searches.SearchMerger, "_search_together", record)
    play(scenario, check=None)
    assert any(len(wanted) > 1 for _, wanted in timestamps)
    assert all(awaited == max(wanted) for awaited, wanted in timestamps)


def test_members_of_a_read_that_fails_run_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: Any) -> None:
        raise ElanusError("the merged answer is too large")

    async def scenario(world: Any) -> None:
        await fill(world, 1)
        calls, requests = open_dispatcher(world), [draw_request(random.Random(seed), "") for seed in range(20)]
        alone = [await search(calls, 0, request) for request in requests]
        assert await asyncio.gather(*[search(calls, *pair) for pair in enumerate(requests)]) == alone

    monkeypatch.setattr(merged_searches.SearchMerger, "_search_together", refuse)
    play(scenario, check=None)


def test_members_of_a_read_that_waited_too_long_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: Any) -> None:
        raise OverloadedError("the query node is overloaded")

    async def scenario(world: Any) -> None:
        await fill(world, 1)
        calls, request = open_dispatcher(world), draw_request(random.Random(0), "")
        caller = Caller(deadline_s=world.process.runtime.clock.monotonic_s() + 60)
        hurried = await asyncio.gather(*[describe_outcome(calls.handle(caller, "Search", request)) for _ in range(9)])
        patient = await asyncio.gather(*[search(calls, 0, request) for _ in range(9)])
        assert hurried[-1] == (8, "the query node is overloaded")
        assert patient == [hurried[0]] * 9

    monkeypatch.setattr(merged_searches.SearchMerger, "_search_together", refuse)
    play(scenario, check=None)
