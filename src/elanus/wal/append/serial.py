"""Group commit, for WAL backends that write one run of batches at a time.

Invariants:

- Runs are written and acknowledged in submission order (see `admission`).
- All batches that are queued when the writer becomes free form one run (up to `RUN_BYTES_MAX`) and share one sync.
- The first error ends the queue. Each batch in flight gets an error that says whether it may be stored.
- The batch of a cancelled caller stays in flight.
- A batch that finds the writer free may be written in its caller's step of the event loop (`put_inline`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from elanus.base.errors import ElanusError, FencedError, OutcomeUnknownError, StorageError
from elanus.base.limits import LOG_BATCH_BYTES_MAX
from elanus.base.runtime.interfaces import Job, Tasks
from elanus.wal.append.admission import Admission, LogBatch, PendingBatch

if TYPE_CHECKING:
    from elanus.wal.log import Payload

RUN_BYTES_MAX: Final = 2 * LOG_BATCH_BYTES_MAX
"""Target size of a run. The batch that exceeds it is the run's last."""


class Outcome(NamedTuple):
    """Result of a run: the first `durable` batches are stored, the next `unknown` may be; the rest get `error`."""

    durable: int
    unknown: int = 0
    error: ElanusError | None = None


class AppendQueue:
    """The in-flight batches of one serial writer. `write` stores a run and returns its outcome."""

    def __init__(self, tasks: Tasks, name: str, write: Callable[[Sequence[LogBatch]], Awaitable[Outcome]]) -> None:
        self._tasks = tasks
        self._name = name
        self._write = write
        self._waiting = Admission()
        self._job: Job | None = None

    @property
    def ended(self) -> bool:
        """Whether the queue rejects further batches."""
        return self._waiting.ended is not None

    @property
    def is_idle(self) -> bool:
        """Whether no run is being written or queued."""
        return self._job is None

    @property
    def next_sequence(self) -> int:
        """The number that the next batch gets."""
        return self._waiting.submitted_count

    def put_inline(self, records: Sequence[Payload], size: int, write: Callable[[Sequence[LogBatch]], Outcome]) -> int:
        """Like `put` on an idle queue, but block in `write`. `size` is the batch's encoded size."""
        batch = self._waiting.number(records, size)
        try:
            outcome = write((batch,))
        except BaseException:
            self.end(StorageError(f"{self._name} was interrupted"))
            raise
        if outcome.error is None:
            return batch.sequence
        self.end(outcome.error)
        raise _unknown_outcome(outcome.error) if outcome.unknown else outcome.error.copy()

    async def put(self, records: Sequence[Payload]) -> int:
        """Append a batch and return its sequence number once it is durable. Raises like `LogWriter.append`."""
        waiting = self._waiting.admit(records)
        if self._job is None:
            self._job = self._tasks.spawn(self._drain(), name=self._name)
        await waiting.ack
        return waiting.batch.sequence

    def end(self, reason: ElanusError) -> None:
        """Reject all queued and future batches. The first reason is kept, unless a FencedError replaces it."""
        known = self._waiting.ended
        self._waiting.end(reason if known is None or isinstance(reason, FencedError) else known)

    async def wait_idle(self) -> None:
        """Wait until no run is being written or queued."""
        if self._job is not None:
            await self._job.wait()

    async def _drain(self) -> None:
        try:
            while self._waiting:
                run = self._take_run()
                # This outcome applies if the task is cancelled or crashes while the run is being written.
                outcome = Outcome(0, len(run), StorageError(f"{self._name} was interrupted"))
                try:
                    outcome = await self._write([one.batch for one in run])
                finally:
                    self._settle(run, outcome)
        finally:
            self._job = None

    def _take_run(self) -> list[PendingBatch]:
        run: list[PendingBatch] = []
        taken = 0
        while self._waiting and taken < RUN_BYTES_MAX:
            run.append(self._waiting.take())
            taken += run[-1].batch.size
        return run

    def _settle(self, run: list[PendingBatch], outcome: Outcome) -> None:
        error = outcome.error
        for one in run[: outcome.durable]:
            one.settle(None)
        if error is None:
            return
        doubtful = outcome.durable + outcome.unknown
        for one in run[outcome.durable : doubtful]:
            one.settle(_unknown_outcome(error))
        for one in run[doubtful:]:
            one.settle(error.copy())
        self.end(error)


def _unknown_outcome(error: ElanusError) -> OutcomeUnknownError:
    return OutcomeUnknownError(f"a log write failed half-way: {error.message}")
