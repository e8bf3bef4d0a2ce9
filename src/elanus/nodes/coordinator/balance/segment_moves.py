"""Loads segments on their planned query nodes in the background, while other nodes serve them.

A placement round `assign`s a shard's moves, and goes on without them. Each target node has a queue and a loop of its
own, so a slow node delays no other. When a move has ended, a later round shows the new location. A move that fails
goes to the end of its queue, and is retried for as long as the rounds keep assigning it.

The loads for which a round waits come first: while a node has one in flight, no move to it starts, for up to
`YIELD_S_MAX`.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from elanus.base.errors import ElanusError, FencedError
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.telemetry.events import Events
from elanus.model.segment import SegmentEntry
from elanus.nodes.coordinator.balance.segment_balancer import SEGMENT_WEIGHT, Groups
from elanus.nodes.protocols.contracts import SegmentLoad
from elanus.objects.store import ObjectNotFoundError

IN_FLIGHT_MIN: Final = 4
IN_FLIGHT_MAX: Final = 32
RECENT_S: Final = 1.0
"""Beyond `IN_FLIGHT_MIN` moves, a node has no more bytes in flight than it has loaded in this last period.

So small segments overlap their round trips, and a flush shares a slow link with only a few moves.
"""
YIELD_S_MAX: Final = 30.0
"""After this time, moves start beside the rounds' loads, so that steady flushes cannot stall a drain."""
RETRY_S: Final = 0.1
RETRY_S_MAX: Final = 4.0


class Urgency(IntEnum):
    """The order in which a node's moves start."""

    MISSING_REPLICA = 0
    """The segment has fewer copies than it should."""
    REQUIRED = 1
    """Its node drains or has left the replica, or an operator moves it."""
    BALANCE = 2


@dataclass(slots=True, eq=False)
class Move:
    """A segment that `target_id` is to load with `order`, so that it can replace `source_id` (None: no node).

    `is_awaited`: the collection counts as loading until the move has ended. `is_refresh`: the target has the segment,
    but not its newest files. `error` is that of the last attempt, and `failing_since_s` the time of the first failure.
    """

    entry: SegmentEntry
    order: SegmentLoad
    source_id: int | None
    target_id: int
    urgency: Urgency
    is_awaited: bool = False
    is_refresh: bool = False
    is_done: bool = False
    error: str = ""
    failing_since_s: float = 0.0
    job: Job | None = None

    @property
    def size_bytes(self) -> int:
        """The size of the segment's data and index files."""
        return self.entry.size_bytes + sum(index.file.size_bytes for index in self.entry.indexes)


def match_sources(
    planned: Sequence[int], missing: Sequence[int], holders: Sequence[int], groups: Groups
) -> dict[int, int | None]:
    """Return for each `missing` one of a segment's `planned` nodes the holder that serves in its place, or None.

    `planned` has one node per group. A holder stands in for a node of its own group if it can.
    """
    spare = [node_id for node_id in dict.fromkeys(holders) if node_id not in planned]
    sources: dict[int, int | None] = {}
    for target_id, group in zip(planned, groups, strict=True):
        if target_id in missing:
            sources[target_id] = next((node_id for node_id in spare if node_id in group), None)
    unmatched = (node_id for node_id in spare if node_id not in sources.values())
    for target_id, source_id in sources.items():
        if source_id is None:
            sources[target_id] = next(unmatched, None)
    return sources


@dataclass(slots=True)
class _Target:
    """The moves to one node: those that wait, in their order and by urgency, and the size of those in flight."""

    backoff: Backoff
    queues: tuple[dict[Move, None], ...] = field(default_factory=lambda: tuple({} for _ in Urgency))
    in_flight: dict[Job, int] = field(default_factory=dict)
    arrivals: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=IN_FLIGHT_MAX))
    """When the last moves ended, and their sizes."""
    is_failing: bool = False
    """Whether the last move that ended has failed."""
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def next_move(self) -> Move | None:
        return next((move for queue in self.queues for move in queue), None)

    def has_room(self, move: Move, now_s: float) -> bool:
        """Return whether the move may start beside those in flight."""
        if len(self.in_flight) < IN_FLIGHT_MIN:
            return True
        recent_bytes = sum(size_bytes for at_s, size_bytes in self.arrivals if at_s >= now_s - RECENT_S)
        return len(self.in_flight) < IN_FLIGHT_MAX and sum(self.in_flight.values()) + move.size_bytes <= recent_bytes


