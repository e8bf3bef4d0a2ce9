"""Prepared searches return the same results as the general path after any change, and skip that path if nothing
changed.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elanus.base.errors import ElanusError
from elanus.index.contract import BestRows
from elanus.index.planner import VectorSearch, VectorSearchPlan, plan_vector_search
from elanus.index.scan import interim
from elanus.model.reads import Hits, ShardRead
from elanus.model.requests import AddFieldRequest, Consistency
from elanus.model.schema import FieldSchema
from elanus.model.schema_changes import ChangeSchemaRequest, DropField
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.prepared_search import collection, segments
from elanus.nodes.prepared_search.contract import PreparedShardSearch
from elanus.nodes.protocols.reads import ReadAnswer, ShardReads
from elanus.nodes.query import node as query_node
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import Client, python_values, rows, run

BOUNDED = Consistency(level=ConsistencyLevel.BOUNDED)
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
    {"consistency": Consistency(level=ConsistencyLevel.STRONG)},
)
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


async def outcome(client: Client, vector: list[float], pattern: int, **shape: Any) -> Any:
    """Return the reply without its read timestamp, or the error."""
    try:
        reply = await client.search_reply(vector, 4, pattern=pattern, **{"consistency": BOUNDED, **shape})
    except ElanusError as error:
        return type(error), error.message
    fields = {one.field.name: python_values(one.column) for one in (*reply.fields, *reply.groups)}
    return (
        *(reply.counts.tolist(), python_values(reply.keys), reply.scores.tolist(), fields),
        *(reply.output_fields, reply.searched_row_count, reply.collection, reply.primary_field),
    )


class Player:
    """Plays steps on a collection."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.client = Client(world)
        self.turn = 0
        self.has_partition, self.has_extra = False, False

    async def step(self, what: Any) -> None:
        client = self.client
        match what:
            case ("insert" | "upsert") as kind, keys, partition:
                write = client.insert if kind == "insert" else client.upsert
                await write(rows(keys, self.turn), partition=partition if self.has_partition else "")
            case "delete", keys:
                await client.delete_ids(keys)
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
        for what in ["seal", *steps]:
            self.turn += 1
            await self.step(what)
            vector = [float(self.turn % 7), 0.25]
            for pattern, shape in enumerate(SHAPES, 1):
                # Run the prepared search first, because the general path would refresh the nodes.
                known, unknown, again = [
                    await outcome(self.client, vector, number, **shape) for number in (pattern, 0, pattern)
                ]
                assert known == unknown == again, (what, shape)


@pytest.mark.slow
@settings(max_examples=8, suppress_health_check=[HealthCheck.too_slow])
@given(steps=STEPS, shard_count=st.integers(1, 3), seed=st.integers(0, 1000))
def test_prepared_search_matches_general_path(steps: list[Any], shard_count: int, seed: int) -> None:
    run(lambda world: Player(world).play(steps, shard_count), Options(), seed=seed)


class Calls:
    """Counts general-path reads and prepared searches on the streaming node."""

    def __init__(self, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
        self.reads, self.repeats = 0, 0
        node = world.process.streaming
        search, read_shards, usual_repeat = node.search, node.read_shards, node.repeat

        async def of_one(read: ShardRead) -> Hits:
            self.reads += 1
            return await search(read)

        async def of_several(reads: ShardReads) -> tuple[ReadAnswer, ...]:
            self.reads += 1
            return await read_shards(reads)

        def again(read: ShardRead) -> PreparedShardSearch | None:
            self.repeats += 1
            return usual_repeat(read)

        for name, instead in {"search": of_one, "read_shards": of_several, "repeat": again}.items():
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

    def noted(*asked: Any) -> VectorSearchPlan:
        way = plan_vector_search(*asked)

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

    monkeypatch.setattr(segments, "plan_vector_search", noted)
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
