"""A job that the process died in twice fails with that reason. One death, or a clean stop, changes nothing."""

from __future__ import annotations

import asyncio
import json
from contextlib import nullcontext
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.errors import QuarantinedError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.imports import ImportJobsRequest, ImportRequest, ImportState
from elanus.model.requests import IndexRequest
from elanus.model.types import IndexStatus
from elanus.nodes.crash_journal import CrashJournal, JobCrashedError
from elanus.nodes.data.journaled import JournaledDataNode
from elanus.nodes.data.node import DataNode
from elanus.nodes.query.node import QueryNode
from elanus.testing.client import Client, rows
from elanus.testing.fakes import virtual_time
from elanus.testing.harness.standalone import World
from tests.containment.stores import ROW_COUNT
from tests.nodes.node_calls import refused, run

pytestmark = pytest.mark.slow

REASON = "the process died 2 times during"


def journaled(context: ProcessContext) -> Roles:
    return Roles(replace(context, crash_directory="/store/jobs"))


class Trap:
    """Makes a method hang, so that the process can be killed within it."""

    def __init__(self, kind: type, method: str) -> None:
        self.entries = 0
        self._patch = pytest.MonkeyPatch()
        self._place = (kind, method)
        self._killed_at = 0

    def __enter__(self) -> Trap:
        async def hang(*_: Any) -> None:
            self.entries += 1
            await asyncio.Event().wait()

        self._patch.setattr(*self._place, hang)
        return self

    def __exit__(self, *_: object) -> None:
        self._patch.undo()

    async def spring(self, world: World, *, dies: bool = True) -> None:
        """Wait until the method runs, end the process and start it again."""
        while self.entries == self._killed_at:
            await world.sleep(0.5)
        self._killed_at = self.entries
        with pytest.MonkeyPatch.context() as patch:
            if dies:  # The harness ends a process by cancelling its tasks, whose cleanup a real death skips.
                patch.setattr(CrashJournal, "_remove", lambda *_: None)
            await world.kill()
        await world.start()

    async def spring_twice(self, world: World) -> None:
        """Die twice in the method, and see that it does not run a third time."""
        await self.spring(world)
        await self.spring(world)
        await world.sleep(30)
        assert self.entries == self._killed_at


async def flushed(world: World, row_count: int, index_type: str = "FLAT") -> Client:
    client = Client(world)
    await client.create(index_type=index_type)
    await client.insert(rows(range(row_count)))
    await client.flush()
    return client


def test_build_fails_and_stays_failed() -> None:
    async def scenario(world: World) -> None:
        with Trap(DataNode, "build") as trap:
            client = await flushed(world, ROW_COUNT, "IVF_FLAT")
            await trap.spring_twice(world)
        await world.restart()
        await world.sleep(30)
        (index,) = await world.proxy.describe_index(IndexRequest(collection="c"))
        assert index.state is IndexStatus.FAILED and REASON in index.fail_reason
        assert await client.count() == ROW_COUNT

    run(scenario, parts=journaled)


