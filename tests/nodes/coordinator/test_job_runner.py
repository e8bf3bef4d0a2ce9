"""The conformance suite of the jobs that clients ask for: every kind under every interruption."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count

import pytest

from elanus.app.server import roles
from elanus.base.errors import StorageError
from elanus.model.errors import BadParameterError
from elanus.model.jobs import CancelJobRequest, JobDescription, JobKind, JobOwner, JobState
from elanus.model.snapshots import SnapshotRequest
from elanus.nodes.coordinator.jobs.compaction import manual_job as compaction_jobs
from elanus.nodes.coordinator.jobs.runner import READ_ONLY, RequestedJob
from elanus.objects.remote import ExpiredCredentialsError, StoreRefusesError
from elanus.testing.harness.standalone import World, play
from tests.nodes.coordinator.job_cases import CASES, SNAPSHOT, Case, Compaction, Erasure, Export, JobOptions, Stores

ENDED_S_MAX = 60
Steps = Callable[[Case], Awaitable[None]]
each_case = pytest.mark.parametrize("kind", CASES, ids=lambda kind: kind.__name__)
each_lake_case = pytest.mark.parametrize("kind", [kind for kind in CASES if kind.uses_lake])


def run_case(kind: type[Case], steps: Steps) -> None:
    """Begin a job on a new server, and then take the steps."""
    stores = Stores()

    async def scenario(world: World) -> None:
        case = kind(world, stores)
        await case.prepare()
        await world.sleep(5)
        await case.begin()
        await steps(case)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(roles, "open_location", stores.open_lake)
        patch.setattr(roles, "open_import_source", stores.open_lake)
        play(scenario, JobOptions(codec=True), parts=stores)


async def wait_ended(case: Case) -> str:
    """Wait without asking for this job, which must not be what resumes it. Return how it has ended."""
    async with asyncio.timeout(ENDED_S_MAX):
        while (await case.world.proxy.status_report()).jobs:
            await case.world.sleep(0.25)
    return (await case.state())[0]


def at_each_step(kind: type[Case], interrupt: Steps, stride: int) -> None:
    """Run the job once for each of its requests to a store, and interrupt it while that request is held."""
    for request_count in count(0, stride):
        was_held = False

        async def steps(case: Case, request_count: int = request_count) -> None:
            nonlocal was_held
            case.stores.hold_after(request_count)
            while not case.stores.is_holding.is_set() and case.world.process.leader.jobs.find(case.job_id):
                await case.world.sleep(0.005)
            was_held = case.stores.is_holding.is_set()
            if was_held:
                await interrupt(case)
            case.stores.release()

        run_case(kind, steps)
        if not was_held:
            assert request_count, "the job has made no request"
            return


async def crash(case: Case) -> None:
    await case.world.kill()
    case.stores.release()
    await case.world.start()
    assert await wait_ended(case) == "completed"
    await case.check_done()


async def fail_over(case: Case) -> None:
    case.world.process.leader.step_down()
    await case.world.sleep(0.05)
    case.stores.release()
    await case.world.sleep(5)
    assert await wait_ended(case) == "completed"
    await case.check_done()


async def cancel(case: Case) -> None:
    cancelling = asyncio.ensure_future(case.world.proxy.cancel_job(CancelJobRequest(case.job_id)))
    await case.world.sleep(0.5)
    case.stores.release()
    try:
        await cancelling
    except BadParameterError as refusal:
        assert "cannot be cancelled" in refusal.message
        assert await wait_ended(case) == "completed"
        await case.check_done()
        return
    assert (await case.state())[0] == "failed"
    assert (await case.world.proxy.list_jobs())[0].state == JobState.CANCELLED
    await case.world.crash()
    assert await wait_ended(case) == "failed"
    await case.check_undone()


def test_every_kind_has_a_case() -> None:
    # A join has no record, and does not go on after a crash. `test_long_merges` interrupts it.
    requested = set(JobKind) - {JobKind.INDEX}  # A device's build is only listed. `test_device` interrupts it.
    assert {kind.kind for kind in CASES} == requested - {JobKind.JOIN}
    assert {job.kind for job in RequestedJob.__subclasses__() if job is not UnsureJob} == requested


@pytest.mark.sampled(4)
@each_case
@pytest.mark.extended
@pytest.mark.parametrize("interrupt", [crash, fail_over, cancel])
def test_a_job_is_interrupted_at_each_step(kind: type[Case], interrupt: Steps) -> None:
    at_each_step(kind, interrupt, stride=1)


@each_case
def test_a_job_goes_on_after_a_crash(kind: type[Case]) -> None:
    run_case(kind, crash)


@each_case
@pytest.mark.parametrize("error", [StorageError("503 Slow Down"), StoreRefusesError("AccessDenied")], ids=repr)
def test_trouble_with_the_own_store_is_named_and_waited_out(kind: type[Case], error: StorageError) -> None:
    run_case(kind, lambda case: wait_out(case, "own", error))


@each_lake_case
@pytest.mark.parametrize("error", [StorageError("503 Slow Down"), ExpiredCredentialsError("ExpiredToken")], ids=repr)
def test_a_passing_error_of_a_users_store_is_named_and_waited_out(kind: type[Case], error: StorageError) -> None:
    run_case(kind, lambda case: wait_out(case, "lake", error))


async def wait_out(case: Case, store: str, error: StorageError) -> None:
    case.stores.errors[store] = error
    await case.world.sleep(70)
    state, reason = await case.state()
    cause = case.own_error or error.message
    assert state == "running" and cause in reason
    job = (await case.world.proxy.list_jobs())[0]
    assert (job.job_id, job.state) == (case.job_id, JobState.RETRYING) and cause in job.error
    status = await case.world.proxy.status_report()
    assert any(warning.kind == "job_failing" and cause in warning.message for warning in status.warnings)
    case.stores.errors.clear()
    assert await wait_ended(case) == "completed"
    assert (await case.state())[1] == ""
    await case.check_done()


@each_lake_case
def test_a_refusal_of_a_users_store_fails_the_job_with_its_reason(kind: type[Case]) -> None:
    async def steps(case: Case) -> None:
        case.stores.errors["lake"] = StoreRefusesError("NoSuchBucket")
        assert await wait_ended(case) == "failed"
        assert "NoSuchBucket" in (await case.state())[1]
        assert "NoSuchBucket" in (await case.world.proxy.list_jobs())[0].error
        case.stores.errors.clear()
        await case.check_undone()

    run_case(kind, steps)


@each_case
def test_a_read_only_server_holds_the_job(kind: type[Case]) -> None:
    async def steps(case: Case) -> None:
        world = case.world
        world.options = JobOptions(is_read_only=True)
        await world.crash()
        lake_keys = await case.stores.lake.list("")
        await world.sleep(30)
        (job,) = await world.proxy.list_jobs()
        assert (job.state, job.error, job.can_cancel) == (JobState.HELD, READ_ONLY, False)
        assert (await case.state())[0] == "running" and await case.stores.lake.list("") == lake_keys
        world.options = JobOptions()
        await crash(case)

    run_case(kind, steps)


def test_an_export_to_a_silent_store_is_cancelled_at_once() -> None:
    async def steps(case: Case) -> None:
        case.stores.errors["lake"] = StorageError("503 Slow Down")
        await case.world.sleep(20)
        async with asyncio.timeout(5):
            await case.world.proxy.cancel_job(CancelJobRequest(case.job_id))
        await case.world.proxy.drop_snapshot(SnapshotRequest(**SNAPSHOT))

    run_case(Export, steps)


class UnsureJob(RequestedJob):
    """Its commit has succeeded, but its steps fail with `error` until its clean-up finds that out."""

    kind = JobKind.RESTORE

    def __init__(self, world: World, error: Exception) -> None:
        super().__init__(1, world.process.runtime.tasks)
        self._world, self._error = world, error

    def describe(self) -> JobDescription:
        return JobDescription(database="default", collection="c", owner=JobOwner("Import", "default"), progress=0.5)

    async def step(self) -> bool:
        await self._world.sleep(0.1)
        self.check_cancelled()
        if not self.has_committed:
            raise self._error
        return True

    async def clean_up(self, reason: str) -> None:
        self.has_committed = True


@pytest.mark.parametrize(
    "error", [StorageError("the reply was lost"), BadParameterError("the name is taken")], ids=repr
)
def test_a_job_that_turns_out_to_have_committed_is_neither_cancelled_nor_failed(error: Exception) -> None:
    async def scenario(world: World) -> None:
        runner, job = world.process.leader.jobs, UnsureJob(world, error)
        runner.add(job)
        await world.sleep(1)
        assert not await runner.cancel(job.job_id)
        await world.sleep(5)
        assert [report.state for report in runner.list_all()] == [JobState.COMPLETED]

    play(scenario, check=None)


def test_a_finished_erasure_does_not_run_again() -> None:
    async def steps(case: Case) -> None:
        await wait_ended(case)
        await case.world.restart()
        assert (await case.state())[0] == "completed"
        assert await case.world.proxy.list_jobs() == ()

    run_case(Erasure, steps)


def test_an_erasure_outlasts_the_drop_of_its_collection() -> None:
    async def steps(case: Case) -> None:
        await case.client.drop()
        await case.world.sleep(ENDED_S_MAX)
        assert [job.state for job in await case.world.proxy.list_jobs()] == [JobState.COMPLETED]
        assert await case.world.process.objects.list("collection/") == []

    run_case(Erasure, steps)


def test_a_cancelled_compaction_commits_nothing_and_its_record_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction_jobs, "FAILED_RETENTION_MS", 100_000)

    async def steps(case: Case) -> None:
        case.stores.hold_after(1)
        await case.stores.is_holding.wait()
        await case.world.proxy.cancel_job(CancelJobRequest(case.job_id))
        case.stores.release()
        await case.world.sleep(101)
        assert await case.client.segment_count() == 3
        assert await case.world.meta.range("compaction/")
        await case.world.restart()
        assert not await case.world.meta.range("compaction/")

    run_case(Compaction, steps)
