"""Merges the small slots of a term into large objects, so that many small writes do not make a replay slow.

A term is divided into *runs* of equally many batches; its head says how many. The owner retains the bytes of a run's
small slots, and stores them as one object once the run is acknowledged. `specs/object_log_merge.py` checks the rules:

1. The merged object is stored before a slot is deleted, and a reader that finds a slot absent looks for it. Its key
   follows from the slot's, so a stale listing cannot hide it.
2. The owner confirms its term before it deletes. An opener that found a slot absent before it was written may still
   put its fence there, and must not find the key free again.
3. A run's first and last slot stay. The first has a format version that makes a release without merged objects refuse
   the chain before it meets a gap. The last can precede a truncation marker without retaining the whole run.
4. A run that spans a roll is not merged, and an object that was stored after a truncation passed it is deleted again.
   So an erasure leaves no earlier write behind.

Merging is optional: a run that fails is not repeated, and its slots count towards the replay horizon. A term's first
run is never merged, so a channel with few writes stays in the oldest format.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from elanus.base.errors import ElanusError, FencedError
from elanus.base.limits import KIB, MIB
from elanus.base.runtime.interfaces import Job
from elanus.base.telemetry.events import Events
from elanus.objects.store import ObjectStore, delete_all
from elanus.wal.append.pipelined import SLOTS_IN_FLIGHT_MAX
from elanus.wal.log import Confirm
from elanus.wal.object_store.format import Key, Run, encode_merged
from elanus.wal.object_store.reader import Slots

SMALL_SLOT_BYTES_MAX: Final = 64 * KIB
"""Larger slots stay as they are: each request of their replay returns enough."""
RUN_BYTES_MAX: Final = 4 * MIB
"""So do the slots of a run beyond this size."""
WAITING_RUNS_MAX: Final = 4
"""If merging lags by more runs, the oldest is left unmerged."""
UNMERGED_BATCHES: Final = SLOTS_IN_FLIGHT_MAX
"""This many acknowledged batches follow a merged run, so that `Slots.is_hole` notices if its object is lost."""


@dataclass(slots=True)
class _WaitingRun:
    """The slots of a run that were started so far."""

    run: Run
    first: Key
    last: Key
    small_slots: dict[Key, bytes] = field(default_factory=dict)
    size_bytes: int = 0


class SlotMerger:
    """Merges the slots of one writer. `on_merged` receives the keys that a replay no longer requests."""

    def __init__(
        self,
        slots: Slots,
        store: ObjectStore,
        *,
        confirm: Confirm,
        merges_slots: bool,
        on_merged: Callable[[Sequence[Key]], None],
        events: Events,
    ) -> None:
        self.run_batches = slots.runtime.thresholds.merged_batches
        self._slots = slots
        self._store = store
        self._confirm = confirm
        self._merges_slots = merges_slots
        self._on_merged = on_merged
        self._events = events
        self._run_bytes_max = slots.runtime.memory.buffer_bytes(RUN_BYTES_MAX)
        self._next_run_from = self.run_batches
        self._waiting: deque[_WaitingRun] = deque(maxlen=WAITING_RUNS_MAX)
        self._job: Job | None = None

    def begin_slot(self, key: Key) -> bool:
        """Note the term's next slot, and return whether its run may be merged."""
        if key.sequence >= self._next_run_from:
            run = Run.around(key, self.run_batches)
            self._next_run_from = run.end.sequence
            if self._merges_slots:
                self._waiting.append(_WaitingRun(run, key, key))
        if not self._waiting or key >= self._waiting[-1].run.end:
            return False
        self._waiting[-1].last = key
        return True

    def retain(self, data: bytes) -> None:
        """Retain the bytes of the small slot that `begin_slot` has just accepted."""
        waiting = self._waiting[-1]
        if waiting.size_bytes + len(data) <= self._run_bytes_max:
            waiting.small_slots[waiting.last] = data
            waiting.size_bytes += len(data)

    def discard(self) -> None:
        """Leave the waiting runs unmerged, including the current one."""
        self._waiting.clear()

    def start_if_due(self, acknowledged_batches: int) -> None:
        """Start to merge the oldest run in the background, if it is complete and no other is being merged."""
        if self._job is not None or not self._waiting:
            return
        if acknowledged_batches >= self._waiting[0].run.end.sequence + UNMERGED_BATCHES:
            merging = self._try_merge(self._waiting.popleft())
            self._job = self._slots.runtime.tasks.spawn(merging, name=f"log merge {self._slots.pchannel}")

    async def release(self, mark: Key) -> None:
        """Return once this merger will store no more slots from before a truncation marker."""
        while self._waiting and self._waiting[0].run.start < mark:
            self._waiting.popleft()
        if self._job is not None:
            await self._job.wait()

    async def _try_merge(self, waiting: _WaitingRun) -> None:
        try:
            await self._merge(waiting)
        except FencedError:
            pass  # The successor's truncation deletes the slots.
        except ElanusError as error:
            self._events.warning("wal.merge_failed", pchannel=self._slots.pchannel, error=error.message)
        finally:
            self._job = None

    async def _merge(self, waiting: _WaitingRun) -> None:
        replaced = [key for key in waiting.small_slots if waiting.first < key < waiting.last]
        if len(replaced) < 2:
            return
        name = self._slots.merged_name(waiting.run)
        await self._store.put(name, encode_merged(self._slots.pchannel, waiting.run, waiting.small_slots))
        if waiting.run.end <= await self._slots.truncated():
            await self._store.delete(name)
            return
        await self._confirm()
        await delete_all(self._store, [self._slots.name(key) for key in replaced])
        self._on_merged(replaced)
