"""Search iterators over tied distances, checked against a sorted list, with and without the proxy's cached iterator
state.
"""

from __future__ import annotations

from itertools import chain
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elanus.model.columns import Column
from elanus.model.errors import RequestError
from elanus.model.reads import ShardRead
from elanus.model.requests import CollectionRequest
from elanus.nodes.proxy.reads import search_iterator
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.reads.search_iterator import page_end
from elanus.testing.client import REPEATED_KEYS
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import Client, at, python_values, refused, row, rows, run

DISTANCES = st.lists(st.integers(0, 4), min_size=1, max_size=60)
"""The position of each row, by key; many are equal."""


async def iterated(client: Client, batch: int, **more: Any) -> list[list[int]]:
    """Return the keys of all batches, checking each batch's size and output fields."""
    pages: list[list[int]] = []
    params: dict[str, Any] = {"iterator": True, "search_iter_v2": True, "search_iter_batch_size": batch}
    moment: dict[str, Any] = {}
    while True:
        sent = {key: str(value) for key, value in params.items()}
        reply = await client.search_reply([0, 0], batch, params=sent, output_fields=("name",), **moment, **more)
        keys = python_values(reply.keys)
        if not keys:
            return pages
        assert python_values(reply.fields[0].column) == [f"n{key}" for key in keys]
        pages.append(keys)
        moment = {"consistency": at(reply.session_timestamp)}
        params |= {"search_iter_id": reply.iterator_token, "search_iter_last_bound": reply.iterator_last_bound}


@pytest.mark.parametrize("tie_size", [1, 3, 10])
def test_the_preview_does_not_change_the_ranking(tie_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search_iterator, "WINDOW_ROWS", 8 * search_iterator.PREVIEW_SHARE)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties=REPEATED_KEYS)
        await client.insert([row(key, vector=[float(key // tie_size), 0.0]) for key in range(15)])
        await client.insert([row(0, vector=[99.0, 0.0])])  # A repeated key, beyond the preview.
        assert await iterated(client, 3) == np.arange(15).reshape(5, 3).tolist()

    run(scenario)


def test_iterator_fails_after_truncate() -> None:
    """The client gets an error and the server keeps running."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(9)))
        request: dict[str, Any] = {"output_fields": ("name",)}
        params = {"iterator": "True", "search_iter_v2": "True", "search_iter_batch_size": "3"}
        page = await client.search_reply([0, 0], 3, params=params, **request)
        await world.proxy.truncate_collection(CollectionRequest(collection="c"))
        params |= {"search_iter_id": page.iterator_token, "search_iter_last_bound": str(page.iterator_last_bound)}
        request["consistency"] = at(page.session_timestamp)
        await refused(client.search_reply([0, 0], 3, params=params, **request), RequestError, "begin it again")

    run(scenario)


@pytest.mark.extended
@settings(max_examples=30, suppress_health_check=[HealthCheck.too_slow])
@given(
    places=DISTANCES,
    batch=st.integers(1, 9),
    stretch=st.integers(1, 12),
    flushed=st.integers(0, 60),
    shards=st.integers(1, 3),
    knows=st.booleans(),
)
def test_tied_rows_are_returned_once_each(
    places: list[int], batch: int, stretch: int, flushed: int, shards: int, knows: bool
) -> None:
    rows = [row(key, vector=[float(position), 0.0]) for key, position in enumerate(places)]
    rows = rows[::-1]

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=shards)
        await client.insert(rows[:flushed] or rows[:1])
        await client.flush()
        if rows[flushed:]:
            await client.upsert(rows[flushed:])
        await client.delete_ids([0])
        for least in (0, 7):
            nearest = sorted(range(max(least, 1), len(places)), key=lambda key: (places[key], key))
            pages = await iterated(client, batch, filter=f"id >= {least}")
            assert list(chain.from_iterable(pages)) == nearest
            assert {len(page) for page in pages[:-1]} <= {batch}

    forgets = patch.object(search_iterator.RankingWindowCache, "before", lambda *_: None)
    with patch.object(search_iterator, "WINDOW_ROWS", stretch):
        if knows:
            run(scenario, Options())
            return
        with forgets:
            run(scenario, Options())


def test_iterator_by_id_uses_vector_at_its_read_timestamp(monkeypatch: pytest.MonkeyPatch) -> None:
    """The row changes after its vector is read and before the search runs."""
    usual = Reader.search_read

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert([row(key) for key in range(6)])
        changes = iter([client.upsert([row(0, vector=[5.0, 0.0])])])

        async def search_read(self: Reader, *request: Any) -> ShardRead:
            for change in changes:
                await change
            return await usual(self, *request)

        monkeypatch.setattr(Reader, "search_read", search_read)
        assert await iterated(client, 2, ids=Column(np.array([0]))) == [[0, 1], [2, 3], [4, 5]]

    run(scenario, Options())


def test_page_end_is_representable_as_float32() -> None:
    """Clients store the position as a float32."""
    for begin in (0, 5, 1 << 24, (1 << 24) + 2, 1 << 30):
        end = page_end(begin, 3)
        assert end >= begin + 3
        assert end - begin <= 3 + (begin >> 23)
