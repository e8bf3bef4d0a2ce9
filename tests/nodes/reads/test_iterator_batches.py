"""Iterator batches checked against a list: each row appears once, in order and as of one read timestamp, for any
history and batch size.
"""

from __future__ import annotations

from itertools import chain
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from elanus.model.requests import SearchReply
from elanus.testing.client import REPEATED_KEYS
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import Client, at, python_values, row, run

KEYS = st.integers(0, 59)
SOME = st.sets(KEYS, min_size=1, max_size=25).map(sorted)
WRITES = st.lists(
    st.one_of(
        st.tuples(st.just("insert"), SOME),
        st.tuples(st.just("upsert"), SOME),
        st.tuples(st.just("delete"), SOME),
        st.just(("flush", [])),
    ),
    min_size=1,
    max_size=8,
)
MIDST = 29.5
"""The query's position. Keys are pairwise equidistant from it, and the smaller key comes first."""


async def write(client: Client, retained: set[int], step: tuple[str, list[int]]) -> None:
    kind, keys = step
    match kind:
        case "insert":
            # An existing key is stored twice but read once.
            await client.insert([row(key) for key in keys])
            retained.update(keys)
        case "upsert":
            await client.upsert([row(key) for key in keys])
            retained.update(keys)
        case "delete":
            await client.delete_ids(keys)
            retained.difference_update(keys)
        case _:
            await client.flush()


def by_distance(keys: set[int]) -> list[int]:
    return sorted(keys, key=lambda key: (abs(key - MIDST), key))


async def search(client: Client, limit: int, **params: Any) -> SearchReply:
    return await client.search_reply([MIDST, 0], limit, params={key: str(value) for key, value in params.items()})


async def keys_of(client: Client, limit: int, **params: Any) -> list[int]:
    return python_values((await search(client, limit, **params)).keys)


async def iterated(client: Client, batch: int, retained: set[int], meanwhile: tuple[str, list[int]]) -> list[list[int]]:
    """Return the batches of a search iterator, applying another write after the first batch."""
    pages: list[list[int]] = []
    params: dict[str, Any] = {"iterator": True, "search_iter_v2": True, "search_iter_batch_size": batch}
    consistency: dict[str, Any] = {}
    while True:
        sent = {key: str(value) for key, value in params.items()}
        reply = await client.search_reply([MIDST, 0], batch, params=sent, **consistency)
        pages.append(python_values(reply.keys))
        if len(pages) == 1:
            consistency = {"consistency": at(reply.session_timestamp)}
            await write(client, retained, meanwhile)
        params |= {"search_iter_id": reply.iterator_token, "search_iter_last_bound": reply.iterator_last_bound}
        if not pages[-1]:
            return pages


async def queried(client: Client, batch: int) -> list[list[int]]:
    """Return the batches of a query iterator, each starting above the previous batch's keys."""
    pages: list[list[int]] = [[-1]]
    while pages[-1]:
        pages.append(await client.ids(f"id > {pages[-1][-1]}", limit=batch, iterator=True))
    return pages[1:]


@pytest.mark.extended
@settings(max_examples=25, suppress_health_check=[HealthCheck.too_slow])
@example(steps=[("insert", [30, 40]), ("insert", [19, 29])], batch=1, meanwhile=("delete", [0]), shards=1)
@given(steps=WRITES, batch=st.integers(1, 12), meanwhile=WRITES.map(lambda steps: steps[0]), shards=st.integers(1, 2))
def test_pages_hold_every_row_once(
    steps: list[tuple[str, list[int]]], batch: int, meanwhile: tuple[str, list[int]], shards: int
) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=shards, properties=REPEATED_KEYS)
        retained: set[int] = set()
        for step in steps:
            await write(client, retained, step)
        everything, nearest = sorted(retained), by_distance(retained)
        assert await keys_of(client, 100) == nearest
        for start in range(0, len(retained) + batch, batch):
            assert await keys_of(client, batch, offset=start) == nearest[start : start + batch]
            assert await client.ids(limit=batch, offset=start) == everything[start : start + batch]
        pages = await queried(client, batch)
        assert list(chain.from_iterable(pages)) == everything
        pages = await iterated(client, batch, retained, meanwhile)
        assert {len(page) for page in pages[:-2]} <= {batch}
        assert list(chain.from_iterable(pages)) == nearest
        assert await keys_of(client, 100) == by_distance(retained)

    run(scenario, Options())
