"""Prepared reads return the same bytes as the general path after any change, and skip that path if nothing changed."""

from __future__ import annotations

import random
import weakref
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from elanus.base.errors import ElanusError, UnavailableError
from elanus.index.contract import BestRows
from elanus.index.planner import VectorSearch, VectorSearchPlan, plan_vector_search
from elanus.index.scan import interim
from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.model.requests import AddFieldRequest, Consistency, SearchReply
from elanus.model.schema import FieldSchema
from elanus.model.schema_changes import ChangeSchemaRequest, DropField
from elanus.model.ttl import TTL_FIELD_PROPERTY, TTL_PROPERTY
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.prepared_search import collection, segments
from elanus.nodes.prepared_search.contract import PreparedShardRead
from elanus.nodes.protocols.reads import ReadOutcome, ShardReads
from elanus.nodes.query import node as query_node
from elanus.testing.harness.standalone import Options, World
from elanus.wire.convert import encode_data
from tests.nodes.node_calls import FIELDS, Client, python_values, row, rows, run

BOUNDED = Consistency(level=ConsistencyLevel.BOUNDED)
STRONG = Consistency(level=ConsistencyLevel.STRONG)
SESSION = Consistency(level=ConsistencyLevel.SESSION)
EXTRA = FieldSchema(0, "extra", DataType.INT64, nullable=True)
SHAPES: tuple[dict[str, Any], ...] = (
    {},
    {"filter": "value % 2 == 0", "output_fields": ("value", "name")},
    {"filter": "id > 2", "params": {"offset": "1", "round_decimal": "0"}},
    {"filter": "id in [1, 2, 3, 7]", "output_fields": ("*",)},
    {"filter": "extra is null"},
    {"filter": "value % 2 == 5", "output_fields": ("name",)},
    {"partitions": ("_default",), "params": {"params": '{"radius": 20}', "round_decimal": "0"}},
    {"partitions": ("p",), "params": {"order_by_fields": "value:desc"}, "output_fields": ("value",)},
    {"params": {"order_by_fields": "value:desc", "offset": "1"}, "output_fields": ("value",)},
    {"params": {"ignore_growing": "true"}},
    {"params": {"group_by_field": "value"}},
    {"consistency": STRONG},
    {"consistency": SESSION, "filter": "value % 2 == 0", "output_fields": ("name",)},
)
QUERY_SHAPES: tuple[dict[str, Any], ...] = (
    {},
    {"fields": ("name",), "limit": 2, "offset": 1, "consistency": STRONG},
    {"fields": ("value", "extra"), "consistency": SESSION},
    {"partitions": ("p",), "limit": 3},
    {"fields": ("count(*)",)},
)
FILTERS = ("id in {0}", "id in {0}", "id == {1}", "id in {0} and value > 1", "value % 2 == 0", "id > {1}", "")
AT_ONCE = [SHAPES[place] for place in (1, 2, 3, 5, 6, 8, 9)]
KEYS = st.sets(st.integers(0, 11), min_size=1, max_size=5).map(sorted)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(["insert", "upsert"]), KEYS, st.sampled_from(["_default", "_default", "p"])),
        st.tuples(st.just("delete"), KEYS),
        st.sampled_from(["seal", "seal", "seal", "compact", "reload", "index", "partition", "field", "restart"]),
    ),
    min_size=2,
    max_size=10,
)


async def encoded(reading: Awaitable[Any]) -> Any:
    """Return the reply as the client receives it, and apart from that its read timestamp; or the error."""
    try:
        reply = await reading
    except ElanusError as error:
        return (type(error), error.message), 0
    encode = encode_data.search if isinstance(reply, SearchReply) else encode_data.query
    return encode(replace(reply, session_timestamp=0)), reply.session_timestamp


def outcome(client: Client, vector: list[float], pattern: int, **shape: Any) -> Awaitable[Any]:
    return encoded(client.search_reply(vector, 4, pattern=pattern, **{"consistency": BOUNDED, **shape}))


def queried(client: Client, text: str, pattern: int, **shape: Any) -> Awaitable[Any]:
    return encoded(client.query(text, pattern=pattern, **{"consistency": BOUNDED, **shape}))


