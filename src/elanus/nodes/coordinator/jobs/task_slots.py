"""Assigns tasks to data node slots.

Each node concurrently runs one long task per slot, plus the same number of short tasks (`nodes/task_cost.py`). Waiting
tasks are ordered by arrival time plus estimated duration, so a short task overtakes a slightly earlier long one, and no
task starves.

If a node crashes, or pauses until its lease expires, its task reruns on another node under a new token, which is part
of the output file names. The first attempt may still be running, but no manifest will ever reference its files.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from elanus.base.errors import ElanusError, ReplyLostError, UnavailableError
from elanus.index.errors import IndexBuildError
from elanus.index.registry import is_readable
from elanus.meta.records import Collection
from elanus.model.index import IndexDefinition
from elanus.model.segment import FileRef, IndexFile, SegmentEntry
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.protocols.contracts import BuildTask, Data
from elanus.nodes.task_cost import is_short
from elanus.objects import paths

T = TypeVar("T")

ATTEMPTS_MAX: Final = 8
RETRY_S: Final = 0.5


@dataclass(slots=True)
class _Lane:
    """The queue of long or of short tasks. `running`: task count by node. `waiting`: priorities, earliest first.

    Only the first waiting task can start, so only its event in `wakeups` is set.
    """

    running: dict[int, int] = field(default_factory=dict)
    waiting: list[tuple[float, int]] = field(default_factory=list)
    wakeups: dict[tuple[float, int], asyncio.Event] = field(default_factory=dict)

    def wake_first(self) -> None:
        if self.waiting:
            self.wakeups[self.waiting[0]].set()


class TaskSlots:
    """Runs tasks on data nodes, and retries them elsewhere if a node fails."""

    def __init__(self, context: CoordinatorContext, peers: Peers, abandoned: Callable[[str, str], None]) -> None:
        """`abort_edits` receives the shard and token of each attempt whose files will never be committed."""
        self._context = context
        self._abandoned = abandoned
        self._runtime = context.runtime
        self._events = context.events
        self._peers = peers
        self._lanes = {True: _Lane(), False: _Lane()}
        self._arrivals = 0

    async def run(
        self,
        vchannel: str,
        estimated_s: float,
        begin: Callable[[Data, str], Coroutine[Any, Any, T]],
        others: Iterable[str] = (),
    ) -> T:
        """Run a task for a shard and return its result. `begin` starts it on a node under a token.

        `others` are further shards for which it writes files. Raises UnavailableError if there is no data node or every
        attempt's node failed.
        """
        lane = self._lanes[is_short(estimated_s)]
        self._arrivals += 1
        turn = (self._runtime.clock.monotonic_s() + estimated_s, self._arrivals)
        for _ in range(ATTEMPTS_MAX):
            node_id = await self._take(lane, turn)
            token = self._context.token()
            try:
                call = begin(self._peers.data[node_id], token)
                return await self._peers.call_while_member(self._runtime.tasks, node_id, call)
            except (UnavailableError, ReplyLostError) as error:
                self._abandon_attempt((vchannel, *others), token)
                self._events.warning("task.node_failed", node=node_id, error=error.message)
            except (ElanusError, asyncio.CancelledError):
                self._abandon_attempt((vchannel, *others), token)
                raise
            finally:
                lane.running[node_id] -= 1
                lane.wake_first()
            await self._runtime.clock.sleep(RETRY_S)
        raise UnavailableError("every data node that was given the task has left")

    async def build(
        self,
        vchannel: str,
        estimated_s: float,
        definition: IndexDefinition,
        newest: Callable[[], Coroutine[Any, Any, tuple[Collection, SegmentEntry] | None]],
    ) -> IndexFile | None:
        """Build a segment's index on a data node.

        Once a slot is free, `newest` returns the current collection and segment entry, or None if the index is no
        longer needed; the result is then None too. Raises IndexBuildError if the build fails or produces a file that
        this process cannot read.
        """

        async def begin(node: Data, token: str) -> IndexFile | None:
            found = await newest()
            if found is None:
                return None
            collection, entry = found
            return await node.build(
                BuildTask(
                    vchannel=vchannel,
                    collection_id=collection.collection_id,
                    entry=entry,
                    definition=definition,
                    schema=collection.schema,
                    token=token,
                )
            )

        file = await self.run(vchannel, estimated_s, begin)
        if file is None or is_readable(file):
            return file
        # Built by a node of another release. Accepting it would cause endless rebuilds.
        self.abandon_files(vchannel, (file.file,))
        raise IndexBuildError(f"the coordinator does not read version {file.version} of {file.resolved_type} files")

    def _abandon_attempt(self, vchannels: Iterable[str], token: str) -> None:
        for vchannel in vchannels:
            self._abandoned(vchannel, token)

    def abandon_files(self, vchannel: str, files: Iterable[FileRef]) -> None:
        """Report a task's files as garbage because their commit was permanently rejected."""
        for token in {paths.token_of(file.key) for file in files}:
            if token is not None:
                self._abandoned(vchannel, token)

    async def _take(self, lane: _Lane, turn: tuple[float, int]) -> int:
        """Wait for this task's turn and a free slot, and return the least busy node."""
        running = lane.running
        insort(lane.waiting, turn)
        wakeup = lane.wakeups[turn] = asyncio.Event()
        leave = self._peers.changes.subscribe(wakeup.set)
        try:
            while True:
                nodes = self._peers.non_draining(self._peers.data)
                if not nodes:
                    raise UnavailableError("there is no data node now")
                node_id = min(nodes, key=lambda one: (running.get(one, 0) / self._slots_of(one), one))
                if lane.waiting[0] == turn and running.get(node_id, 0) < self._slots_of(node_id):
                    running[node_id] = running.get(node_id, 0) + 1
                    return node_id
                wakeup.clear()
                await wakeup.wait()
        finally:
            leave()
            lane.waiting.remove(turn)
            del lane.wakeups[turn]
            lane.wake_first()

    def _slots_of(self, node_id: int) -> int:
        record = self._peers.records.get(node_id)
        return 1 if record is None else max(1, record.capacity)
