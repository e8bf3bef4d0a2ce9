"""Both drivers of the read plan return the same bytes after any change, and cached plans equal fresh ones."""

from __future__ import annotations

import gc
import random
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

from elanus.base.errors import ElanusError, UnavailableError
from elanus.index.effort import plan_with_effort
from elanus.index.planner import VectorSearchPlan
from elanus.index.scan import interim
from elanus.model.requests import AddFieldRequest, Consistency, SearchReply
from elanus.model.schema import FieldSchema
from elanus.model.schema_changes import ChangeSchemaRequest, DropField
from elanus.model.ttl import TTL_FIELD_PROPERTY, TTL_PROPERTY
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.streaming import sealed_sources, shard_plan, shard_reader
from elanus.search.plan import sources
from elanus.testing.client import REPEATED_KEYS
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
    {"filter": "id > 7"},
    {"filter": "value % 2 == 5", "output_fields": ("name",)},
    {"partitions": ("_default",), "params": {"params": '{"radius": 20}', "round_decimal": "0"}},
    {"partitions": ("p",), "params": {"order_by_fields": "value:desc"}, "output_fields": ("value",)},
    {"params": {"order_by_fields": "value:desc", "offset": "1"}, "output_fields": ("value",)},
    {"params": {"ignore_growing": "true"}},
    {"params": {"group_by_field": "value"}},
    {"limit": 1},
    {"limit": 100, "output_fields": ("name",)},
    {"consistency": STRONG},
    {"consistency": SESSION, "filter": "value % 2 == 0", "output_fields": ("name",)},
)
QUERY_SHAPES: tuple[dict[str, Any], ...] = (
    {},
    {"fields": ("name",), "limit": 2, "offset": 1, "consistency": STRONG},
    {"fields": ("value", "extra"), "consistency": SESSION},
    {"partitions": ("p",), "limit": 3},
    {"fields": ("count(*)",)},
    {"fields": ("value",), "limit": 3, "order_by_fields": "value:desc"},
)
FILTERS = ("id in {0}", "id in {0}", "id == {1}", "id in {0} and value > 1", "value % 2 == 0", "id > {1}", "")
CHANGES = ("seal", "seal", "seal", "compact", "reload", "index", "partition", "partition", "field", "restart")
READS_PER_STEP = 5
NO_MERGES = {"collection.autocompaction.enabled": "false"}


def draw_steps(rng: random.Random) -> list[Any]:
    """Return a random history of writes and other changes."""

    def draw() -> Any:
        keys = sorted(rng.sample(range(12), rng.randint(1, 5)))
        write = rng.choice(["insert", "upsert"]), keys, rng.choice(["_default", "p"])
        return rng.choice([write, write, ("delete", keys), rng.choice(CHANGES), rng.choice(CHANGES)])

    return ["seal", *[draw() for _ in range(rng.randint(2, 10))]]


async def encoded(reading: Awaitable[Any]) -> Any:
    """Return the reply as the client receives it, and apart from that its read timestamp; or the error."""
    try:
        reply = await reading
    except ElanusError as error:
        return (type(error), error.message), 0
    encode = encode_data.search if isinstance(reply, SearchReply) else encode_data.query
    return encode(replace(reply, session_timestamp=0)), reply.session_timestamp


def outcome(client: Client, vector: list[float], limit: int = 4, **shape: Any) -> Awaitable[Any]:
    return encoded(client.search_reply(vector, limit, **{"consistency": BOUNDED, **shape}))


def queried(client: Client, text: str, **shape: Any) -> Awaitable[Any]:
    return encoded(client.query(text, **{"consistency": BOUNDED, **shape}))


@contextmanager
def awaiting(world: World) -> Iterator[None]:
    """Plan every read afresh, call the query node as a cluster does, and run all steps on threads."""

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shard_reader, "find_plan", lambda *read, checks: (shard_plan._new_plan(*read), False))
        patch.setattr(shard_reader, "prune_segments", lambda *_: None)
        patch.setattr(sealed_sources, "LocalSegments", type(None))
        for node in world.process.query.values():
            patch.setattr(node._loaded._execution, "inline_us_max", -1.0)
            for segment in node._loaded.segments.values():
                patch.setattr(segment, "is_resident", False)
                patch.setattr(segment, "prepared", {})
        yield


class Drivers:
    """Counts the shard reads since its creation, by driver."""

    def __init__(self) -> None:
        self._before = shard_reader.count_reads()

    @property
    def counts(self) -> tuple[int, int]:
        """The inline and the awaited reads."""
        (inline, awaited), now = self._before, shard_reader.count_reads()
        return now[0] - inline, now[1] - awaited


