"""Runs every job that a client asks for: imports, restores and forks, snapshot exports, erasures and compactions.

Each kind stores its jobs in records of its own, and a new leader adds the unfinished ones here. A job only takes
idempotent steps, and cleans up. The runner decides the rest:

- A transient error is waited out, for however long. It is the job's last error until a step succeeds.
- Any other error fails the job, and so does the refusal of a store that the user named.
- A job can be cancelled or fail only until it has committed. After that, every error is waited out.
- A read-only server runs no job.

Only a job's own task changes its record. A cancellation is a request to that task, and returns once the record shows
how the job has ended. So a request that a crash loses was never acknowledged.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Coroutine, Iterable
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from msgspec.structs import replace

from elanus.base.errors import Action, ElanusError, TooLargeError, is_transient
from elanus.base.limits import REASON_LENGTH_MAX
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Job, Tasks
from elanus.base.runtime.tasks import create_detached_future, settle_by, spawn_awaiting
from elanus.model.errors import BadParameterError
from elanus.model.jobs import JobDescription, JobKind, JobReport, JobState
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.objects.external_store import LocationRefusesError

RETRY_S: Final = 0.25
RETRY_S_MAX: Final = 2.0
FAULT_RETRY_S: Final = 30.0
"""The pause after an error that would have failed the job before its commit."""
RETRYING_S: Final = 120.0
"""A job counts as retrying for this long after a failure, since an attempt on a silent store takes about a minute."""
LOG_PAUSE_S: Final = 60.0
POLL_S: Final = 0.1
ENDED_JOBS_MAX: Final = 256
READ_ONLY: Final = "the server is read-only; the job goes on once it is started without that"


class JobCancelledError(ElanusError):
    """A client has cancelled the job, or it has given way to other work. This never leaves the runner."""


class RequestedJob(ABC):
    """One job, for one leader. Its progress is in its records, so that the next leader can go on from there."""

    kind: ClassVar[JobKind]
    cancel_reason: ClassVar[str] = "the job was cancelled by a client"

    def __init__(self, job_id: int, tasks: Tasks) -> None:
        self.job_id = job_id
        self.has_committed = False
        """Whether the job is known to have passed the point up to which it can be undone."""
        self.is_cancelled = False
        self._tasks = tasks
        self._interruptible: list[Job] = []

    @abstractmethod
    def describe(self) -> JobDescription:
        """Return what the job works on, and how far it is."""

    @abstractmethod
    async def step(self) -> bool:
        """Do some of the work, and return whether the job is complete. It is repeated after any error or crash."""

    @abstractmethod
    async def clean_up(self, reason: str) -> None:
        """Store that the job has failed, and remove what it alone has written. Idempotent.

        If a step with an unknown outcome turns out to have committed, only set `has_committed`.
        """

    def check_cancelled(self) -> None:
        """Raise JobCancelledError if the job is cancelled."""
        if self.is_cancelled:
            raise JobCancelledError(self.cancel_reason)

    async def interruptibly[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Await a part of a step that may end at any point. Raises JobCancelledError if a cancellation ends it."""
        outcome: asyncio.Future[T] = create_detached_future()
        task = spawn_awaiting(self._tasks, settle_by(outcome, call), call, name=f"task of job {self.job_id}")
        self._interruptible.append(task)
        if self.is_cancelled:
            task.cancel()
        await task.wait()
        self._interruptible.remove(task)
        if not outcome.done():
            raise JobCancelledError(self.cancel_reason)
        return outcome.result()

    def interrupt(self) -> None:
        """Have the current step end as soon as it can."""
        self.is_cancelled = True
        for task in self._interruptible:
            task.cancel()


@dataclass(slots=True, eq=False)
class _Run:
    """An unfinished job. `reason` is set once it is to fail. `error` is its last one, from `failed_s`."""

    job: RequestedJob
    ended_as: JobState | None = None
    reason: str = ""
    error: ElanusError | None = None
    failing_since_ms: int = 0
    failed_s: float = 0.0
    logged_s: float | None = None


