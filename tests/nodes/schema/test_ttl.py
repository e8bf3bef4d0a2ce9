"""Per-row TTL from a timestamp field, checked against a dict for any history and consistency level."""

from __future__ import annotations

from datetime import datetime
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elanus.model.columns import Column
from elanus.model.errors import ReadTimeoutError
from elanus.model.requests import CollectionRequest, Consistency
from elanus.model.schema import FieldSchema
from elanus.model.ttl import TTL_FIELD_PROPERTY, TTL_PROPERTY
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.proxy.reads import search_iterator
from elanus.testing.harness.standalone import Options, World, play
from tests.nodes.node_calls import FIELDS, Client, at, python_values, refused, row, run

UNTIL = FieldSchema(0, "until", DataType.TIMESTAMPTZ, nullable=True)
KEYS = st.integers(1, 12)
LIVES_S = st.none() | st.integers(-5, 60)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("upsert"), st.dictionaries(KEYS, LIVES_S, min_size=1, max_size=5)),
        st.tuples(st.just("change"), KEYS),
        st.tuples(st.just("delete"), st.integers(0, 12)),
        st.tuples(st.sampled_from(["flush", "compact", "restart"]), st.none()),
        st.tuples(st.just("sleep"), st.integers(1, 40)),
    ),
    min_size=1,
    max_size=12,
)
LEVELS = (
    ConsistencyLevel.STRONG,
    ConsistencyLevel.SESSION,
    ConsistencyLevel.BOUNDED,
    ConsistencyLevel.EVENTUALLY,
)


