"""Merges are sized to the data nodes' memory, a division is undone when memory allows, and none of it loops."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.errors import TooLargeError
from elanus.base.limits import KIB, MIB
from elanus.base.process.memory_budget import MemoryBudget
from elanus.model.requests import IndexRequest
from elanus.model.segment import SegmentEntry
from elanus.nodes import task_cost
from elanus.nodes.cluster.protocol_version import REPORTS_ROOM
from elanus.nodes.coordinator.jobs import background_tasks
from elanus.nodes.coordinator.jobs.compaction import merges
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import BuildTask, CompactTask
from elanus.testing.harness.standalone import Options, World
from tests.nodes.coordinator.test_upkeep import compact, entries_of, flush_rows
from tests.nodes.node_calls import Client, run

ROWS = 4400
"""Their build needs about 135 MiB."""
BUDGET_BYTES = 1024 * MIB
MERGE_LIMIT_S, ROOM_CHECK_S = 100.0, 50.0
LONG_S = MERGE_LIMIT_S + 2 * ROOM_CHECK_S
OPTIONS = Options(segment_bytes_max=512 * KIB)


@pytest.fixture(autouse=True)
def costly_builds_and_short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_tasks, "MERGE_LIMIT_S", MERGE_LIMIT_S)
    monkeypatch.setattr(merges, "ROOM_CHECK_S", ROOM_CHECK_S)
    monkeypatch.setattr(task_cost, "COPYING_RATIO", 4000)
    monkeypatch.setattr(task_cost, "streamed_build_bytes", lambda *_: None)


@dataclass
class Machine:
    """A server whose idle process leaves `room_mib` to a build, and which records its merges' numbers of segments."""

    room_mib: int
    surprise: float = 1.0
    """The factor by which builds need more than the coordinator estimates."""
    rows_max: int = ROWS
    """A build of more rows is refused, without a reservation's size, as 0.9.0 does."""
    merges: list[tuple[int, int]] = field(default_factory=list)
    merge_s: float = 0.0

    def __call__(self, context: ProcessContext) -> Roles:
        machine = self

        class Node(DataNode):
            def _reserve_build(self, task: BuildTask, size_bytes: int, scratch_bytes: int = 0) -> Any:
                if task.entry.row_count > machine.rows_max:
                    raise TooLargeError("a task takes 135 MB of memory; 100 MB are free")
                return super()._reserve_build(task, int(machine.surprise * size_bytes), scratch_bytes)

            async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
                machine.merges.append((len(task.inputs), len(task.output_ids)))
                await self._runtime.clock.sleep(machine.merge_s)
                return await super().compact(task)

        budget = MemoryBudget(BUDGET_BYTES, context.runtime.clock, lambda: (755 - self.room_mib) * MIB)
        roles = Roles(replace(context, runtime=replace(context.runtime, memory=budget)))
        roles.data_kind = Node
        return roles