class Player:
    """Plays steps on a collection."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.client = Client(world)
        self.turn = 0
        self.written = 0
        self.has_partition, self.has_extra = False, False

    async def step(self, what: Any) -> None:
        client = self.client
        match what:
            case ("insert" | "upsert") as kind, keys, partition:
                write = client.insert if kind == "insert" else client.upsert
                reply = await write(rows(keys, self.turn), partition=partition if self.has_partition else "")
                self.written = reply.timestamp
            case "delete", keys:
                self.written = (await client.delete_ids(keys)).timestamp
            case "seal":
                await client.flush()
                await self.world.settle(1.0)
            case "compact":
                await client.compact()
            case "restart":
                await self.world.restart()
            case "reload":
                await client.release()
                await client.load()
            case "index":
                await client.index("value", {"index_type": "INVERTED"})
            case "partition" if self.has_partition:
                await client.release("p")
                await client.drop_partition("p")
                self.has_partition = False
            case "partition":
                await client.create_partition("p")
                self.has_partition = True
            case "field":
                change = DropField("extra")
                if self.has_extra:
                    await client.proxy.change_schema(ChangeSchemaRequest(collection=client.name, change=change))
                else:
                    await client.proxy.add_field(AddFieldRequest(collection=client.name, field=EXTRA))
                self.has_extra = not self.has_extra

    async def play(self, steps: list[Any], shard_count: int) -> None:
        await self.client.create(shard_count=shard_count)
        await self.client.insert(rows(range(6)))
        rng = random.Random(len(steps))
        for what in ["seal", *steps]:
            self.turn += 1
            await self.step(what)
            vector = [float(self.turn % 7), 0.25]
            for pattern, shape in enumerate(SHAPES, 1):
                await self.compare(partial(outcome, self.client, vector), pattern, shape)
            for pattern, shape in enumerate(QUERY_SHAPES, 100):
                for text in rng.sample(FILTERS, 3):
                    keys = rng.sample(range(13), rng.randint(1, 4))
                    await self.compare(partial(queried, self.client, text.format(keys, keys[0])), pattern, shape)

    async def compare(self, read: Callable[..., Awaitable[Any]], pattern: int, shape: dict[str, Any]) -> None:
        if shape.get("consistency") is SESSION:
            shape = {**shape, "consistency": replace(SESSION, guarantee_timestamp=self.written)}
        # Run the prepared read first, because the general path would refresh the nodes.
        known, unknown, again = [await read(number, **shape) for number in (pattern, 0, pattern)]
        assert known[0] == unknown[0] and unknown == again, (read, shape)


@pytest.mark.slow
@settings(max_examples=4, suppress_health_check=[HealthCheck.too_slow])
@given(steps=STEPS, shard_count=st.integers(1, 3), seed=st.integers(0, 1000))
def test_prepared_reads_match_general_path(steps: list[Any], shard_count: int, seed: int) -> None:
    run(lambda world: Player(world).play(steps, shard_count), Options(), seed=seed)


class Calls:
    """Counts general-path reads and prepared searches on the streaming node."""

    def __init__(self, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
        self.reads, self.repeats = 0, 0
        node = world.process.streaming
        search, query, read_shards, usual_repeat = node.search, node.query, node.read_shards, node.repeat

        async def queried_one(read: ShardRead) -> QueryResult:
            self.reads += 1
            return await query(read)

        async def of_one(read: ShardRead) -> Hits:
            self.reads += 1
            return await search(read)

        async def of_several(reads: ShardReads) -> tuple[ReadOutcome, ...]:
            self.reads += 1
            return await read_shards(reads)

        def again(read: ShardRead) -> PreparedShardRead | None:
            self.repeats += 1
            return usual_repeat(read)

        for name, instead in {
            "search": of_one,
            "query": queried_one,
            "read_shards": of_several,
            "repeat": again,
        }.items():
            monkeypatch.setattr(node, name, instead)


@pytest.mark.parametrize("shard_count", [1, 2])
@pytest.mark.parametrize("shape", AT_ONCE)
def test_repeated_search_skips_general_path(
    shape: dict[str, Any], shard_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        client, calls = Client(world), Calls(world, monkeypatch)

        async def usual_reads() -> int:
            before = calls.reads
            for number in range(4):
                await outcome(client, [number, 0], 1, **shape)
            return calls.reads - before

        await client.create(shard_count=shard_count)
        await client.insert(rows(range(8)))
        assert await usual_reads() == 1, "the node has to learn that it is still the owner"
        await client.flush()
        await world.settle()
        assert await usual_reads() == 1, "that was long ago"
        await client.insert(rows(range(8, 16)))
        assert await usual_reads() == 0
        await client.delete_ids([3, 4, 9])
        assert await usual_reads() == 0
        monkeypatch.setattr(query_node, "HIT_US", 1e4)
        await client.delete_ids([5, 6, 10])
        assert await usual_reads() == 1, "many deletes take the query node too long"
        assert calls.repeats == 2 * shard_count, "one before and one after the flush"

    run(scenario)


@pytest.mark.parametrize("shard_count", [1, 2])
def test_gets_share_one_plan_at_every_level(shard_count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=shard_count)
        await client.insert(rows(range(8)))
        await client.flush()
        await world.settle()
        calls = Calls(world, monkeypatch)
        for number in range(8, 16):
            written = (await client.insert(rows([number]))).timestamp
            for level in (STRONG, BOUNDED, replace(SESSION, guarantee_timestamp=written)):
                assert await client.rows(f"id in [{number}]", ("id",), consistency=level, pattern=1) == [{"id": number}]
            assert await client.rows(f"id == {number - 8}", ("id",), pattern=1) == [{"id": number - 8}]
        assert (calls.reads, calls.repeats) == (0, shard_count)

    run(scenario)


@pytest.mark.parametrize("by_field", [False, True])
def test_rows_expire_under_a_cached_plan(by_field: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Row 0 is sealed and row 1 is growing. They are written 10 s apart, and each lives for 20 s."""

    async def scenario(world: World) -> None:
        client = Client(world, fields=(*FIELDS, FieldSchema(0, "until", DataType.TIMESTAMPTZ)))
        await client.create(properties={TTL_FIELD_PROPERTY: "until"} if by_field else {TTL_PROPERTY: "20"})
        clock = world.process.runtime.clock

        async def write(number: int) -> None:
            await client.insert([row(number, until=1000 * clock.now_ms() + 20_000_000)])

        await write(0)
        await client.flush()
        await world.settle(10.0)
        await write(1)
        calls = Calls(world, monkeypatch)
        for pause_s, expected in (0.0, [0, 1]), (13.0, [1]), (10.0, []):
            await clock.sleep(pause_s)
            hits = await client.search_reply([0, 0], pattern=1)
            found = await client.rows("id in [0, 1]", ("id",), pattern=2)
            assert python_values(hits.keys) == [one["id"] for one in found] == expected
        assert calls.reads == 0

    run(scenario)


