"""Pipelined appends, for WAL backends that store several slots concurrently.

Invariants:

- A slot holds consecutive batches in submission order (see `admission`), and slots are formed in order.
- Acknowledgements are strictly in order: a slot that is stored early waits for its predecessors.
- While few slots are in flight, a batch starts a new slot immediately. Beyond that, batches are grouped until they fill
  a slot or a slot in flight completes. So an idle store adds the latency of one put, and a busy one writes full slots.
- The first failure, in slot order, ends the window. Each batch gets an error that says whether it may be stored.
- The batch of a cancelled caller stays in flight.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from elanus.base.errors import DiskFullError, ElanusError, FencedError, OutcomeUnknownError, StorageError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Job, Tasks
from elanus.wal.append.admission import Admission, LogBatch, PendingBatch

if TYPE_CHECKING:
    from elanus.wal.log import Payload

SLOTS_IN_FLIGHT_MAX: Final = 8
SLOTS_EAGER: Final = 2
"""Up to this many slots in flight start without waiting to be filled."""
SLOT_BYTES: Final = 4 * MIB
"""Target size of a slot. The batch that exceeds it is the slot's last."""
SLOT_STRIDE: Final = 64
"""A batch whose number is a multiple of this always starts a slot, so a new owner can fence ahead of a busy one there.
"""


@dataclass(slots=True)
class _SlotInFlight:
    """A slot being stored."""

    batches: list[PendingBatch]
    job: Job | None = None
    landed: bool = False
    error: ElanusError | None = None


class AppendWindow:
    """The in-flight batches of one pipelined writer.

    `store` writes a slot. It raises FencedError or DiskFullError if the slot is certainly not stored, and any other
    ElanusError if it may be. `settled` is called for each acknowledged batch.
    """

    def __init__(
        self,
        tasks: Tasks,
        name: str,
        store: Callable[[Sequence[LogBatch]], Awaitable[None]],
        settled: Callable[[LogBatch], None],
    ) -> None:
        self._tasks = tasks
        self._name = name
        self._store = store
        self._settled = settled
        self._waiting = Admission()
        self._in_flight: deque[_SlotInFlight] = deque()
        self._failed = False
        """Set after a failure has been reported to every batch. Slots still in flight are then ignored."""

    async def put(self, records: Sequence[Payload]) -> int:
        """Append a batch and return its sequence number once it is durable. Raises like `LogWriter.append`."""
        waiting = self._waiting.admit(records)
        self._launch()
        await waiting.ack
        return waiting.batch.sequence

    def end(self, reason: ElanusError) -> None:
        """Reject future batches and those not yet in flight. The first reason given is kept."""
        self._waiting.end(self._waiting.ended or reason)

    async def wait_idle(self) -> None:
        """Wait until no slot is in flight."""
        while self._in_flight:
            job = self._in_flight[-1].job
            assert job is not None
            await job.wait()

    # --- slots ------------------------------------------------------------------------------------------------------
    def _launch(self) -> None:
        while self._waiting and self._may_launch():
            flight = _SlotInFlight(self._cut())
            self._in_flight.append(flight)
            flight.job = self._tasks.spawn(self._write_slot(flight), name=self._name)

    def _may_launch(self) -> bool:
        flying = len(self._in_flight)
        return flying < SLOTS_EAGER or (flying < SLOTS_IN_FLIGHT_MAX and self._waiting.waiting_bytes >= SLOT_BYTES)

    def _cut(self) -> list[PendingBatch]:
        """Take the batches of the next slot from the queue."""
        cut: list[PendingBatch] = []
        taken = 0
        while self._waiting and taken < SLOT_BYTES:
            if cut and self._waiting.next_sequence % SLOT_STRIDE == 0:
                break
            cut.append(self._waiting.take())
            taken += cut[-1].batch.size
        return cut

    async def _write_slot(self, flight: _SlotInFlight) -> None:
        # This error applies if the task is cancelled or crashes while the slot is being stored.
        flight.error = OutcomeUnknownError(f"{self._name} was interrupted")
        try:
            await self._store([waiting.batch for waiting in flight.batches])
            flight.error = None
        except ElanusError as error:
            flight.error = error
        finally:
            flight.landed = True
            if flight.error is not None:
                self.end(flight.error if _is_certain(flight.error) else StorageError(flight.error.message))
            self._settle()
            self._launch()

    def _settle(self) -> None:
        """Acknowledge or fail the completed slots at the front of the window, in order."""
        while self._in_flight and self._in_flight[0].landed:
            flight = self._in_flight[0]
            if flight.error is not None and not self._failed:
                self._fail(flight.error)
            self._in_flight.popleft()
            for waiting in () if self._failed else flight.batches:
                self._settled(waiting.batch)
                waiting.settle(None)

    def _fail(self, error: ElanusError) -> None:
        """Fail all batches in flight after the oldest slot failed. Nothing after a permanent gap is ever replayed."""
        self._failed = True
        for waiting in (waiting for flight in self._in_flight for waiting in flight.batches):
            if _is_certain(error):
                waiting.settle(error.copy())
            else:
                waiting.settle(OutcomeUnknownError(f"a log write may or may not be stored: {error.message}"))


def _is_certain(error: ElanusError) -> bool:
    """Return whether this error proves that the slot is not stored and never will be."""
    return isinstance(error, FencedError | DiskFullError)
