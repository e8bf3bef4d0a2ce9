"""Joins and other long merges on whole servers and clusters, with segments of a hundred rows."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace as replace_field
from typing import Any, Final

import numpy as np
import pytest
from msgspec.structs import replace

from elanus.app.config.settings import CompactionSettings, SegmentSettings, Settings
from elanus.app.server.embedded_jobs import finish_jobs
from elanus.app.server.roles import AllRoles, ProcessContext, Roles
from elanus.base.errors import TooLargeError
from elanus.base.limits import GIB
from elanus.base.process.memory_budget import Consumer
from elanus.base.telemetry.events import Event, Events, Level
from elanus.base.thresholds import Thresholds
from elanus.index.errors import IndexBuildError
from elanus.index.file import read_trailer
from elanus.index.native.graph import KERNEL
from elanus.model.jobs import CancelJobRequest, JobKind, JobReport, JobState
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest, CompactRequest
from elanus.model.segment import SegmentEntry
from elanus.model.snapshots import CreateSnapshotRequest, SnapshotRequest
from elanus.model.types import CompactionStatus
from elanus.nodes.coordinator.jobs.compaction import joins
from elanus.nodes.coordinator.jobs.compaction.join_policy import Hold
from elanus.nodes.coordinator.leader import Leader, LeaderLimits
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import BuildTask
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World
from elanus.testing.thresholds import as_environment
from tests.nodes.node_calls import ID, NAME, VALUE, VECTOR, Client, row, rows, run

pytestmark = pytest.mark.slow

ROWS: Final = 100
SEGMENT_BYTES: Final = 6000
"""A flush of `ROWS` has over half of this."""
TIME_SCALE: Final = 0.02
START_S: Final = TIME_SCALE * joins.START_DELAY_S
PAUSE_S: Final = TIME_SCALE * joins.PAUSE_S
STOP_S: Final = 5.0
COLLECTION: Final = CollectionRequest(collection="c")


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in as_environment(Thresholds(join_time_scale=TIME_SCALE)).items():
        monkeypatch.setenv(name, value)


class Rig:
    """Makes roles that index tiny segments and join them. A long merge's build waits while `is_holding`."""

    def __init__(self, *, is_holding: bool = True, joins: bool = True) -> None:
        self.is_holding = is_holding
        self.joins = joins
        self.error: Callable[[BuildTask], Exception | None] = lambda _: None
        self.held: list[DataNode] = []
        """The nodes on which a build is being held."""
        self.events: list[Event] = []
        self.all_roles: AllRoles | None = None

    def __call__(self, context: ProcessContext) -> Roles:
        rig = self

        class HoldingNode(DataNode):
            async def _index_vectors(self, task: BuildTask, *arguments: Any) -> Any:
                rig.held.append(self)
                try:
                    while task.is_long and rig.is_holding:
                        await self._runtime.clock.sleep(0.1)
                finally:
                    rig.held.remove(self)
                if (error := rig.error(task)) is not None:
                    raise error
                return await super()._index_vectors(task, *arguments)

        class JoiningRoles(Roles):
            data_kind = HoldingNode

            def leader(self, leadership: Any, peers: Any, limits: LeaderLimits) -> Leader:
                background = replace(limits.background, index_rows_min=2, joins=rig.joins)
                return super().leader(leadership, peers, replace_field(limits, background=background))

            def build_all(self, *arguments: Any, **named: Any) -> AllRoles:
                rig.all_roles = super().build_all(*arguments, **named)
                return rig.all_roles

        events = Events(context.runtime.clock.now_ms, level=Level.INFO, sink=self.events.append)
        return JoiningRoles(replace_field(context, events=events))

    def logged(self, name: str, field: str = "reason") -> list[Any]:
        return [event.fields[field] for event in self.events if event.name == name]

    def play(self, scenario: Callable[[World], Awaitable[None]], **options: Any) -> None:
        run(scenario, Options(**{"segment_bytes_max": SEGMENT_BYTES, "codec": True, **options}), parts=self)


async def fill(world: Any, segment_count: int = 5, name: str = "c", *, searches: bool = True) -> Client:
    client = Client(world, name)
    await client.create(index_type="HNSW")
    for first in range(0, segment_count * ROWS, ROWS):
        await client.insert(rows(range(first, first + ROWS)))
        await client.flush()
    await client.wait_indexed()
    if searches:
        await client.search([0, 0])
    return client


async def wait_until(world: Any, condition: Callable[[], object], limit_s: float = 60) -> None:
    for _ in range(int(10 * limit_s)):
        if condition():
            return
        await world.sleep(0.1)
    raise AssertionError("the condition did not come to hold")


def list_segments(world: Any) -> list[SegmentEntry]:
    states = world.process.leader.shards.values()
    return sorted((entry for state in states for entry in state.manifest.segments), key=lambda one: -one.row_count)


