"""Assigns tasks to data nodes by their cores. Each node then admits them by its memory (`nodes/data/memory.py`).

A task starts on the least busy node that has enough idle cores for it (`nodes/task_cost.py`). Tasks wait in four lanes:
short and long ones, for the first indexes of a segment and for everything else. A node always runs one task of each
lane, even if its cores are taken. So no short task waits for a long one, and no flush's index for a merge.

The tasks of long merges (`long_merges`) have a fifth lane, one at a time on each node. They count as no cores, so
nothing waits for them. One is stopped when its merge meets an obstacle, or its node drains.

Within a lane, tasks are ordered by arrival time plus estimated duration, so a short task overtakes a slightly earlier
long one, and no task starves.

If a node crashes, or pauses until its lease expires, its task reruns on another node under a new token, which is part
of the output file names. The first attempt may still be running, but no manifest will ever reference its files.
"""

from __future__ import annotations

import asyncio
import math
from bisect import insort
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from elanus.base.errors import ElanusError, ReplyLostError, UnavailableError
from elanus.base.runtime.thread_pools import TASK_CORES_MAX
from elanus.index.errors import IndexBuildError
from elanus.index.registry import is_readable
from elanus.meta.records import Collection
from elanus.model.index import IndexDefinition
from elanus.model.segment import FileRef, IndexFile, SegmentEntry
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.jobs.compaction.long_merges import LongMerge, MergeStoppedError
from elanus.nodes.protocols.contracts import BuildTask, Data
from elanus.nodes.task_cost import PARALLEL_BUILD_CORES, is_short
from elanus.objects import paths
from elanus.objects.external_store import LocationRefusesError

ATTEMPTS_MAX: Final = 8
RETRY_S: Final = 0.5
DROP_CHECK_S: Final = 1.0
STOP_S_MAX: Final = 120.0
"""How long a node may take to stop a long task, which first finishes the file that it is writing to a disk."""


@dataclass(slots=True)
class _Lane:
    """The queue of one kind of task. `running`: task count by node. `waiting`: priorities, earliest first.

    Only the first waiting task can start, so only its event in `wakeups` is set.
    """

    running: Counter[int] = field(default_factory=Counter)
    waiting: list[tuple[float, int]] = field(default_factory=list)
    wakeups: dict[tuple[float, int], asyncio.Event] = field(default_factory=dict)

    def wake_first(self) -> None:
        if self.waiting:
            self.wakeups[self.waiting[0]].set()


class _Slot(NamedTuple):
    """The cores of a node that a running task counts as."""

    node_id: int
    cores: int