async def load(world: World, flush_count: int) -> Client:
    client = Client(world)
    await client.create(index_type="IVF_FLAT", load=False)
    for first in range(0, ROWS, ROWS // flush_count):
        await flush_rows(client, first, ROWS // flush_count)
    await world.sleep(60)
    return client


async def count_rows(world: World, client: Client) -> list[int]:
    entries = await entries_of(world, client)
    assert all(entry.indexes for entry in entries)
    return sorted(entry.row_count for entry in entries)


@pytest.mark.slow
@pytest.mark.parametrize("is_upgraded", [True, False])
def test_a_merge_is_sized_to_the_room_once_all_nodes_are_upgraded(is_upgraded: bool) -> None:
    machine = Machine(room_mib=130)

    async def scenario(world: World) -> None:
        if not is_upgraded:
            world.process.leader.context.protocol.active = REPORTS_ROOM - 1
        client = await load(world, 4)
        if not is_upgraded:
            assert machine.merges == [(4, 1), (1, 2)]
            return
        await compact(world, client)
        assert await count_rows(world, client) == [1100, 3300]
        assert machine.merges == [(3, 1)]
        machine.room_mib = 200
        await world.sleep(ROOM_CHECK_S + 60)
        assert await count_rows(world, client) == [ROWS]

    run(scenario, OPTIONS, parts=machine)


@pytest.mark.slow
def test_a_divided_segment_merges_again_only_when_its_build_has_room() -> None:
    machine = Machine(room_mib=200, surprise=2)

    async def scenario(world: World) -> None:
        client = await load(world, 1)
        await world.sleep(LONG_S)
        assert machine.merges == [(1, 2)]
        for entry in await entries_of(world, client):
            assert not entry.bytes_max and entry.refused_build is not None
            assert 260 * MIB < entry.refused_build.needed_bytes < 280 * MIB
        machine.room_mib = 320
        await world.sleep(ROOM_CHECK_S + 60)
        assert await count_rows(world, client) == [ROWS]
        assert machine.merges == [(1, 2), (2, 1)]

    run(scenario, OPTIONS, parts=machine)


@pytest.mark.extended
def test_a_merge_that_is_refused_despite_the_room_is_not_repeated_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node reports room for the build, and has less whenever the build starts."""
    monkeypatch.setattr("elanus.nodes.data.memory.TaskMemory.measure_room", lambda *_: 180 * MIB)
    machine = Machine(room_mib=120)

    async def scenario(world: World) -> None:
        client = await load(world, 1)
        await world.sleep(4 * LONG_S)
        assert machine.merges == [(1, 2), (2, 1), (1, 2)]
        assert await count_rows(world, client) == [ROWS // 2] * 2

    run(scenario, OPTIONS, parts=machine)


@pytest.mark.extended
def test_a_target_size_outlasts_a_division() -> None:
    machine = Machine(room_mib=200)

    async def scenario(world: World) -> None:
        client = await load(world, 1)
        (whole,) = await entries_of(world, client)
        await compact(world, client, whole.size_bytes * 2 // 3)
        machine.surprise = 4
        await client.proxy.drop_index(IndexRequest(collection=client.name, index_name="vector"))
        await client.index("vector", {"index_type": "IVF_FLAT", "metric_type": "L2"})
        await world.sleep(60)
        assert await count_rows(world, client) == [ROWS // 4] * 4
        machine.room_mib = 700
        await world.sleep(LONG_S)
        assert await count_rows(world, client) == [ROWS // 2] * 2

    run(scenario, OPTIONS, parts=machine)


@pytest.mark.extended
def test_a_division_without_a_known_reservation_holds_until_a_client_compacts() -> None:
    machine = Machine(room_mib=700, rows_max=ROWS - 1)

    async def scenario(world: World) -> None:
        client = await load(world, 1)
        machine.rows_max = ROWS
        await world.sleep(LONG_S)
        assert [bool(entry.bytes_max) for entry in await entries_of(world, client)] == [True, True]
        await compact(world, client)
        assert await count_rows(world, client) == [ROWS]

    run(scenario, OPTIONS, parts=machine)


@pytest.mark.extended
def test_flushes_join_a_merge_that_waits_for_the_running_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_cost, "VECTOR_BYTES_PER_S", 10.0)  # A flush is worth a long wait.
    monkeypatch.setattr(task_cost, "COPYING_RATIO", 4)
    machine = Machine(room_mib=700, merge_s=100)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(load=False)
        for number in range(11):
            await flush_rows(client, 1000 * number, 1000)
            await world.sleep(0.3)
        await world.sleep(150)
        assert machine.merges == [(4, 1), (8, 1)], "seven flushes, and the first output"

    run(scenario, Options(segment_bytes_max=160 * KIB), parts=machine)


@pytest.mark.slow
def test_a_clients_rewrite_that_does_not_fit_is_divided(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(room_mib=200)

    async def scenario(world: World) -> None:
        client = await load(world, 1)
        await client.delete(f"id in {list(range(400))}")
        await client.flush()
        await world.sleep(OPTIONS.retention_ms / 1000 + 60)
        monkeypatch.setattr("elanus.nodes.data.node.merge_bytes", lambda _, count, *more: 300 * MIB // count)
        await compact(world, client)
        assert await count_rows(world, client) == [2000, 2000]

    run(scenario, OPTIONS, parts=machine)
