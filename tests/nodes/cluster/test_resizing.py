"""Query nodes join, leave, die and restart behind slow links, while other changes happen and clients go on."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any, cast

import msgspec
import numpy as np
import pytest

from elanus.app.server.roles import ProcessContext, Roles
from elanus.app.server.store_metrics import store_metrics
from elanus.base.errors import StorageError, UnavailableError
from elanus.model.resource_groups import MoveSegmentsRequest
from elanus.model.schema import FieldSchema
from elanus.model.status import StatusReport
from elanus.model.types import DataType
from elanus.nodes.coordinator.balance import segment_moves
from elanus.nodes.protocols.contracts import SegmentLoad
from elanus.nodes.protocols.transport import NotOfferedError
from elanus.nodes.query.node import QueryNode
from elanus.testing.client import ID, Client, rows
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.slow_link import LinkedObjectStore, SlowLink
from elanus.testing.fakes.small_cache import open_small_cache
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.invariants import check_all

pytestmark = pytest.mark.slow

SEGMENT_ROWS = 1000
SLOW_BYTES_PER_S = 3000
"""A segment of `SEGMENT_ROWS` then takes about ten seconds."""
OPTIONS = ClusterOptions(query=1, streaming=1, pchannel_count=2, compacts=False)


class Machines:
    """Gives each new query node a cache: on the next of `spare_disks`, or else on a new disk."""

    def __init__(self, cache_bytes: int = 10**7) -> None:
        self.cache_bytes = cache_bytes
        self.disks: list[ForgettingDisk] = []
        self.spare_disks: list[ForgettingDisk] = []

    def __call__(self, context: ProcessContext) -> Roles:
        if not isinstance(context.objects, LinkedObjectStore):
            return Roles(context)
        self.disks.append(self.spare_disks.pop() if self.spare_disks else ForgettingDisk())
        runtime = dataclasses.replace(context.runtime, files=self.disks[-1])
        cache = open_small_cache(runtime, context.objects, "/cache", self.cache_bytes)
        return Roles(dataclasses.replace(context, runtime=runtime, objects=cache))


async def fill(world: ClusterWorld, segment_count: int, name: str = "c", **options: Any) -> Client:
    client = Client(world, name)
    await client.create(**options)
    for number in range(segment_count):
        await client.insert(rows(range(number * SEGMENT_ROWS, (number + 1) * SEGMENT_ROWS)))
        await client.flush()
    await world.sleep(1)
    return client


async def join_slowly(world: ClusterWorld, bytes_per_s: float = SLOW_BYTES_PER_S) -> str:
    member = await world.join("query")
    link_of(world, member.name).bytes_per_s = bytes_per_s
    return member.name


def link_of(world: ClusterWorld, name: str) -> SlowLink:
    return cast("SlowLink", world.members[name].link)


def named(world: ClusterWorld, role: str) -> list[str]:
    return [name for name in world.members if name.startswith(role)]


async def status(world: ClusterWorld) -> StatusReport:
    return cast("StatusReport", await cast("Any", world.members[world.active].process.coordinator).status_report())


async def come_to_rest(world: ClusterWorld) -> None:
    await world.sleep(3)
    while (await status(world)).moving_bytes:
        await world.sleep(3)
    await world.sleep(3)


@asynccontextmanager
async def handing_over(world: ClusterWorld, name: str = "query 1") -> AsyncIterator[None]:
    """Run the block while a node leaves, which must take longer."""
    leaving = asyncio.ensure_future(world.leave(name, retry_timeout_s=5))
    await world.sleep(1)
    yield
    assert not leaving.done()
    await leaving


def extended(seeds: Iterable[int], *marks: pytest.MarkDecorator) -> list[Any]:
    return [pytest.param(seed, marks=[pytest.mark.extended, *marks]) for seed in seeds]


@pytest.mark.parametrize("seed", [0, *extended(range(1, 4)), *extended(range(4, 100), pytest.mark.soak)])
def test_overlapping_changes_hold_up_no_call(seed: int) -> None:
    """The client retries nothing. Afterwards, each replica holds each segment once."""
    rng, replicas = random.Random(seed), 1 + seed % 2

    async def replace(world: ClusterWorld, role: str, *, is_killed: bool) -> None:
        old = rng.choice(named(world, role))
        await (join_slowly(world) if role == "query" else world.join(role))
        await world.sleep(rng.random())
        await (world.kill(old) if is_killed else world.leave(old, retry_timeout_s=20))

    async def change_others(world: ClusterWorld) -> None:
        for _ in range(3):
            await world.sleep(4 * rng.random())
            role = rng.choice(("streaming", "streaming", "coordinator", "query"))
            await (join_slowly(world) if role == "query" else replace(world, role, is_killed=rng.random() < 0.4))

    async def scenario(world: ClusterWorld) -> None:
        client = await fill(world, 4, shard_count=rng.choice((1, 2)), replicas=replicas)
        for name in named(world, "query"):
            link_of(world, name).bytes_per_s = SLOW_BYTES_PER_S
        is_killed = replicas > 1 and rng.random() < 0.5
        changes = asyncio.gather(replace(world, "query", is_killed=is_killed), change_others(world))
        count = 4 * SEGMENT_ROWS
        for turn in itertools.count():
            begun_s = world.clock.monotonic_s()
            await client.upsert(rows([turn, 10**6 + turn]))
            count += 1
            assert await client.count() == count
            assert world.clock.monotonic_s() - begun_s < 5
            if turn % 8 == 0:
                await client.flush()
            if changes.done():
                break
            await world.sleep(1)
        await changes
        await come_to_rest(world)
        await world.sleep(70)  # A new coordinator releases what its predecessor was moving.
        held = sorted(segment_id for segment_ids in world.holders().values() for segment_id in segment_ids)
        shards = world.process.leader.placement.shards.values()
        assert held == sorted([entry.segment_id for shard in shards for entry in shard.manifest.segments] * replicas)

    options = msgspec.structs.replace(OPTIONS, query=replicas, streaming=2, compacts=seed % 3 == 2)
    play_cluster(scenario, options, seed=seed, make=Machines() if seed % 4 < 3 else Roles, check=check_all)


def test_flushed_rows_are_freed_during_a_handover_and_the_status_shows_the_moves() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = await fill(world, 4)
        before = await status(world)
        await join_slowly(world)
        async with handing_over(world):
            report = await status(world)
            (job,) = report.jobs
            assert job.kind == "move" and job.running + job.waiting == 4 and job.detail.endswith("left to move")
            assert report.moving_bytes == before.totals.disk_bytes and report.health == "ok"
            page = store_metrics(report, 10, shows_names=True).splitlines()
            assert all(line.endswith((" 0", " 0.0")) for line in page if line.startswith("elanus_jobs"))
            await client.insert(rows([-1]))
            await client.flush()
            await world.sleep(8)
            (shard,) = cast("Any", world.members["streaming 1"].process.streaming).shards()
            assert len(shard.view.locations) == 5
        assert not (await status(world)).moving_bytes

    play_cluster(scenario, OPTIONS, make=Machines(), check=check_all)


@pytest.mark.parametrize("replicas", [1, 2])
def test_new_owner_waits_for_the_warmup_of_a_flush_only_if_it_has_a_view(replicas: int) -> None:
    """With two replicas a follower takes over, and serves the flushed rows from its memory meanwhile."""

    async def scenario(world: ClusterWorld) -> None:
        client = await fill(world, 1, replicas=replicas)
        for name in named(world, "query"):
            link_of(world, name).bytes_per_s = SLOW_BYTES_PER_S / 2
        await client.insert(rows(range(-4 * SEGMENT_ROWS, 0)))
        await client.flush()
        await world.sleep(1)
        await world.kill(world.owner("elanus-dml_0"))
        await world.sleep(25)
        (state,) = world.process.leader.placement.shards.values()
        assert len(state.copies.shown) == (1 if replicas > 1 else 2)
        assert len(await client.search([0.0, 0.0])) == 10

    options = msgspec.structs.replace(OPTIONS, query=2, streaming=2, pchannel_count=1)
    play_cluster(scenario, options, make=Machines())


def test_each_node_fills_at_its_own_pace_and_flushes_go_first(monkeypatch: pytest.MonkeyPatch) -> None:
    load_now = QueryNode.load
    in_flight: dict[QueryNode, list[SegmentLoad]] = {}
    peaks = Counter[QueryNode | None]()

    async def record(self: QueryNode, load: SegmentLoad) -> None:
        loads = in_flight.setdefault(self, [])
        assert not load.is_move or all(other.is_move for other in loads), "a move has overtaken a flush"
        loads.append(load)
        peaks[self] = max(peaks[self], sum(other.is_move for other in loads))
        await load_now(self, load)
        loads.remove(load)

    async def scenario(world: ClusterWorld) -> None:
        clients = [await fill(world, 4, name) for name in "ab"]
        monkeypatch.setattr(QueryNode, "load", record)
        await set_balancing(world, is_on=False)
        slow, fast = await join_slowly(world), await join_slowly(world, 20 * SLOW_BYTES_PER_S)
        async with handing_over(world):
            await world.sleep(5)
            assert (len(world.holders()[slow]), len(world.holders()[fast])) == (0, 4)
            for client in clients:
                await client.insert(rows(range(-2 * SEGMENT_ROWS, 0)))
                await client.flush()
        assert peaks[world.members[slow].process.query] == segment_moves.IN_FLIGHT_MIN

    play_cluster(scenario, OPTIONS, check=check_all)


def test_small_segments_overlap_their_round_trips(monkeypatch: pytest.MonkeyPatch) -> None:
    load_now = QueryNode.load

    async def load_late(self: QueryNode, load: SegmentLoad) -> None:
        await asyncio.sleep(0.3 * load.is_move)
        await load_now(self, load)

    async def scenario(world: ClusterWorld) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        for turn in range(15):
            await client.insert(rows(range(20 * turn, 20 * turn + 20)))
            await client.flush()
        await set_balancing(world, is_on=False)
        monkeypatch.setattr(QueryNode, "load", load_late)
        await world.join("query")
        begun_s = world.clock.monotonic_s()
        await world.leave("query 1")
        assert world.clock.monotonic_s() - begun_s < 30 * 0.3 / segment_moves.IN_FLIGHT_MIN / 1.5

    play_cluster(scenario, OPTIONS)


async def set_balancing(world: ClusterWorld, *, is_on: bool) -> None:
    await cast("Any", world.members[world.active].process.coordinator).suspend_balancing(not is_on)


def test_suspension_drops_the_moves_that_have_not_started() -> None:
    async def scenario(world: ClusterWorld) -> None:
        await fill(world, 14)
        new = await join_slowly(world)
        await world.sleep(1)
        await set_balancing(world, is_on=False)
        await come_to_rest(world)
        assert len(world.holders()[new]) == segment_moves.IN_FLIGHT_MIN
        await set_balancing(world, is_on=True)
        await come_to_rest(world)
        assert len(world.holders()[new]) > segment_moves.IN_FLIGHT_MIN

    play_cluster(scenario, OPTIONS, make=Machines(), check=check_all)


def test_failing_move_is_reported_and_holds_up_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    load_now = QueryNode.load
    refused_ids: set[int] = set()

    async def refuse(self: QueryNode, load: SegmentLoad) -> None:
        if any(entry.segment_id in refused_ids for entry in load.manifest.segments):
            raise StorageError("access denied")
        await load_now(self, load)

    async def scenario(world: ClusterWorld) -> None:
        client = await fill(world, 3)
        await set_balancing(world, is_on=False)
        refused_ids.add(min(world.holders()["query 1"]))
        monkeypatch.setattr(QueryNode, "load", refuse)
        new, old = await join_slowly(world), world.members["query 1"].process
        await world.sleep(1)
        request = MoveSegmentsRequest(collection="c", source_id=old.node_id, segment_ids=tuple(refused_ids))
        with pytest.raises(UnavailableError, match="access denied"):
            await world.proxy.move_segments(request)
        assert not (await status(world)).jobs, "the operator's move is not retried"
        await old.set_draining(True)
        await world.sleep(40)
        (warning,) = (await status(world)).warnings
        assert warning.kind == "move_failing" and "access denied" in warning.message
        assert len(world.holders()[new]) == 2 and await client.count() == 3 * SEGMENT_ROWS
        refused_ids.clear()
        await come_to_rest(world)
        assert not world.holders()["query 1"] and not (await status(world)).warnings

    play_cluster(scenario, OPTIONS, check=check_all)


def test_load_balance_and_a_further_replica_return_once_their_segments_are_served() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = await fill(world, 2)
        await set_balancing(world, is_on=False)
        new, source_id = await join_slowly(world), world.members["query 1"].process.node_id
        await world.sleep(1)
        await world.proxy.move_segments(MoveSegmentsRequest(collection="c", source_id=source_id))
        assert len(world.holders()[new]) == 2 and not world.holders()["query 1"]
        link_of(world, "query 1").bytes_per_s = SLOW_BYTES_PER_S
        await client.load(replicas=2)
        assert all(len(held) == 2 for held in world.holders().values())

    play_cluster(scenario, msgspec.structs.replace(OPTIONS, streaming=2), check=check_all)


@pytest.mark.parametrize("warmup", ["sync", "disable"])
def test_loaded_bytes_are_the_need_whatever_moves_or_is_lost(warmup: str) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = await fill(world, 2, replicas=2, properties={"warmup.vectorIndex": warmup})
        report = await status(world)
        assert report.loaded_bytes == pytest.approx(sum(node.segment_bytes for node in report.nodes), abs=4)
        await join_slowly(world)
        leaving = asyncio.ensure_future(world.leave("query 1"))
        while not leaving.done():
            assert (await status(world)).loaded_bytes == report.loaded_bytes
            await world.sleep(1)
        for name in named(world, "query"):
            await world.kill(name)
            await world.sleep(3)
            assert (await status(world)).loaded_bytes == report.loaded_bytes
        await world.join("query")
        await client.search([1.0, 0.0])
        assert ((await status(world)).loaded_bytes > report.loaded_bytes) == (warmup == "disable")
        world.process.leader.placement.dormant.update(world.process.leader.catalog.loads)
        assert not (await status(world)).loaded_bytes

    play_cluster(scenario, msgspec.structs.replace(OPTIONS, query=2, streaming=2), make=Machines())


def test_small_cache_gets_a_small_share_and_a_warning_once_it_is_alone() -> None:
    machines = Machines()

    async def scenario(world: ClusterWorld) -> None:
        await fill(world, 6)
        machines.cache_bytes = (await status(world)).totals.disk_bytes // 2
        small = (await world.join("query")).name
        await come_to_rest(world)
        assert not world.holders()[small] and not (await status(world)).warnings
        await world.leave("query 1")
        assert [warning.kind for warning in (await status(world)).warnings] == ["cache_too_small"]

    play_cluster(scenario, OPTIONS, make=machines)


@pytest.mark.parametrize(
    "event", ["all", "one", *(pytest.param(one, marks=pytest.mark.extended) for one in ("wrong", "old"))]
)
def test_restarted_nodes_get_back_what_they_have_cached(event: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """`wrong`: a node's files are gone after its report. `old`: it runs a release that makes none."""
    machines = Machines()

    async def not_offered(_: QueryNode) -> tuple[int, ...]:
        raise NotOfferedError("list_cached_files")

    async def scenario(world: ClusterWorld) -> None:
        clients = [await fill(world, 2, name) for name in "abc"]
        await come_to_rest(world)
        before = world.holders()
        stopped = ["query 1", "query 2", "query 3"] if event == "all" else ["query 3"]
        machines.spare_disks = machines.disks[-len(stopped) :]
        if event == "all":
            await world.kill(world.active)
        for name in stopped:
            await world.kill(name)
        await world.sleep(5)
        if event == "old":
            monkeypatch.setattr(QueryNode, "list_cached_files", not_offered)
        started = [(await world.join("query")).name for _ in stopped]
        if event == "wrong":
            for name in machines.disks[-1].list("/cache"):
                machines.disks[-1].remove(f"/cache/{name}")
        if event == "all":
            await world.join("coordinator")
            await world.sleep(3)
        await come_to_rest(world)
        assert [await client.count() for client in clients] == [2 * SEGMENT_ROWS] * 3
        assert [len(held) for held in world.holders().values()] == [2, 2, 2]
        if event in ("all", "one"):
            assert not any(link_of(world, name).carried_bytes for name in started)
            assert sorted(map(sorted, world.holders().values())) == sorted(map(sorted, before.values()))

    play_cluster(scenario, msgspec.structs.replace(OPTIONS, query=3), make=machines, check=check_all)