def test_strong_prepared_read_needs_the_term(monkeypatch: pytest.MonkeyPatch) -> None:
    async def superseded(_: object) -> int:
        return 1 << 40

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(8)))
        assert await client.rows("id in [1]", ("id",), pattern=1)
        with monkeypatch.context() as patched:
            patched.setattr(world.process.streaming, "_current_term", superseded)
            assert await client.rows("id in [1]", ("id",), consistency=BOUNDED, pattern=1)
            with pytest.raises(UnavailableError):
                await client.query("id in [1]", pattern=1)

    run(scenario)


def test_plan_of_filtered_search_is_evicted_with_its_mask(monkeypatch: pytest.MonkeyPatch) -> None:
    masks: list[weakref.ref[Any]] = []

    def noted(*request: Any) -> VectorSearchPlan:
        masks.append(weakref.ref(request[3]))
        return plan_vector_search(*request)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(8)))
        await client.flush()
        await world.settle()
        for number in range(3):
            await outcome(client, [number, 0], 1, filter="id > 2", consistency=STRONG)
        (mask,) = masks
        assert mask() is not None
        (node,) = world.process.query.values()
        node._execution.masks.evict(1 << 30)
        assert mask() is None

    monkeypatch.setattr(segments, "plan_search", noted)
    run(scenario)


def test_growing_rows_get_their_interim_index(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(8)))
        await outcome(client, [0, 0], 1)
        calls = Calls(world, monkeypatch)
        await outcome(client, [0, 0], 1)
        assert calls.reads == 0
        monkeypatch.setattr(interim, "EXACT_US_MIN", 0.0)
        for _ in range(3):
            await outcome(client, [0, 0], 1)
        assert calls.reads == 1, "the usual way begins to build one"

    run(scenario)


class OneStep:
    """An event loop budget of a single step."""

    def __init__(self) -> None:
        self.left = 1

    def covers(self, _: float) -> bool:
        self.left -= 1
        return self.left >= 0


@pytest.mark.parametrize("shard_count", [1, 2])
def test_search_over_inline_budget_is_not_started(shard_count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if its first segment is cheap."""
    searched: list[VectorSearch] = []

    def noted(*requested: Any) -> VectorSearchPlan:
        way = plan_vector_search(*requested)

        def search(request: VectorSearch) -> BestRows:
            searched.append(request)
            return way.run(request)

        return VectorSearchPlan(way.cost_us, search)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=shard_count)
        for first in (0, 90):
            await client.insert(rows(range(first, first + 90)))
            await client.flush()
        await world.settle()
        await outcome(client, [9, 0], 1)
        expected = await outcome(client, [9, 0], 1)
        assert len(searched) > 1  # one per segment
        searched.clear()
        calls = Calls(world, monkeypatch)
        monkeypatch.setattr(collection, "LoopBudget", OneStep)
        assert await outcome(client, [9, 0], 1) == expected
        assert not searched
        assert (calls.reads, calls.repeats) == (1, 0), "the repeats stay good"

    monkeypatch.setattr(segments, "plan_search", noted)
    run(scenario, Options(segment_bytes_max=3500))


def test_prepared_search_does_not_pin_released_segments() -> None:
    """A cached plan that is no longer used must not keep segment files open."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(8)))
        await client.flush()
        await world.settle()
        for number in range(3):
            await outcome(client, [number, 0], 1)
        (node,) = world.process.query.values()
        (again,) = node._repeated
        assert len(again.segments) == 1
        await client.release()
        await world.settle()
        assert again.segments == ()

    run(scenario)
