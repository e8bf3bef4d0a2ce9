"""Data nodes and the tasks that run on them: each takes as many long ones at once as it has slots, and beside them as
many short ones (`nodes/task_cost.py`).

A waiting task's turn is given by the time at which it would have ended had it begun at once. So a short task goes
before a long one that came a little earlier, and no task waits for ever.

A task whose node dies, or sleeps until its lease has ended, is run again on another one under another token, which is
in the names of the files it writes: the first attempt may still go on, and nobody will ever name what it wrote.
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
    """Long tasks, or short ones. `running`: how many, by node; `waiting`: whose turn is when, earliest first."""

    running: dict[int, int] = field(default_factory=dict)
    waiting: list[tuple[float, int]] = field(default_factory=list)


class Workers:
    """See the module's head."""

    def __init__(self, context: CoordinatorContext, peers: Peers, given_up: Callable[[str, str], None]) -> None:
        """`given_up` hears the shard and token of an attempt whose files nobody will ever name."""
        self._context = context
        self._given_up = given_up
        self._runtime = context.runtime
        self._events = context.events
        self._peers = peers
        self._lanes = {True: _Lane(), False: _Lane()}
        self._arrivals = 0
        self._freed = asyncio.Event()

    async def run(
        self,
        vchannel: str,
        estimated_s: float,
        begin: Callable[[Data, str], Coroutine[Any, Any, T]],
        others: Iterable[str] = (),
    ) -> T:
        """The outcome of a task on a shard: `begin` starts it on a node under a token. UnavailableError when there is
        no node, or every one that was tried has left. `others`: shards for which it also writes files."""
        lane = self._lanes[is_short(estimated_s)]
        self._arrivals += 1
        turn = (self._runtime.clock.monotonic_s() + estimated_s, self._arrivals)
        for _ in range(ATTEMPTS_MAX):
            node_id = await self._take(lane, turn)
            token = self._context.token()
            try:
                call = begin(self._peers.data[node_id], token)
                return await self._peers.while_there(self._runtime.tasks, node_id, call)
            except (UnavailableError, ReplyLostError) as error:
                self._give_up_attempt((vchannel, *others), token)
                self._events.warning("task.node_failed", node=node_id, error=error.message)
            except ElanusError:
                self._give_up_attempt((vchannel, *others), token)
                raise
            finally:
                lane.running[node_id] -= 1
                self._freed.set()
            await self._runtime.clock.sleep(RETRY_S)
        raise UnavailableError("every data node that was given the task has left")

    async def build(
        self,
        vchannel: str,
        estimated_s: float,
        definition: IndexDefinition,
        newest: Callable[[], Coroutine[Any, Any, tuple[Collection, SegmentEntry] | None]],
    ) -> IndexFile | None:
        """An index of a segment. `newest` tells the collection and the segment's entry when a node has room for it;
        None, which is the answer then, where the index is no longer wanted. IndexBuildError where it cannot be built,
        or not so that this process reads it."""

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
        # Built by a node of another release: what it builds would be built again for ever.
        self.give_up(vchannel, (file.file,))
        raise IndexBuildError(f"the coordinator does not read version {file.version} of {file.resolved_type} files")

    def _give_up_attempt(self, vchannels: Iterable[str], token: str) -> None:
        for vchannel in vchannels:
            self._given_up(vchannel, token)

    def give_up(self, vchannel: str, files: Iterable[FileRef]) -> None:
        """The commit of a task's files was refused for good."""
        for token in {paths.token_of(file.key) for file in files}:
            if token is not None:
                self._given_up(vchannel, token)

    async def _take(self, lane: _Lane, turn: tuple[float, int]) -> int:
        """A node with a free slot, the least busy one; waits for it and for whose turn is earlier."""
        running = lane.running
        insort(lane.waiting, turn)
        leave = self._peers.changes.subscribe(self._freed.set)
        try:
            while True:
                nodes = self._peers.lasting(self._peers.data)
                if not nodes:
                    raise UnavailableError("there is no data node now")
                node_id = min(nodes, key=lambda one: (running.get(one, 0) / self._slots_of(one), one))
                if lane.waiting[0] == turn and running.get(node_id, 0) < self._slots_of(node_id):
                    running[node_id] = running.get(node_id, 0) + 1
                    return node_id
                self._freed.clear()
                await self._freed.wait()
        finally:
            leave()
            lane.waiting.remove(turn)
            self._freed.set()

    def _slots_of(self, node_id: int) -> int:
        record = self._peers.records.get(node_id)
        return 1 if record is None else max(1, record.capacity)