def test_the_build_of_a_merge_is_not_run_again() -> None:
    async def scenario(world: World) -> None:
        client = await flushed(world, ROW_COUNT, "IVF_FLAT")
        await client.wait_indexed()
        with Trap(DataNode, "build") as trap:
            await client.insert(rows(range(ROW_COUNT, ROW_COUNT + ROW_COUNT // 2)))
            await client.flush()
            await trap.spring(world)
            await trap.spring(world)
        await world.sleep(30)
        (failure,) = world.process.events.recent("index.build_failed")
        assert f"{REASON} the build of index" in str(failure.fields) and "for a merge of" in str(failure.fields)
        assert await client.segment_count() == 1

    run(scenario, parts=journaled)


@pytest.mark.parametrize("is_join", [False, True])
def test_a_client_may_repeat_a_long_merge_that_was_refused(is_join: bool) -> None:
    async def scenario(runtime: Runtime) -> None:
        node = mock.AsyncMock(DataNode)
        task = mock.Mock(inputs=(1, 2), is_long=True, is_join=is_join)
        with mock.patch.object(CrashJournal, "_remove"):
            for _ in range(2):
                await JournaledDataNode(node, CrashJournal(runtime, "/jobs")).compact(task)
        restarted = JournaledDataNode(node, CrashJournal(runtime, "/jobs"))
        with pytest.raises(JobCrashedError):
            await restarted.compact(task)
        with pytest.raises(JobCrashedError) if is_join else nullcontext():
            await restarted.compact(task)

    virtual_time.run(scenario)


def test_compaction_is_not_run_again() -> None:
    async def scenario(world: World) -> None:
        with Trap(DataNode, "compact") as trap:
            client = await flushed(world, 3)
            await client.insert(rows([3]))
            await client.flush()
            await trap.spring_twice(world)
        assert any(REASON in str(event.fields) for event in world.process.events.recent("background.task_failed"))
        assert (await client.segment_count(), await client.count()) == (2, 4)

    run(scenario, parts=journaled)


@pytest.mark.parametrize("method", ["survey_files", "import_files"])
def test_import_fails_and_a_new_one_runs(method: str) -> None:
    async def scenario(world: World) -> None:
        client = await flushed(world, 1)
        await world.process.objects.put("rows.json", json.dumps({"rows": rows([7])}).encode())
        request = ImportRequest(collection="c", groups=(("rows.json",),))
        with Trap(DataNode, method) as trap:
            job_id = await world.proxy.begin_import(request)
            await trap.spring_twice(world)
        (job,) = await world.proxy.import_jobs(ImportJobsRequest(job_id=job_id))
        assert job.state is ImportState.FAILED and REASON in job.reason
        await world.proxy.begin_import(request)
        await world.sleep(30)
        assert await client.ids() == [0, 7]
        await client.drop()  # Imported rows are not in the WAL, against which the invariants compare.
        await world.settle()

    run(scenario, parts=journaled)


def test_load_quarantines_until_the_collection_is_loaded_again() -> None:
    async def scenario(world: World) -> None:
        client, other = await flushed(world, 3), Client(world, "other")
        await other.create()
        with Trap(QueryNode, "_bring_up_to_date") as trap:
            await world.restart()
            await trap.spring_twice(world)
        await refused(client.count(), QuarantinedError, REASON)
        assert await other.count() == 0
        await client.release()
        await client.load()
        assert await client.count() == 3

    run(scenario, parts=journaled)


def test_clean_stops_and_single_deaths_do_not_add_up() -> None:
    async def scenario(world: World) -> None:
        client = await flushed(world, 3)
        for _ in range(2):
            with Trap(QueryNode, "_bring_up_to_date") as trap:
                await world.restart()
                for dies in (False, False, True):
                    await trap.spring(world, dies=dies)
            assert await client.count() == 3

    run(scenario, parts=journaled)


@pytest.mark.parametrize("is_attended_again", [False, True])
def test_deaths_count_only_while_the_process_is_attended(is_attended_again: bool) -> None:
    made: list[Roles] = []

    def parts(context: ProcessContext) -> Roles:
        made.append(journaled(context))
        return made[-1]

    async def scenario(world: World) -> None:
        with Trap(DataNode, "build") as trap:
            await flushed(world, ROW_COUNT, "IVF_FLAT")
            for attempt in (1, 2):
                while trap.entries < attempt:
                    await world.sleep(0.5)
                made[-1].set_unattended(True)
                made[-1].set_unattended(not is_attended_again)
                await trap.spring(world)
        await world.restart()
        await world.sleep(30)
        (index,) = await world.proxy.describe_index(IndexRequest(collection="c"))
        assert index.state is (IndexStatus.FAILED if is_attended_again else IndexStatus.FINISHED)

    run(scenario, parts=parts)