def count_rows(world: Any) -> list[int]:
    return [entry.row_count for entry in list_segments(world)]


async def list_joins(world: Any) -> list[JobReport]:
    return [job for job in await world.proxy.list_jobs() if job.kind == JobKind.JOIN]


async def list_strays(world: Any) -> set[str]:
    """Return the segment files that no manifest names."""
    named = {file.key for state in world.process.leader.shards.values() for file in state.manifest.files}
    return {key for key in await world.process.objects.list("collection/") if "/segments/" in key} - named


async def begin_long_compaction(world: Any) -> int:
    reply = await world.proxy.compact(CompactRequest(collection="c", target_bytes=100 * SEGMENT_BYTES))
    return int(reply.compaction_id)


# --- joins ----------------------------------------------------------------------------------------------------------
def test_a_searched_collection_is_joined_once_with_the_writes_that_arrive_meanwhile() -> None:
    rig = Rig()

    async def scenario(world: World) -> None:
        client = await fill(world, 9, searches=False)
        await world.sleep(3 * START_S)
        assert rig.logged("join.held") == [Hold.JUST_STARTED, Hold.NOT_SEARCHED]
        await client.search([0, 0])
        await wait_until(world, lambda: rig.held)
        (job,) = await list_joins(world)
        assert (job.state, job.description.detail) == (JobState.RUNNING, "4 segments of 400 rows: indexing")
        await client.delete_ids([1, 150])
        await client.upsert([row(2, 7)])
        await client.flush()
        rig.is_holding = False
        await world.sleep(60)
        assert [job.state for job in await list_joins(world)] == [JobState.COMPLETED] * 2
        assert count_rows(world)[:2] == [4 * ROWS] * 2
        assert all(entry.indexes and entry.is_joined for entry in list_segments(world)[:2])
        assert await client.values() == {key: 7 * (key == 2) for key in range(9 * ROWS) if key not in (1, 150)}

        await client.compact()
        assert count_rows(world)[:2] == [4 * ROWS, 4 * ROWS - 3]
        assert all(entry.is_joined and entry.bytes_max for entry in list_segments(world)[:2])

    rig.play(scenario, retention_ms=0)


async def compact(world: World, rig: Rig) -> None:
    await Client(world).compact()


async def create_index(world: World, rig: Rig) -> None:
    await Client(world).index("value", {"index_type": "INVERTED"})


async def erase(world: World, rig: Rig) -> None:
    await Client(world).delete_ids([1])
    await world.proxy.erase(COLLECTION)


async def set_ttl(world: World, rig: Rig) -> None:
    properties = {"collection.ttl.seconds": "100000"}
    await world.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties=properties))


async def cancel(world: World, rig: Rig) -> None:
    await world.proxy.cancel_job(CancelJobRequest((await list_joins(world))[0].job_id))