def test_follower_frees_the_flushed_rows_of_a_collection_that_is_not_loaded() -> None:
    async def scenario(world: ClusterWorld) -> None:
        await Client(world, "served").create(replicas=2)
        client = Client(world, "filling")
        await client.create(load=False)
        nodes: list[Any] = [world.members[name].process.streaming for name in named(world, "streaming")]
        for number in range(2):
            await client.insert(rows([number]))
            await world.sleep(2)
            assert all(any(shard.growing_bytes for shard in node.shards()) for node in nodes)
            await client.flush()
            await world.sleep(2)
            assert not any(shard.growing_bytes for node in nodes for shard in node.shards())

    play_cluster(scenario, ClusterOptions(pchannel_count=1), check=check_all)


def test_a_drain_does_not_wait_for_what_the_leaving_node_cannot_fetch() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = await fill(world, 4)
        await set_balancing(world, is_on=False)
        await join_slowly(world, 4 * SLOW_BYTES_PER_S)
        leaving = world.members["query 1"].process
        link_of(world, "query 1").bytes_per_s = 1
        draining = asyncio.ensure_future(leaving.drain(60.0))
        await world.sleep(1)
        await client.index("value", {"index_type": "STL_SORT"})
        await world.sleep(40)
        assert draining.done() and draining.result()

    play_cluster(scenario, OPTIONS)


def test_a_segment_that_is_too_small_for_an_index_moves_warm() -> None:
    vector = FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "768"})
    values = np.random.default_rng(0).standard_normal((400, 768), np.float32)

    async def scenario(world: ClusterWorld) -> None:
        client = Client(world, "c", (ID, vector))
        await client.create(index_type="AUTOINDEX", shard_count=1)
        await client.insert([{"id": key, "vector": row} for key, row in enumerate(values)])
        await client.flush()
        await world.sleep(1)
        link = link_of(world, await join_slowly(world, 10**6))
        await world.sleep(1)
        await world.leave("query 1")
        assert link.carried_bytes >= values.nbytes

    play_cluster(scenario, OPTIONS, make=Machines())