class TaskSlots:
    """Runs tasks on data nodes, and retries them elsewhere if a node fails."""

    def __init__(self, context: CoordinatorContext, peers: Peers, abandoned: Callable[[str, str], None]) -> None:
        """`abort_edits` receives the shard and token of each attempt whose files will never be committed."""
        self._context = context
        self._abandoned = abandoned
        self._runtime = context.runtime
        self._events = context.events
        self._peers = peers
        self._lanes = {(is_urgent, short): _Lane() for is_urgent in (True, False) for short in (True, False)}
        """In the order in which they get the cores that a task gives back."""
        self._long_lane = _Lane()
        self._taken_cores: Counter[int] = Counter()
        self._arrivals = 0

    @property
    def peers(self) -> Peers:
        """The nodes of the cluster."""
        return self._peers

    @property
    def has_waiting_long_task(self) -> bool:
        """Whether a task of a long merge waits for another."""
        return bool(self._long_lane.waiting)

    async def run[T](
        self,
        vchannel: str,
        estimated_s: float,
        begin: Callable[[Data, str], Coroutine[Any, Any, T]],
        others: Iterable[str] = (),
        *,
        cores: int = 1,
        is_urgent: bool = False,
        long: LongMerge | None = None,
    ) -> T:
        """Run a task for a shard and return its result. `begin` starts it on a node under a token.

        `others` are further shards for which it writes files. `is_urgent` is for a segment's first indexes. Raises
        UnavailableError if there is no data node or every attempt's node failed, and LocationRefusesError if a user's
        source has refused two nodes, or the only one. A task of a `long` merge raises MergeStoppedError if that is
        stopped. A join has a single attempt.
        """
        lane = self._lanes[is_urgent, is_short(estimated_s)] if long is None else self._long_lane
        self._arrivals += 1
        turn = (self._runtime.clock.monotonic_s() + estimated_s, self._arrivals)
        refused_id = None
        for _ in range(1 if long is not None and long.is_join else ATTEMPTS_MAX):
            slot = await self._take(lane, turn, cores, refused_id, long)
            node_id = slot.node_id
            token = self._context.token()
            try:
                call = begin(self._peers.data[node_id], token)
                if long is not None:
                    return await self._call_stoppably(node_id, token, call, long)
                return await self._peers.call_while_member(self._runtime.tasks, node_id, call)
            except (UnavailableError, ReplyLostError) as error:
                self._abandon_attempt((vchannel, *others), token)
                self._events.warning("task.node_failed", node=node_id, error=error.message)
            except LocationRefusesError as error:
                self._abandon_attempt((vchannel, *others), token)
                if refused_id is not None or not self._peers.data.keys() - {node_id}:
                    raise
                refused_id = node_id
                self._events.warning("task.refused", node=node_id, error=error.message)
            except ElanusError, asyncio.CancelledError:
                self._abandon_attempt((vchannel, *others), token)
                raise
            finally:
                self._give_back(lane, slot)
            await self._runtime.clock.sleep(RETRY_S)
        raise UnavailableError("every data node that was given the task has left")

    async def _call_stoppably[T](self, node_id: int, token: str, call: Coroutine[Any, Any, T], long: LongMerge) -> T:
        """Await a long task. Raises ReplyLostError if its node drains, once the task has stopped there."""
        peers, tasks = self._peers, self._runtime.tasks

        def must_stop() -> bool:
            return bool(long.stop_reason) or node_id in peers.draining

        try:
            return await peers.call_while_member(tasks, node_id, call, must_stop, long.changes)
        except ReplyLostError:
            if node_id in peers.data:
                stop = peers.call_while_member(tasks, node_id, peers.data[node_id].stop_task(token))
                with suppress(ElanusError, TimeoutError):  # A later scan finds what the node still writes.
                    await tasks.timeout(STOP_S_MAX, stop)
            long.check()
            raise

    async def build(
        self,
        vchannel: str,
        estimated_s: float,
        definition: IndexDefinition,
        newest: Callable[[], Coroutine[Any, Any, tuple[Collection, SegmentEntry] | None]],
        *,
        is_dropped: Callable[[], bool],
        cores: int = PARALLEL_BUILD_CORES,
        inputs: tuple[SegmentEntry, ...] = (),
        is_urgent: bool = False,
        size_ratio: float = 1.0,
        long: LongMerge | None = None,
    ) -> IndexFile | None:
        """Build a segment's index on a data node. `inputs` are the segments that it is going to replace.

        Once a slot is free, `newest` returns the current collection and segment entry, or None if the index is no
        longer needed; the result is then None too, as it is for a build that stops because its index `is_dropped`.
        Raises IndexBuildError if the build fails or produces a file that
        this process cannot read.
        """

        async def begin(node: Data, token: str) -> IndexFile | None:
            found = await newest()
            if found is None:
                return None
            collection, entry = found
            task = BuildTask(
                vchannel=vchannel,
                collection_id=collection.collection_id,
                entry=entry,
                definition=definition,
                schema=collection.schema,
                token=token,
                inputs=inputs,
                allows_column_graph=True,
                allows_sign_codes=True,
                size_ratio=size_ratio,
                is_long=long is not None,
                is_join=long is not None and long.is_join,
            )
            return await self._build_unless_dropped(node, task, is_dropped)

        file = await self.run(vchannel, estimated_s, begin, cores=cores, is_urgent=is_urgent, long=long)
        if file is None or is_readable(file):
            return file
        # Built by a node of another release. Accepting it would cause endless rebuilds.
        self.abandon_files(vchannel, (file.file,))
        raise IndexBuildError(f"the coordinator does not read version {file.version} of {file.resolved_type} files")

    async def _build_unless_dropped(
        self, node: Data, task: BuildTask, is_dropped: Callable[[], bool]
    ) -> IndexFile | None:
        async def watch() -> None:
            while not is_dropped():
                await self._runtime.clock.sleep(DROP_CHECK_S)
            with suppress(ElanusError):  # The build then runs to its end.
                await node.stop_task(task.token)

        watching = self._runtime.tasks.spawn(watch(), name="watch build")
        try:
            return await node.build(task)
        except UnavailableError:
            if task.is_long or not is_dropped():
                raise
            self._abandoned(task.vchannel, task.token)
            return None
        finally:
            watching.cancel()

    def _abandon_attempt(self, vchannels: Iterable[str], token: str) -> None:
        for vchannel in vchannels:
            self._abandoned(vchannel, token)

    def abandon_files(self, vchannel: str, files: Iterable[FileRef]) -> None:
        """Report a task's files as garbage because their commit was permanently rejected."""
        for token in {paths.token_of(file.key) for file in files}:
            if token is not None:
                self._abandoned(vchannel, token)

    async def _take(
        self, lane: _Lane, turn: tuple[float, int], cores: int, avoided_id: int | None, long: LongMerge | None
    ) -> _Slot:
        """Wait for this task's turn and for a node that can start it, and take that node's cores."""
        insort(lane.waiting, turn)
        wakeup = lane.wakeups[turn] = asyncio.Event()
        notifiers = [self._peers.changes] if long is None else [self._peers.changes, long.changes]
        subscriptions = [notifier.subscribe(wakeup.set) for notifier in notifiers]
        try:
            while True:
                if long is not None and long.stop_reason:
                    raise MergeStoppedError(long.stop_reason)
                slot = self._find_slot(lane, cores, avoided_id)
                if slot is not None and lane.waiting[0] == turn:
                    lane.running[slot.node_id] += 1
                    self._taken_cores[slot.node_id] += slot.cores
                    return slot
                wakeup.clear()
                await wakeup.wait()
        finally:
            for unsubscribe in subscriptions:
                unsubscribe()
            lane.waiting.remove(turn)
            del lane.wakeups[turn]
            lane.wake_first()

    def _find_slot(self, lane: _Lane, cores: int, avoided_id: int | None) -> _Slot | None:
        """Return the least busy node that can start a task of this lane now. Raises UnavailableError without nodes."""
        totals = {one: self._peers.resources(one).cores for one in self._peers.non_draining(self._peers.data)}
        if not totals:
            raise UnavailableError("there is no data node now")
        if avoided_id is not None and len(totals) > 1:
            totals.pop(avoided_id, None)
        for node_id in sorted(totals, key=lambda one: self._taken_cores[one] / totals[one]):
            if lane is self._long_lane:
                if not lane.running[node_id]:
                    return _Slot(node_id, 0)
                continue
            needed = max(cores, math.ceil(totals[node_id] / TASK_CORES_MAX))
            if not lane.running[node_id] or self._taken_cores[node_id] + needed <= totals[node_id]:
                return _Slot(node_id, needed)
        return None

    def _give_back(self, lane: _Lane, slot: _Slot) -> None:
        lane.running -= Counter({slot.node_id: 1})
        self._taken_cores -= Counter({slot.node_id: slot.cores})
        for waiting in (*self._lanes.values(), self._long_lane):
            waiting.wake_first()