class Reference:
    """The model: each key's value and expiry time."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rows: dict[int, tuple[int, int | None]] = {}

    @property
    def now_us(self) -> int:
        return self.world.process.runtime.clock.now_ms() * 1000

    def living(self) -> dict[int, int]:
        now_us = self.now_us
        return {key: value for key, (value, until) in sorted(self.rows.items()) if until is None or until > now_us}


async def check(client: Client, reference: Reference) -> None:
    """Check every kind of read within an interval in which no row expires."""
    while True:
        living = reference.living()
        keys = list(living)
        found: list[Any] = [await client.values(), await client.count(), await client.ids("value % 2 == 0")]
        found.append(sorted(key for key, _ in await client.search([0, 0], 20)))
        found.append(sorted(key for key, _ in await client.search([0, 0], 20, filter="id > 3")))
        weaker = [await client.rows("", ("id", "until"), consistency=Consistency(level=level)) for level in LEVELS]
        if reference.living() == living:
            break
    even = [key for key, value in living.items() if value % 2 == 0]
    assert found == [living, len(living), even, keys, [key for key in keys if key > 3]]
    for level, seen in zip(LEVELS, weaker, strict=True):
        times = [datetime.fromisoformat(one["until"]).timestamp() for one in seen if one["until"] is not None]
        assert all(time * 10**6 > reference.now_us for time in times), level.name


async def step(client: Client, reference: Reference, what: str, how: Any, number: int) -> None:
    match what:
        case "upsert":
            until = {
                key: None if lives_s is None else reference.now_us + lives_s * 10**6 for key, lives_s in how.items()
            }
            await client.upsert([row(key, number, until=until[key]) for key in how])
            reference.rows |= {key: (number, until[key]) for key in how}
        case "change":
            if how in reference.living():
                await client.upsert([{"id": how, "value": number}], partial_update=True)
                reference.rows[how] = (number, reference.rows[how][1])
        case "delete":
            await client.delete(f"value == {how}")
            reference.rows = {key: one for key, one in reference.rows.items() if one[0] != how}
        case "sleep":
            await client.world.sleep(how)
        case "restart":
            await client.world.restart()
            await client.load()
        case _:
            await getattr(client, what)()


@pytest.mark.extended
@settings(max_examples=40, suppress_health_check=[HealthCheck.too_slow])
@given(STEPS, st.integers(1, 2))
def test_rows_are_visible_until_they_expire(steps: list[tuple[str, Any]], shards: int) -> None:
    async def scenario(world: World) -> None:
        client, reference = Client(world, fields=(*FIELDS, UNTIL)), Reference(world)
        await client.create(shard_count=shards, properties={TTL_FIELD_PROPERTY: "until"})
        for number, (what, how) in enumerate(steps):
            await step(client, reference, what, how, number)
            await check(client, reference)

    run(scenario, Options())


@pytest.mark.parametrize("retention_s", [0, 10])
def test_expired_rows_are_purged_from_files(retention_s: int) -> None:
    """Manual compaction purges rows that no pinned read can see; an automatic one starts when half a segment has
    expired.
    """

    async def scenario(world: World) -> None:
        client, reference = Client(world, fields=(*FIELDS, UNTIL)), Reference(world)
        await client.create(properties={TTL_FIELD_PROPERTY: "until"})

        async def stored() -> int:
            found = await client.proxy.list_segments(CollectionRequest(collection="c"))
            return sum(segment.row_count for segment in found)

        begun_us = reference.now_us
        lives_s = {1: 5, 2: 6, 3: 100, 4: 200}
        await client.insert([row(key, until=begun_us + lives * 10**6) for key, lives in lives_s.items()])
        await client.insert([row(5, until=None)])
        await client.flush()
        await world.sleep(7)
        await client.compact()
        assert await client.ids() == [3, 4, 5]
        assert await stored() == (5 if retention_s else 3)
        await world.sleep(retention_s)
        await client.compact()
        assert await stored() == 3
        await world.sleep(160)
        await world.settle()
        assert await stored() == 2
        await world.sleep(100)
        await world.settle()
        assert await stored() == 1
        assert await client.ids() == [5]

    run(scenario, Options(retention_ms=retention_s * 1000))


class Pages:
    """A search iterator over all rows, nearest first, with batch size 1."""

    def __init__(self, client: Client, **more: Any) -> None:
        self._client = client
        self._params = {"iterator": "true", "search_iter_v2": "true", "search_iter_batch_size": "1"}
        self._moment: dict[str, Any] = more

    async def next(self) -> list[int]:
        """Return the key in the next batch, checking its output field."""
        reply = await self._client.search_reply([0, 0], 1, params=self._params, output_fields=("name",), **self._moment)
        keys: list[int] = python_values(reply.keys)
        assert not keys or python_values(reply.fields[0].column) == [f"n{keys[0]}"]
        self._moment = {**self._moment, "consistency": at(reply.session_timestamp)}
        self._params |= {
            "search_iter_id": reply.iterator_token,
            "search_iter_last_bound": str(reply.iterator_last_bound),
        }
        return keys


@pytest.mark.parametrize("knows", [True, False])
def test_iterator_sees_rows_that_were_live_at_its_start(knows: bool) -> None:
    """Holds after any idle time, with or without cached iterator state.

    The iterator fails once its lease has ended and such rows are purged.
    """

    async def scenario(world: World) -> None:
        client, reference = Client(world, fields=(*FIELDS, UNTIL)), Reference(world)
        await client.create(properties={TTL_FIELD_PROPERTY: "until"})
        lives_s = {1: 5, 2: 100, 3: 30, 4: 400}
        await client.insert([row(key, until=reference.now_us + lives * 10**6) for key, lives in lives_s.items()])
        await client.flush()
        await world.sleep(10)
        pages, around = Pages(client), Pages(client, ids=Column(np.array([3])))
        assert await pages.next() == [2]
        assert await around.next() == [3]
        await world.sleep(25)
        await client.compact()
        assert await client.ids() == [2, 4]
        assert await pages.next() == [3]
        assert await around.next() == [2]
        await world.sleep(330)
        await client.compact()
        await refused(pages.next(), ReadTimeoutError, "begin again")
        assert await Pages(client).next() == [4]

    with patch.object(search_iterator, "CACHED_BYTES_MAX", search_iterator.CACHED_BYTES_MAX if knows else 0):
        run(scenario, Options(retention_ms=60_000))


def test_iterator_with_collection_ttl_sees_rows_live_at_its_start() -> None:
    """The invariants ignore collection TTL, so they are not checked."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties={TTL_PROPERTY: "100"})
        for key in (1, 2, 3):
            await client.insert([row(key)])
            await world.sleep(25)
        await client.flush()
        pages = Pages(client)
        assert await pages.next() == [1]
        await world.sleep(40)
        assert await client.ids() == [2, 3]
        assert await pages.next() == [2]
        await world.sleep(330)
        await client.compact()
        await refused(pages.next(), ReadTimeoutError, "begin again")

    play(scenario, Options(retention_ms=60_000))