class SegmentMover:
    """Runs the moves. `load` makes one attempt, and `ended` is called after it, with its error or None."""

    def __init__(
        self,
        runtime: Runtime,
        events: Events,
        load: Callable[[Move], Awaitable[None]],
        ended: Callable[[Move, ElanusError | None], None],
    ) -> None:
        self._runtime = runtime
        self._events = events
        self._load = load
        self._ended = ended
        self.shards: dict[str, dict[tuple[int, int], Move]] = {}
        """The moves of each shard that has any, by segment and target. One that is done stays until the next round."""
        self.weight_changes = Counter[int]()
        """By node, how its weight will differ from that of its present segments once all moves are shown."""
        self._targets: dict[int, _Target] = {}
        self._round_loads = Counter[int]()
        self._progress = asyncio.Event()

    def list_moves(self, vchannels: Iterable[str]) -> Iterator[Move]:
        """Yield the moves of these shards."""
        for vchannel in vchannels:
            yield from self.shards.get(vchannel, {}).values()

    def list_unfinished(self, vchannels: Iterable[str]) -> Iterator[Move]:
        """Yield the moves of these shards that wait or are in flight."""
        return (move for move in self.list_moves(vchannels) if not move.is_done)

    def is_progressing(self, move: Move) -> bool:
        """Return whether the move has ended, or its target's last one has not failed."""
        target = self._targets.get(move.target_id)
        return move.is_done or (target is not None and not target.is_failing)

    async def wait_for_progress(self) -> None:
        """Return once an attempt has ended, or a move has been withdrawn."""
        await self._progress.wait()

    def assign(self, vchannel: str, moves: Iterable[Move]) -> None:
        """Replace the shard's moves. One that it has already keeps its place in the queue, or stays in flight."""
        before, after = self.shards.pop(vchannel, {}), {}
        for move in moves:
            key = (move.entry.segment_id, move.target_id)
            known = before.get(key)
            if known is None or known.is_done:
                after[key] = move
                self._count(move, 1)
                self._enqueue(move)
            else:
                after[key] = before.pop(key)
                self._update(known, move)
        for move in before.values():
            self._withdraw(move)
        if after:
            self.shards[vchannel] = after

    def withdraw(self, vchannel: str, is_obsolete: Callable[[Move], bool]) -> None:
        """Drop some of the shard's moves."""
        moves = self.shards.get(vchannel, {})
        for key in [key for key, move in moves.items() if is_obsolete(move)]:
            self._withdraw(moves.pop(key))
        if not moves:
            self.shards.pop(vchannel, None)

    @contextmanager
    def yielding(self, node_id: int) -> Iterator[None]:
        """Start no move to this node during the block."""
        self._round_loads[node_id] += 1
        try:
            yield
        finally:
            self._round_loads[node_id] -= 1
            if not self._round_loads[node_id]:
                del self._round_loads[node_id]
                if node_id in self._targets:
                    self._targets[node_id].changed.set()

    # --- bookkeeping ------------------------------------------------------------------------------------------------
    def _count(self, move: Move, sign: int) -> None:
        """Add the move to `weight_changes` (`sign` 1), or take it out (-1)."""
        weight = sign * (SEGMENT_WEIGHT + move.entry.size_bytes)
        if move.source_id is not None:
            self.weight_changes[move.source_id] -= weight
        if not (move.is_done or move.is_refresh):
            self.weight_changes[move.target_id] += weight

    def _enqueue(self, move: Move) -> None:
        target = self._targets.get(move.target_id)
        if target is None:
            target = _Target(Backoff(self._runtime.random, RETRY_S, RETRY_S_MAX))
            self._runtime.tasks.spawn(self._fill(move.target_id, target), name="moves to a query node")
            self._targets[move.target_id] = target
        target.queues[move.urgency][move] = None
        target.changed.set()

    def _update(self, known: Move, move: Move) -> None:
        """Have the next attempt of a move use the newest manifest."""
        self._count(known, -1)
        known.entry, known.order, known.source_id = move.entry, move.order, move.source_id
        known.is_refresh, known.is_awaited = move.is_refresh, known.is_awaited or move.is_awaited
        self._count(known, 1)
        if known.urgency != move.urgency and known.job is None and not known.error:
            del self._targets[known.target_id].queues[known.urgency][known]
            known.urgency = move.urgency
            self._enqueue(known)

    def _withdraw(self, move: Move) -> None:
        self._count(move, -1)
        if move.job is not None:
            move.job.cancel()
        elif not move.is_done:
            target = self._targets[move.target_id]
            del target.queues[move.urgency][move]
            target.changed.set()
        self._notify()

    def _notify(self) -> None:
        self._progress.set()
        self._progress.clear()

    # --- loading ----------------------------------------------------------------------------------------------------
    async def _fill(self, node_id: int, target: _Target) -> None:
        """Start the node's moves as it has room for them, until it has none."""
        clock = self._runtime.clock
        has_yielded = False
        while target.in_flight or target.next_move is not None:
            if target.is_failing:
                await clock.sleep(target.backoff.next_s())
            if node_id in self._round_loads and not has_yielded:
                with suppress(TimeoutError):
                    await self._runtime.tasks.timeout(YIELD_S_MAX, self._wait_for_rounds(node_id, target))
            has_yielded = node_id in self._round_loads  # The moves wait once, however long the rounds' loads go on.
            target.changed.clear()
            while (move := target.next_move) is not None and target.has_room(move, clock.monotonic_s()):
                self._start(move, target)
            if target.in_flight:
                await target.changed.wait()
        del self._targets[node_id]

    async def _wait_for_rounds(self, node_id: int, target: _Target) -> None:
        while node_id in self._round_loads:
            target.changed.clear()
            await target.changed.wait()

    def _start(self, move: Move, target: _Target) -> None:
        def finish() -> None:
            del target.in_flight[job]
            target.changed.set()

        job = move.job = self._runtime.tasks.spawn(self._attempt(move, target), name="segment move")
        job.call_when_done(finish)
        del target.queues[move.urgency][move]
        target.in_flight[job] = move.size_bytes

    async def _attempt(self, move: Move, target: _Target) -> None:
        version, failure = move.order.manifest.version, None
        try:
            with isolate_errors(self._runtime.tasks, f"move of segment {move.entry.segment_id}"):
                await self._load(move)
        except FencedError:
            raise
        except ElanusError as error:
            failure = error
        move.job = None
        if failure is None:
            self._count(move, -1)
            move.is_done, move.error, target.is_failing = True, "", False
            self._count(move, 1)
            target.backoff.reset()
            target.arrivals.append((self._runtime.clock.monotonic_s(), move.size_bytes))
        else:
            # Garbage collection does not wait for moves, so the files of an older manifest may be gone.
            if not (isinstance(failure, ObjectNotFoundError) and version != move.order.manifest.version):
                self._record_failure(move, target, failure)
            self._enqueue(move)
        self._ended(move, failure)
        self._notify()

    def _record_failure(self, move: Move, target: _Target, error: ElanusError) -> None:
        if move.error:
            move.urgency = max(Urgency)  # Or it would keep all less urgent moves from starting.
        else:
            move.failing_since_s = self._runtime.clock.monotonic_s()
        if not move.error and not target.is_failing:
            self._events.warning("move.failed", segment=move.entry.segment_id, node=move.target_id, error=error.message)
        move.error, target.is_failing = error.message, True