class Player:
    """Plays steps on a collection."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.client = Client(world)
        self.turn = 0
        self.written = 0
        self.has_partition, self.has_extra = False, False
        self.groups = {key: [row(key)["value"]] for key in range(6)}
        """By key, the `value` of each of its rows. A key that was inserted twice has several."""

    async def step(self, what: Any) -> None:
        client = self.client
        match what:
            case ("insert" | "upsert") as kind, keys, partition:
                write = client.insert if kind == "insert" else client.upsert
                reply = await write(rows(keys, self.turn), partition=partition if self.has_partition else "")
                self.written = reply.timestamp
                for key in keys:
                    # An upsert replaces only the rows of its partition.
                    earlier = self.groups.get(key, []) if kind == "insert" or self.has_partition else []
                    self.groups[key] = [*earlier, row(key, self.turn)["value"]]
            case "delete", keys:
                self.groups = {key: groups for key, groups in self.groups.items() if key not in keys}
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

    async def play(self, steps: list[Any], shard_count: int, rng: random.Random, replicas: int = 1) -> None:
        properties = NO_MERGES | REPEATED_KEYS | {"collection.replica.number": str(replicas)}
        await self.client.create(shard_count=shard_count, properties=properties)
        await self.client.insert(rows(range(6)))
        # Few shapes, so that their plans are cached when the next change comes.
        shapes, query_shapes = rng.sample(SHAPES, READS_PER_STEP), rng.sample(QUERY_SHAPES, READS_PER_STEP)
        for what in steps:
            self.turn += 1
            await self.step(what)
            for shape in shapes:
                await self.compare(partial(outcome, self.client, [float(self.turn % 7), 0.25]), shape)
            for shape in query_shapes:
                keys = rng.sample(range(13), rng.randint(1, 4))
                await self.compare(partial(queried, self.client, rng.choice(FILTERS).format(keys, keys[0])), shape)

    async def compare(self, read: Callable[..., Awaitable[Any]], shape: dict[str, Any]) -> None:
        if shape.get("consistency") is SESSION:
            shape = {**shape, "consistency": replace(SESSION, guarantee_timestamp=self.written)}
        cached = await read(**shape)
        with awaiting(self.world):
            fresh = await read(**shape)
        if cached[0] != fresh[0] and "group_by_field" in shape.get("params", ()):
            together = await grouped_hits(read, shape)
            with awaiting(self.world):
                apart = await grouped_hits(read, shape)
            check_only_groups_of_farther_rows_differ(together, apart, self.groups)
            return
        drivers = Drivers()
        assert cached[0] == fresh[0] and fresh == await read(**shape), (read, shape)
        assert drivers.counts[1] == 0, "a repeated small read is inline"


class GroupedHit(NamedTuple):
    key: int
    distance: float
    group: int


async def grouped_hits(read: Any, shape: dict[str, Any]) -> list[GroupedHit]:
    """Repeat the search of `read`, a partial call of `outcome`, and return its hits."""
    client, vector = read.args
    reply = await client.search_reply(vector, 4, consistency=BOUNDED, **shape)
    columns = reply.keys.values, reply.scores, reply.groups[0].column.values
    return [GroupedHit(*hit) for hit in zip(*(column.tolist() for column in columns), strict=True)]


def check_only_groups_of_farther_rows_differ(
    together: list[GroupedHit], apart: list[GroupedHit], groups_by_key: dict[int, list[int]]
) -> None:
    """Check the manual's exception: the group of a repeated key's farther row may show that row, or be missing."""
    assert len({hit.key for hit in together}) == len(together) and len({hit.key for hit in apart}) == len(apart)
    excused = set()
    for key, groups in groups_by_key.items():
        if len(groups) > 1:
            excused |= set(groups) - {hit.group for hit in together if hit.key == key}
    expected, found = ([hit for hit in hits if hit.group not in excused] for hits in (together, apart))
    # Either list may be cut off earlier, since an excused group takes one of the four places.
    assert found[: len(expected)] == expected[: len(found)], (together, apart)
    assert len(found) >= len(expected) or len(apart) == 4, (together, apart)
    assert all(
        len(groups_by_key[hit.key]) > 1 or hit.distance >= together[-1].distance for hit in {*apart} - {*together}
    )


def play(seed: int, steps: list[Any] | None = None) -> None:
    rng = random.Random(seed)
    steps = steps or draw_steps(rng)
    run(lambda world: Player(world).play(steps, rng.randint(1, 3), rng), Options(), seed=seed)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("first", [0, *[pytest.param(one, marks=pytest.mark.extended) for one in range(4, 204, 4)]])
def test_drivers_agree_on_random_histories(first: int) -> None:
    for seed in range(first, first + 4):
        play(seed)


@pytest.mark.parametrize("shard_count", [1, 2])
def test_only_the_first_read_after_a_large_delete_awaits_the_query_node(shard_count: int) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)

        async def count_awaited() -> int:
            drivers = Drivers()
            for number, level in enumerate((STRONG, BOUNDED, STRONG, BOUNDED)):
                await outcome(client, [number, 0], consistency=level, filter=f"value != {number}")
            assert sum(drivers.counts) == 4 * shard_count
            return drivers.counts[1]

        await client.create(shard_count=shard_count)
        await client.insert(rows(range(8)))
        assert await count_awaited() == 0
        await client.flush()
        await world.settle()
        await client.insert(rows(range(8, 16)))
        assert await count_awaited() == 0
        await client.delete_ids(range(6))
        assert await count_awaited() == 0
        await client.delete_ids(range(10_000))
        assert await count_awaited() == shard_count

    run(scenario)


@pytest.mark.parametrize("by_field", [False, True])
def test_rows_expire_under_a_cached_plan(by_field: bool) -> None:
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
        drivers = Drivers()
        for pause_s, expected in (0.0, [0, 1]), (13.0, [1]), (10.0, []):
            await clock.sleep(pause_s)
            hits = await client.search_reply([0, 0])
            found = await client.rows("id in [0, 1]", ("id",))
            assert python_values(hits.keys) == [one["id"] for one in found] == expected
        assert drivers.counts == (6, 0)

    run(scenario)


def test_strong_inline_read_needs_the_term(monkeypatch: pytest.MonkeyPatch) -> None:
    async def superseded(_: object) -> int:
        return 1 << 40

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(8)))
        assert await client.rows("id in [1]", ("id",))
        with monkeypatch.context() as patched:
            patched.setattr(world.process.streaming._ownership, "current_term", superseded)
            assert await client.rows("id in [1]", ("id",), consistency=BOUNDED)
            with pytest.raises(UnavailableError):
                await client.query("id in [1]")

    run(scenario)


def test_a_scorer_keeps_only_its_last_mask(monkeypatch: pytest.MonkeyPatch) -> None:
    masks: list[weakref.ref[Any]] = []

    def noted(*request: Any) -> VectorSearchPlan:
        masks.append(weakref.ref(request[2]))
        return plan_with_effort(*request)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(8)))
        await client.flush()
        await world.settle()
        for number in range(3):
            await outcome(client, [number, 0], filter="id > 2", consistency=STRONG)
        mask = masks[-1]
        assert mask() is not None
        (node,) = world.process.query.values()
        node._loaded._execution.masks.evict(1 << 30)
        await outcome(client, [0, 0], filter="id > 3", consistency=STRONG)
        assert mask() is None

    monkeypatch.setattr(sources, "plan_with_effort", noted)
    run(scenario)


def test_first_search_of_many_growing_rows_waits_for_their_interim_index(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(8)))
        drivers = Drivers()
        await outcome(client, [0, 0])
        monkeypatch.setattr(interim, "EXACT_US_MIN", 0.0)
        await client.insert(rows([8]))
        for _ in range(3):
            await outcome(client, [0, 0])
        assert drivers.counts == (3, 1)

    run(scenario)


@pytest.mark.parametrize("shard_count", [1, 2])
def test_search_over_the_inline_budget_goes_on_in_one_batch(shard_count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A shard's remaining segments share one hand-off to a thread, and no step is repeated."""
    searched: list[object] = []

    def plan_noting(*arguments: Any) -> VectorSearchPlan:
        plan = plan_with_effort(*arguments)
        return VectorSearchPlan(100.0, lambda request: (searched.append(plan), plan.run(request))[1])

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=shard_count, properties=NO_MERGES)
        for first in range(0, 80, 20):
            await client.insert(rows(range(first, first + 20)))
            await client.flush()
        await world.settle()
        expected = await outcome(client, [9, 0])
        (node,) = world.process.query.values()
        assert len(searched) == len(node.held) > 2 * shard_count
        compute, hand_offs = world.process.runtime.compute, []
        run_on_thread = compute.run
        monkeypatch.setattr(compute, "run", lambda *call: (hand_offs.append(call), run_on_thread(*call))[1])
        monkeypatch.setattr(node._loaded._execution, "inline_us_max", 150.0)
        searched.clear()
        hand_offs.clear()
        assert await outcome(client, [9, 0]) == expected
        assert len(searched) == len(node.held)
        assert len(hand_offs) == shard_count

    monkeypatch.setattr(sources, "plan_with_effort", plan_noting)
    run(scenario)


def test_cached_plans_keep_no_released_segment_alive() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(8)))
        await client.flush()
        await world.settle()
        for text in ("", "id > 2"):
            await outcome(client, [0, 0], filter=text)
        (node,) = world.process.query.values()
        (segment,) = node._loaded.segments.values()
        assert segment.prepared
        references = weakref.ref(segment), weakref.ref(segment.vectors(segment.schema.vector_fields[0].field_id).values)
        del segment
        await client.release()
        await world.settle()
        gc.collect()
        assert [one() for one in references] == [None, None]

    run(scenario)