class JobRunner:
    """The unfinished jobs of one leader, and the last ones that have ended under it."""

    def __init__(self, context: CoordinatorContext, *, is_read_only: bool = False) -> None:
        self._tasks = context.runtime.tasks
        self._clock = context.runtime.clock
        self._events = context.events
        self.is_read_only = is_read_only
        self._is_started = False
        self._runs: dict[int, _Run] = {}
        self._ended: deque[JobReport] = deque(maxlen=ENDED_JOBS_MAX)

    def add(self, *jobs: RequestedJob) -> None:
        """Run these stored jobs, from `start` on. One replaces an unfinished job of its id, whose work it covers."""
        for job in jobs:
            self._runs[job.job_id] = run = _Run(job)
            self._spawn((run,))

    def start(self) -> None:
        """Start the jobs that were added so far."""
        self._is_started = True
        self._spawn(self._runs.values())

    def find(self, job_id: int) -> RequestedJob | None:
        """Return the job if it is unfinished."""
        run = self._runs.get(job_id)
        return None if run is None else run.job

    def last_error(self, job_id: int) -> ElanusError | None:
        """Return the error that an unfinished job has met since its last successful step."""
        run = self._runs.get(job_id)
        return None if run is None else run.error

    def explain_wait(self, job_id: int) -> str:
        """Return why an unfinished job does not get on, or an empty string."""
        if self.is_read_only and job_id in self._runs:
            return READ_ONLY
        error = self.last_error(job_id)
        return "" if error is None else error.message[:REASON_LENGTH_MAX]

    def list_unfinished(self) -> list[JobReport]:
        """Describe the unfinished jobs, oldest first."""
        return [self._report(run, self._state_of(run)) for run in self._runs.values()]

    def list_all(self) -> list[JobReport]:
        """Describe the unfinished jobs, and then those that have ended lately, newest first."""
        return [*self.list_unfinished(), *reversed(self._ended)]

    async def cancel(self, job_id: int) -> bool:
        """Cancel a job and wait for its end. Return False if it has committed or had ended.

        Raises BadParameterError on a read-only server.
        """
        run = self._runs.get(job_id)
        if run is None or run.job.has_committed:
            return False
        if self.is_read_only:
            raise BadParameterError("a read-only server cannot cancel a job")
        run.reason = run.reason or run.job.cancel_reason
        run.job.interrupt()
        while run.ended_as is None and not run.job.has_committed:
            await self._clock.sleep(POLL_S)
        return run.ended_as in (JobState.CANCELLED, JobState.FAILED)

    # --- running a job ----------------------------------------------------------------------------------------------
    def _spawn(self, runs: Iterable[_Run]) -> None:
        if self._is_started and not self.is_read_only:
            for run in runs:
                self._tasks.spawn(self._run(run), name=f"{run.job.kind} {run.job.job_id}")

    async def _run(self, run: _Run) -> None:
        job, backoff = run.job, Backoff(None, RETRY_S, RETRY_S_MAX)
        while self._runs.get(job.job_id) is run:
            try:
                with isolate_errors(self._tasks, f"{job.kind} {job.job_id}"):
                    state = await self._advance(run)
            except ElanusError as error:
                if error.action is Action.FENCED:
                    raise
                if isinstance(error, JobCancelledError):
                    run.reason = run.reason or job.cancel_reason
                    continue
                if is_lasting(error) and not run.reason and not job.has_committed:
                    run.reason = error.message[:REASON_LENGTH_MAX]
                    continue
                self._record_error(run, error)
                await self._clock.sleep(FAULT_RETRY_S if is_lasting(error) else backoff.next_s())
            else:
                run.error = None
                backoff.reset()
                if state is not None and self._runs.get(job.job_id) is run:
                    self._end(run, state)

    async def _advance(self, run: _Run) -> JobState | None:
        """Take one step, or clean up. Return how the job has ended, if it has."""
        job = run.job
        if run.reason and not job.has_committed:
            await job.clean_up(run.reason)
            if not job.has_committed:
                return JobState.CANCELLED if run.reason == job.cancel_reason else JobState.FAILED
        if job.has_committed:
            run.reason, job.is_cancelled = "", False
        return JobState.COMPLETED if await job.step() else None

    def _record_error(self, run: _Run, error: ElanusError) -> None:
        now_s = self._clock.monotonic_s()
        if self._state_of(run) is not JobState.RETRYING:
            run.failing_since_ms = self._clock.now_ms()
        run.error, run.failed_s = error, now_s
        if run.logged_s is None or now_s - run.logged_s >= LOG_PAUSE_S:
            run.logged_s = now_s
            self._events.warning("job.retrying", kind=run.job.kind.value, job=run.job.job_id, error=error.message)

    def _end(self, run: _Run, state: JobState) -> None:
        job = run.job
        if state is JobState.FAILED:
            self._events.warning("job.failed", kind=job.kind.value, job=job.job_id, error=run.reason)
        else:
            self._events.info("job.ended", kind=job.kind.value, job=job.job_id, state=state.value)
        run.ended_as = state
        del self._runs[job.job_id]
        self._ended.append(self._report(run, state))

    # --- reports ----------------------------------------------------------------------------------------------------
    def _state_of(self, run: _Run) -> JobState:
        if self.is_read_only:
            return JobState.HELD
        if run.error is not None and self._clock.monotonic_s() - run.failed_s < RETRYING_S:
            return JobState.RETRYING
        return JobState.RUNNING

    def _report(self, run: _Run, state: JobState) -> JobReport:
        job, description = run.job, run.job.describe()
        return JobReport(
            job_id=job.job_id,
            kind=job.kind.value,
            state=state.value,
            description=replace(description, progress=1.0) if state is JobState.COMPLETED else description,
            error=run.reason if state is JobState.FAILED else self.explain_wait(job.job_id),
            failing_since_ms=run.failing_since_ms if state is JobState.RETRYING else 0,
            can_cancel=state in (JobState.RUNNING, JobState.RETRYING) and not job.has_committed,
        )


def is_lasting(error: ElanusError) -> bool:
    """Return whether a job must expect the same error from every further attempt."""
    return not is_transient(error) or isinstance(error, TooLargeError | LocationRefusesError)