async def wait_for_memory(world: World, rig: Rig) -> None:
    budget = world.process.runtime.memory
    budget.limit_bytes = int(1.3 * budget.used_bytes())
    async with world.process.data._memory.reserve(Consumer.BUILDS, budget.limit_bytes // 2):
        budget.limit_bytes = 0


async def exit_helper(world: World, rig: Rig) -> None:
    assert rig.all_roles is not None
    await finish_jobs(rig.all_roles)


async def drop(world: World, rig: Rig) -> None:
    await Client(world).drop()


async def compact_another(world: World, rig: Rig) -> None:
    await fill(world, 2, "other")
    await world.proxy.compact(CompactRequest(collection="other", target_bytes=100 * SEGMENT_BYTES))
    await wait_until(world, lambda: rig.logged("join.abandoned"), STOP_S)
    rig.is_holding = False


@pytest.mark.parametrize(
    ("act", "reason"),
    [
        (compact, Hold.COMPACTION),
        (compact_another, Hold.COMPACTION),
        (create_index, "indexes have changed"),
        (erase, Hold.ERASURE),
        (set_ttl, Hold.TTL),
        (cancel, "cancelled"),
        (wait_for_memory, "a task waits for memory"),
        (exit_helper, Hold.EXITING),
        (drop, "dropped"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_join_yields_and_leaves_no_file(act: Callable[[World, Rig], Awaitable[None]], reason: str) -> None:
    rig = Rig()

    async def scenario(world: World) -> None:
        await fill(world)
        await wait_until(world, lambda: rig.held)
        written = await list_strays(world)
        assert written
        await asyncio.wait_for(act(world, rig), 30)
        await world.sleep(STOP_S)
        assert not rig.held
        (logged,) = rig.logged("join.abandoned")
        assert reason in logged
        assert [job.state for job in await list_joins(world)] == [JobState.CANCELLED]
        assert written.isdisjoint(await world.process.objects.list("collection/"))

    rig.play(scenario)


def test_a_join_yields_to_the_erasure_deadline_of_deletes_that_arrive_meanwhile() -> None:
    rig = Rig()

    async def scenario(world: World) -> None:
        client = await fill(world)
        await wait_until(world, lambda: rig.held)
        await client.delete_ids([1])
        await client.flush()
        await world.sleep(40)
        assert rig.logged("join.abandoned") == [Hold.ERASURE]
        assert sum(count_rows(world)) == 5 * ROWS - 1

    rig.play(scenario, retention_ms=0, erasure_deadline_s=40)


def test_a_refused_join_waits_twice_as_long_each_time() -> None:
    rig = Rig(is_holding=False)
    rig.error = lambda task: TooLargeError("no memory") if task.is_join else None

    async def scenario(world: World) -> None:
        await fill(world)
        await world.sleep(START_S + 4 * PAUSE_S)
        assert count_rows(world) == [ROWS] * 5
        assert not await list_strays(world)

    rig.play(scenario)
    starts_s = [event.at_ms / 1000 for event in rig.events if event.name == "join.started"]
    assert np.diff(starts_s) == pytest.approx([PAUSE_S, 2 * PAUSE_S], abs=2)


def test_inputs_whose_build_has_failed_are_not_joined_again() -> None:
    rig = Rig(is_holding=False)
    rig.error = lambda task: IndexBuildError("broken") if task.is_join else None

    async def scenario(world: World) -> None:
        await fill(world)
        await world.sleep(START_S + 2 * PAUSE_S)
        assert count_rows(world) == [ROWS] * 5
        assert rig.logged("join.abandoned") == ["broken"]
        assert rig.logged("join.held")[-1] == Hold.BUILD_FAILED

    rig.play(scenario)


def test_a_snapshot_holds_a_join_back_until_it_is_dropped() -> None:
    rig = Rig(is_holding=False)

    async def scenario(world: World) -> None:
        await fill(world)
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="s"))
        await world.sleep(2 * START_S)
        assert rig.logged("join.held")[-1] == Hold.PINNED
        await world.proxy.drop_snapshot(SnapshotRequest(collection="c", name="s"))
        await wait_until(world, lambda: count_rows(world) == [4 * ROWS, ROWS])

    rig.play(scenario)


def test_a_killed_join_leaves_no_file_and_waits_after_the_start() -> None:
    rig = Rig()

    async def scenario(world: World) -> None:
        client = await fill(world)
        await wait_until(world, lambda: rig.held)
        await world.crash(power_seed=1)
        rig.is_holding = False
        await client.search([0, 0])
        await world.sleep(START_S / 2)
        assert count_rows(world) == [ROWS] * 5
        assert not await list_strays(world)
        await wait_until(world, lambda: count_rows(world) == [4 * ROWS, ROWS])

    rig.play(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("is_crowded", [False, True])
def test_real_graphs_are_joined_unless_one_walks_the_vectors(is_crowded: bool) -> None:
    assert KERNEL.wait()
    rig = Rig(is_holding=False)
    vectors = np.random.default_rng(0).normal(size=(5500, 16))
    if is_crowded:
        vectors[1100:1200] = vectors[0] + 1e-5 * vectors[1100:1200]

    async def read_factors(world: World) -> tuple[float, int]:
        (index,) = (one for one in list_segments(world)[0].indexes if one.resolved_type == "HNSW")
        trailer = read_trailer(await world.process.objects.map(index.file.key))
        return trailer.walk_effort, trailer.ef_factor

    async def scenario(world: World) -> None:
        client = Client(world, fields=(ID, replace(VECTOR, type_params={"dim": "16"}), VALUE, NAME))
        await client.create(index_type="AUTOINDEX")
        for keys in np.arange(5500).reshape(5, -1).tolist():
            await client.insert([row(key, vector=vectors[key].tolist()) for key in keys])
            await client.flush()
        await client.search(vectors[0].tolist())
        await world.sleep(3 * START_S)
        if is_crowded:
            assert rig.logged("join.held")[-1] == Hold.WALKS_VECTORS
            assert await read_factors(world) == (1, 1)
            return
        assert await read_factors(world) == (pytest.approx(1.2, abs=0.1), 2)
        await erase(world, rig)
        await wait_until(world, lambda: count_rows(world) == [4399, 1100])
        assert await read_factors(world) == (pytest.approx(1.2, abs=0.1), 2)

    rig.play(scenario, segment_bytes_max=120_000)


@pytest.mark.parametrize(
    ("setting", "bytes_max", "expected"),
    [(None, GIB, True), (None, 2 * GIB, False), (False, GIB, False), (True, 2 * GIB, True)],
)
def test_joins_are_on_unless_the_segment_size_was_chosen(setting: bool | None, bytes_max: int, expected: bool) -> None:
    settings = Settings(
        compaction=CompactionSettings(joins=setting), segment=SegmentSettings(segment_bytes_max=bytes_max)
    )
    assert settings.joins_segments is expected


# --- long merges of clients -----------------------------------------------------------------------------------------
def test_another_collection_is_merged_and_indexed_beside_a_long_merge(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elanus.nodes.task_cost.SHORT_S_MAX", 0.0)  # No task overtakes for being short.
    rig = Rig(joins=False)

    async def scenario(world: World) -> None:
        await fill(world)
        await begin_long_compaction(world)
        await wait_until(world, lambda: rig.held)
        other = Client(world, "other")
        await other.create(index_type="HNSW")
        for first in range(0, 40, 10):
            await other.insert(rows(range(first, first + 10)))
            await other.flush()
        await wait_until(world, lambda: count_rows(world)[-1] == 40 and list_segments(world)[-1].indexes)
        assert rig.held
        rig.is_holding = False
        await wait_until(world, lambda: count_rows(world) == [5 * ROWS, 40])
        assert not list_segments(world)[0].is_joined

    rig.play(scenario)


@pytest.mark.parametrize("is_dropped", [False, True])
def test_a_drop_or_a_cancellation_stops_a_long_merge(is_dropped: bool) -> None:
    rig = Rig(joins=False)

    async def scenario(world: World) -> None:
        client = await fill(world)
        job_id = await begin_long_compaction(world)
        await wait_until(world, lambda: rig.held)
        written = await list_strays(world)
        await (client.drop() if is_dropped else world.proxy.cancel_job(CancelJobRequest(job_id)))
        await world.sleep(STOP_S)
        assert not rig.held
        assert written and written.isdisjoint(await world.process.objects.list("collection/"))

    rig.play(scenario)


@pytest.mark.parametrize("error", [IndexBuildError("broken"), TooLargeError("no memory")], ids=repr)
def test_a_long_merge_fails_rather_than_lose_an_index(error: Exception) -> None:
    rig = Rig(is_holding=False, joins=False)
    rig.error = lambda task: error if task.is_long else None

    async def scenario(world: World) -> None:
        await fill(world)
        job_id = await begin_long_compaction(world)
        await world.sleep(STOP_S)
        state = await world.proxy.compaction_state(job_id)
        assert (state.state, state.failed) == (CompactionStatus.COMPLETED, 1)
        assert count_rows(world) == [ROWS] * 5
        assert not await list_strays(world)

    rig.play(scenario)


def test_a_drain_moves_a_long_merge_to_another_node() -> None:
    rig = Rig(joins=False)

    async def scenario(world: ClusterWorld) -> None:
        await fill(world)
        await begin_long_compaction(world)
        await wait_until(world, lambda: rig.held)
        (first,) = rig.held
        (process,) = (one.process for one in world.members.values() if one.process.data is first)
        await process.set_draining(True)
        await wait_until(world, lambda: rig.held and first not in rig.held, STOP_S)
        rig.is_holding = False
        await wait_until(world, lambda: count_rows(world) == [5 * ROWS] and list_segments(world)[0].indexes)

    play_cluster(scenario, ClusterOptions(data=2, segment_bytes_max=SEGMENT_BYTES), make=rig)


@pytest.mark.parametrize(("segment_count", "expected"), [(6, 6), (9, 6)])
def test_each_query_node_keeps_two_segments(segment_count: int, expected: int) -> None:
    rig = Rig(is_holding=False)

    async def scenario(world: ClusterWorld) -> None:
        await fill(world, segment_count)
        await world.sleep(3 * START_S)
        assert len(count_rows(world)) == expected
        assert rig.logged("join.held")[-1] == Hold.FEW_SEGMENTS

    play_cluster(scenario, ClusterOptions(query=2, segment_bytes_max=SEGMENT_BYTES), make=rig)


# --- rewrites -------------------------------------------------------------------------------------------------------
def test_a_rewrite_whose_build_cannot_fit_is_divided_before_its_commit() -> None:
    rig = Rig()

    async def scenario(world: World) -> None:
        await fill(world, 1)
        rig.error = lambda task: TooLargeError("no memory") if task.entry.row_count > 30 else None
        await erase(world, rig)
        await wait_until(world, lambda: sum(count_rows(world)) == ROWS - 1)
        assert len(count_rows(world)) == 4
        assert all(entry.indexes for entry in list_segments(world))
        assert rig.logged("segments.compacted", "outputs") == [4]

    rig.play(scenario)


def test_a_rewrite_that_no_division_helps_still_erases() -> None:
    rig = Rig()

    async def scenario(world: World) -> None:
        await fill(world, 1)
        rig.error = lambda task: TooLargeError("no memory") if task.inputs else None
        await erase(world, rig)
        await wait_until(world, lambda: sum(count_rows(world)) == ROWS - 1)

    rig.play(scenario)
