"""Assigns pchannels to streaming nodes. One loop per channel reconciles its actual owner with the planned one.

An assignment has three steps: a leader-guarded transaction writes the channel's record with the next term and the
node's id; the node opens the WAL under that term, which fences all lower terms; the proxies are notified. The first
step alone decides ownership: opening under a lower term fails, and the WAL fences a former owner that was never
notified.

A planned move is a *warm handover*: while the owner still serves, its successor follows the channel until it has caught
up and has a view of every loaded shard. The assignment then has only the last few records left to replay.

Leases only indicate which nodes to replace, and `streaming_probe` which ones the coordinator cannot reach. A node
paused for longer than its lease loses its channels and is fenced when it resumes. A node that rejoins under the same id
keeps the channels that were not reassigned meanwhile. A live node that has nevertheless released a channel reports this
when probed, and gets it back under a new term.

A new leader adopts the existing owners: it assigns each live owner its channel under the current term, which is a no-op
if the node already holds it. A call to a crashed or paused node is abandoned when the node leaves the cluster.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import permutations
from types import MappingProxyType
from typing import Any, Final

from elanus.base.errors import Action, ElanusError, UnavailableError, suppress_transient
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.meta.catalog import assign, elected, fetch_channel, run
from elanus.meta.store import Transaction
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.balance.streaming_probe import PROBE_S, StreamingProbe
from elanus.nodes.coordinator.balance.write_load import MEASURE_S, WriteLoad, spread_writes
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.protocols.contracts import Streaming

RETRY_S: Final = 0.5
RETRY_S_MAX: Final = 4.0
RESIGN_RETRY_S: Final = 2.0
UNEVEN: Final = 1.25
CATCH_UP_POLL_S: Final = 0.005
CATCH_UP_POLL_S_MAX: Final = 0.2
CATCH_UP_S_MAX: Final = 60.0
"""After this time, a channel moves even though its successor has not caught up."""
ADOPTION_S_MAX: Final = 1.0
"""A cluster's new leader goes on after this time. Live owners answer sooner, and spare its first steps a retry."""


def plan_owners(
    names: Sequence[str],
    current: Mapping[str, int],
    nodes: Sequence[int],
    followers: Mapping[str, Collection[int]] = MappingProxyType({}),
    collections: Iterable[Sequence[str]] = (),
    *,
    rebalances: bool = True,
) -> dict[str, int]:
    """Choose each channel's owner. `collections` has the channel of each shard, by collection.

    An orphaned channel goes to one of its followers, if it has any. With `rebalances`, channels also leave a node that
    has `UNEVEN` times the weight of the lightest. A channel weighs one, plus one for each shard.
    """
    if not nodes:
        return {}
    plan = _OwnerPlan(names, nodes, collections)
    for name in names:
        if current.get(name) in nodes:
            plan.give(name, current[name])
    for name in names:
        if name not in plan.owners:
            plan.adopt(name, [one for one in nodes if one in followers.get(name, ())] or nodes)
    while rebalances and plan.move_one():
        pass
    return plan.owners


class _OwnerPlan:
    """Owners that even out the weights and, where there is a choice, separate the shards of a collection."""

    def __init__(self, names: Sequence[str], nodes: Sequence[int], collections: Iterable[Sequence[str]]) -> None:
        self.owners: dict[str, int] = {}
        self._loads = dict.fromkeys(nodes, 0)
        self._weights = Counter(names)
        self._related = {name: Counter[str]() for name in names}
        """How many collections share each pair of channels. Neighbours count once, as a new collection gets those."""
        spans = Counter(map(tuple, collections))
        for channels, count in spans.items():
            for name in channels:
                self._weights[name] += count
        spans.update(zip(names, (*names[1:], *names[:1]), strict=True))
        for channels, count in spans.items():
            for name, other in permutations(self._related.keys() & set(channels), 2):
                self._related[name][other] += count

    def give(self, name: str, node_id: int) -> None:
        """Make the node the channel's owner."""
        if name in self.owners:
            self._loads[self.owners[name]] -= self._weights[name]
        self.owners[name] = node_id
        self._loads[node_id] += self._weights[name]

    def adopt(self, name: str, nodes: Sequence[int]) -> None:
        """Give an orphaned channel to the lightest of these nodes."""
        self.give(name, min(nodes, key=lambda one: (self._loads[one], self._affinity(name, one), one)))

    def move_one(self) -> bool:
        """Move a channel to the lightest node if that narrows the gap to its owner. Return whether one was moved."""
        loads = self._loads
        least = min(loads, key=lambda one: (loads[one], one))
        moves = [
            (loads[owner], self._affinity(name, owner) - self._affinity(name, least), self._weights[name], rank, name)
            for rank, (name, owner) in enumerate(self.owners.items())
            if loads[owner] > UNEVEN * loads[least] and loads[least] + self._weights[name] < loads[owner]
        ]
        if moves:
            self.give(max(moves)[-1], least)
        return bool(moves)

    def _affinity(self, name: str, node_id: int) -> int:
        return sum(count for other, count in self._related[name].items() if self.owners.get(other) == node_id)


def plan_followers(
    owners: Mapping[str, int],
    copies: Mapping[str, int],
    current: Mapping[str, Collection[int]],
    nodes: Sequence[int],
    zones: Mapping[int, str] = MappingProxyType({}),
) -> dict[str, set[int]]:
    """Choose each channel's followers so that it has `copies` delegators, the owner included, in different zones."""
    counts = {node_id: list(owners.values()).count(node_id) for node_id in nodes}
    target: dict[str, set[int]] = {}
    for name, owner in sorted(owners.items()):
        others, keep = set(nodes) - {owner}, current.get(name, ())
        target[name], in_zone = set(), Counter([zones.get(owner)])
        for _ in range(min(len(others), copies.get(name, 1) - 1)):
            *_, chosen = min((in_zone[zones.get(one)], one not in keep, counts[one], one) for one in others)
            others.remove(chosen)
            target[name].add(chosen)
            in_zone[zones.get(chosen)] += 1
            counts[chosen] += 1
    return target


class ChannelAssigner:
    """Reconciles the owner and the followers of every pchannel."""

    def __init__(
        self, context: CoordinatorContext, peers: Peers, term: int, names: tuple[str, ...], adopts: bool
    ) -> None:
        self.names: tuple[str, ...] = ()
        self.owners: dict[str, int] = {}
        self.open_errors: dict[str, str] = {}
        """Why the last assignment failed, for each channel that has not opened since."""
        self._context = context
        self._peers = peers
        self._term = term
        self._guard = elected(term)
        self._adopts = adopts
        self._unknown = set[str]()
        self._start_errors: list[ElanusError] = []
        self._terms: dict[str, int] = {}
        self._target: dict[str, int] = {}
        self._needing_term: set[str] = set()
        """Channels that need a new term to reopen: the WAL handle has failed, or a newer term may be stored."""
        self._loops: dict[str, Loop] = {}
        self._settled: dict[str, asyncio.Event] = {}
        self.followers: dict[str, set[int]] = {}
        self.successors: dict[str, int] = {}
        """The node that is catching up, for each channel that is about to move."""
        self._rebalances = True
        self._shard_channels: Callable[[], Iterable[Sequence[str]]] = tuple
        self._lacks_views: Callable[[str, int], bool] = lambda *_: False
        self._balanced_over: set[int] = set()
        """The nodes of the last plan. Shards are evened out only when these change, since a move delays writes."""
        self._copies: dict[str, int] = {}
        self._updating_followers: set[tuple[str, int]] = set()
        self._resigning: set[tuple[str, int]] = set()
        self._moved: Callable[[str, int], Awaitable[None]] | None = None
        self._opened: Callable[[str], None] | None = None
        self._leave: Callable[[], None] | None = None
        self._reach = StreamingProbe(context.runtime, peers.streaming, self._ping, lambda: self._plan(self._target))
        self.add(names)

    # --- public interface -------------------------------------------------------------------------------------------
    def add(self, names: Sequence[str]) -> None:
        """Add channels. Must be called before `start`."""
        context, schedule = self._context, LoopSchedule(retry_s=RETRY_S, retry_s_max=RETRY_S_MAX)
        self.names += tuple(names)
        for name in names:
            keep = partial(self._keep, name)
            self._loops[name] = Loop(context.runtime, "owners of channels", keep, schedule, context.events)
            self._settled[name], self.followers[name] = asyncio.Event(), set()
            if self._adopts:
                self._unknown.add(name)

    def owner_of(self, pchannel: str) -> Streaming:
        """Return the streaming node that owns a channel. Raises UnavailableError if it has no owner."""
        node = self._peers.streaming.get(self.owners.get(pchannel, 0))
        if node is None:
            raise UnavailableError(f"{pchannel} has no owner now")
        return node

    def is_changing_owner(self, pchannel: str) -> bool:
        """Return whether a planned move has revoked the channel's owner, and its successor is still taking over."""
        return pchannel in self.successors and pchannel not in self.owners

    def open_term(self, pchannel: str) -> int:
        """Return the term under which the channel is open for writes, or 0 if it is not known to be open."""
        return self._terms[pchannel] if pchannel in self.owners and pchannel not in self._needing_term else 0

    async def call_owner[T](self, pchannel: str, call: Callable[[Streaming], Coroutine[Any, Any, T]]) -> T:
        """Call a channel's owner. Raises UnavailableError if it has none, ReplyLostError if the owner leaves."""
        node_id = self.owners.get(pchannel, 0)
        return await self._peers.call_while_member(self._context.runtime.tasks, node_id, call(self.owner_of(pchannel)))

    def report_failed(self, pchannel: str, term: int) -> None:
        """Schedule a new term for a channel whose WAL handle has failed in this term."""
        if self._terms.get(pchannel) == term:
            self._needing_term.add(pchannel)
            self._loops[pchannel].wake()

    def delegators(self, pchannel: str) -> tuple[int, ...]:
        """Return the nodes that serve the channel's shards, owner first. Empty if it has no owner."""
        owner = self.owners.get(pchannel)
        return () if owner is None else (owner, *sorted(self.followers[pchannel] - {owner}))

    async def call_node[T](self, node_id: int, call: Callable[[Streaming], Coroutine[Any, Any, T]]) -> T:
        """Like `call_owner`, but call the streaming node with this id."""
        node = self._peers.streaming.get(node_id)
        if node is None:
            raise UnavailableError(f"node {node_id} has left")
        return await self._peers.call_while_member(self._context.runtime.tasks, node_id, call(node))

    def want_copies(self, copies: dict[str, int]) -> None:
        """Set the desired number of delegators per channel (default 1)."""
        if copies != self._copies:
            self._copies = copies
            self._reconcile_followers()

    def lost_follower(self, pchannel: str, node_id: int) -> None:
        """Record that a follower has stopped serving the channel."""
        if self.owners.get(pchannel) != node_id:
            self.followers[pchannel].discard(node_id)
            self._reconcile_followers()

    def set_rebalancing(self, is_on: bool) -> None:
        """Allow or forbid moves that only even out the load."""
        self._rebalances = is_on
        if self._leave is not None:
            self._plan(self._target)

    async def start(
        self,
        moved: Callable[[str, int], Awaitable[None]],
        opened: Callable[[str], None],
        shard_channels: Callable[[], Iterable[Sequence[str]]] = tuple,
        lacks_views: Callable[[str, int], bool] = lambda *_: False,
    ) -> None:
        """Start reconciling and wait until every channel has an owner; in a cluster, for `ADOPTION_S_MAX` at most.

        `moved` is called when a node starts or stops serving a channel, `opened` when a channel opens under a new term.
        `shard_channels` returns the channels of each collection's shards, and `lacks_views` whether a node cannot
        serve all loaded shards of a channel yet. With a sole coordinator, an error in opening a channel is raised.
        """
        self._moved, self._opened = moved, opened
        self._shard_channels, self._lacks_views = shard_channels, lacks_views
        current = {}
        for name in self.names:
            channel = await fetch_channel(self._context.meta, name)
            if channel is not None:
                current[name] = channel.owner.record.owner
        self._balanced_over = set(current.values())
        self._plan(current)
        self._leave = self._peers.changes.subscribe(lambda: self._plan(self._target))
        for loop in self._loops.values():
            loop.start(at_once=True)
        if self._adopts:
            self._reach.start()
            context, balance = self._context, partial(self._balance_writes, WriteLoad())
            Loop(context.runtime, "write load of channels", balance, LoopSchedule(MEASURE_S), context.events).start()
            with suppress(TimeoutError):
                await context.runtime.tasks.timeout(ADOPTION_S_MAX, self._wait_settled())
        else:
            await self._wait_settled()
        if self._start_errors:
            raise self._start_errors[0]

    async def _wait_settled(self) -> None:
        for event in self._settled.values():
            await event.wait()

    def stop(self) -> None:
        """Stop watching membership changes."""
        if self._leave is not None:
            self._leave()

    # --- owners -----------------------------------------------------------------------------------------------------
    def _plan(self, current: Mapping[str, int]) -> None:
        streaming = self._peers.streaming
        for known in self.followers.values():
            known.intersection_update(streaming)
        nodes = self._reach.within(self._peers.non_draining(streaming) or sorted(streaming))
        has_changed = set(nodes) != self._balanced_over
        if self._rebalances:
            self._balanced_over = set(nodes)
        collections, rebalances = self._shard_channels() if has_changed else (), has_changed and self._rebalances
        # A move that has not happened yet is planned afresh if its successor has gone, or if rebalancing is forbidden.
        unmoved = {name for name in self.successors if current.get(name) not in nodes or not self._rebalances}
        current = {**current, **{name: self.owners[name] for name in unmoved if self.owners.get(name) in nodes}}
        self._target = plan_owners(self.names, current, nodes, self.followers, collections, rebalances=rebalances)
        for loop in self._loops.values():
            loop.wake()
        self._reconcile_followers()

    async def _balance_writes(self, load: WriteLoad) -> None:
        """Measure the channels' writes, and spread them if every node reports and no other move is in progress."""
        streaming, counters, reporting = self._peers.streaming, dict[tuple[str, int], int](), set[int]()
        if len(streaming) < 2 or not self._rebalances:
            load.update({})  # The next reading would span more than one interval.
            return

        async def measure(node_id: int, node: Streaming) -> None:
            with suppress(TimeoutError), suppress_transient():
                usage = await self._context.runtime.tasks.timeout(PROBE_S, node.wal_usage())
                counters.update({(name, node_id): count for name, count in usage.write_units.items()})
                reporting.add(node_id)

        await asyncio.gather(*(measure(node_id, node) for node_id, node in sorted(streaming.items())))
        rates = load.update({key: count for key, count in counters.items() if self.owners.get(key[0]) == key[1]})
        if rates and self._rebalances and reporting >= self._balanced_over and self._target == self.owners:
            planned = spread_writes(self.owners, sorted(self._balanced_over), rates)
            if planned != self._target:
                self._plan(planned)

    async def _ping(self, node_id: int, node: Streaming) -> None:
        """Compare the channels that the node holds with the assignment.

        A channel that it should own but has released is reassigned. If it still holds a channel that has moved, it is
        told to resign.
        """
        terms = {name: term for name in self.names if (term := self.open_term(name))}
        held = await node.ping()
        for name, term in terms.items():
            if self.open_term(name) != term or (name in held) == (self.owners[name] == node_id):
                continue
            if name in held:
                self._start_resignation(name, node_id, term)
            else:
                self._context.events.warning("channel.lost", pchannel=name, node=node_id)
                del self.owners[name]
                self._loops[name].wake()

    # --- followers --------------------------------------------------------------------------------------------------
    def _reconcile_followers(self) -> None:
        """Start the missing follow and unfollow calls. Each one replans when it finishes."""
        nodes = self._reach.within(self._peers.non_draining(self._peers.streaming))
        target = plan_followers(self.owners, self._copies, self.followers, nodes, self._peers.zones())
        for name, chosen in target.items():
            if self.successors.get(name) in nodes:
                chosen.add(self.successors[name])
            for node_id in chosen ^ (self.followers[name] - {self.owners[name]}):
                if (name, node_id) not in self._updating_followers:
                    self._updating_followers.add((name, node_id))
                    self._context.runtime.tasks.spawn(
                        self._update_follower(name, node_id, node_id in chosen), name=f"follower of {name}"
                    )

    async def _update_follower(self, name: str, node_id: int, follows: bool) -> None:
        try:
            if follows:
                await self.call_node(node_id, lambda node: node.follow(name, self._term))
                self.followers[name].add(node_id)
            else:
                self.followers[name].discard(node_id)
                await self.call_node(node_id, lambda node: node.unfollow(name, self._term))
            if self._moved is not None:
                await self._moved(name, node_id)
        except ElanusError as error:
            self._context.events.warning("channel.follow_failed", pchannel=name, node=node_id, error=error.message)
            await self._check_leading()
            if error.action is Action.UNSUPPORTED:
                self.successors.pop(name, None)
                return  # This kind of WAL does not support followers, so retrying is pointless.
            await self._context.runtime.clock.sleep(RETRY_S)
        finally:
            self._updating_followers.discard((name, node_id))
        self._reconcile_followers()

    async def _keep(self, name: str) -> None:
        """Reconcile one channel's owner with the plan."""
        target = self._target.get(name)
        if target is None:
            return
        try:
            await self._catch_up(name, target)
            if self._target.get(name) == target:  # Otherwise the new plan has woken this loop again.
                await self._move(name, target)
        finally:
            if self.successors.pop(name, None) is not None:
                self._reconcile_followers()

    async def _catch_up(self, name: str, node_id: int) -> None:
        """Have the node follow the channel, and wait until it is ready to own it or waiting no longer helps."""
        if not self._is_planned_move(name, node_id) or all(name not in one for one in self._shard_channels()):
            return
        clock = self._context.runtime.clock
        end_s = clock.monotonic_s() + CATCH_UP_S_MAX
        backoff = Backoff(None, CATCH_UP_POLL_S, CATCH_UP_POLL_S_MAX)
        self.successors[name] = node_id
        self._reconcile_followers()
        while name in self.successors and self._is_planned_move(name, node_id):
            if node_id in self.followers[name] and not self._lacks_views(name, node_id):
                return
            if clock.monotonic_s() >= end_s:
                self._context.events.warning("channel.not_caught_up", pchannel=name, node=node_id)
                return
            await clock.sleep(backoff.next_s())

    def _is_planned_move(self, name: str, node_id: int) -> bool:
        """Return whether the channel is to move to this node while another one serves it well."""
        owner = self.owners.get(name)
        is_served = owner in self._peers.streaming and owner not in self._reach.lost and name not in self._needing_term
        return is_served and owner != node_id == self._target.get(name) and node_id not in self._peers.draining

    async def _move(self, name: str, target: int) -> None:
        if self.owners.get(name) != target or name in self._needing_term:
            try:
                with isolate_errors(self._context.runtime.tasks, f"assignment of {name}"):
                    await self._assign_to(name, target)
            except ElanusError as error:
                if not self.open_term(name):
                    self.open_errors[name] = error.message
                if not self._adopts and not self._settled[name].is_set():
                    self._start_errors.append(error)
                    self._settled[name].set()
                    return
                if not self._adopts and error.action in (Action.CORRUPTED, Action.UNSUPPORTED):
                    raise
                await self._check_leading()
                raise UnavailableError(f"{name}: {error.message}") from error
        self._settled[name].set()

    async def _check_leading(self) -> None:
        """Raise FencedError, which ends leadership, if another coordinator was elected.

        A fenced node does not count.
        """
        try:
            await run(self._context.meta, Transaction(), (self._guard,))
        except ElanusError as error:
            if error.action is Action.FENCED:
                raise

    async def _assign_to(self, name: str, node_id: int) -> None:
        node = self._peers.streaming.get(node_id)
        if node is None:
            raise UnavailableError(f"node {node_id} has left")
        channel = await fetch_channel(self._context.meta, name)
        before = self.owners.get(name)
        if name in self._unknown and channel is not None and channel.owner.record.owner == node_id:
            self._unknown.discard(name)
            term = channel.owner.record.term
        else:
            transaction, term = assign(channel, name, node_id)
            # This write revokes the current owner. Its outcome may stay unknown, and the plan may change meanwhile.
            self._needing_term.add(name)
            await run(self._context.meta, transaction, (self._guard,))
        self._terms[name] = term
        if before != node_id:
            self.owners.pop(name, None)
        await self._peers.call_while_member(self._context.runtime.tasks, node_id, node.assign(name, term))
        self._needing_term.discard(name)
        self._unknown.discard(name)
        self.open_errors.pop(name, None)
        self.owners[name] = node_id
        self.followers[name].discard(node_id)
        self.successors.pop(name, None)
        self._settled[name].set()
        if self._opened is not None:
            self._opened(name)
        if before is not None and before != node_id:
            self._start_resignation(name, before, term)
        if self._moved is not None:
            # Also when the owner is unchanged: if other nodes held terms in between, it has lost its serving state.
            await self._moved(name, node_id)
        self._reconcile_followers()

    def _start_resignation(self, name: str, node_id: int, term: int) -> None:
        if (name, node_id) not in self._resigning:
            self._resigning.add((name, node_id))
            self._context.runtime.tasks.spawn(self._resign_former_owner(name, node_id, term), name=f"resign {name}")

    async def _resign_former_owner(self, name: str, node_id: int, term: int) -> None:
        """Tell the former owner, which the WAL has fenced, to resign. Retries while it is a cluster member."""
        try:
            while (node := self._peers.streaming.get(node_id)) is not None and self.owners.get(name) != node_id:
                try:
                    await self._peers.call_while_member(self._context.runtime.tasks, node_id, node.resign(name, term))
                    return
                except ElanusError as error:
                    self._context.events.info("channel.resign_failed", pchannel=name, error=error.message)
                    if error.action not in (Action.RETRY, Action.UNKNOWN):
                        return
                await self._context.runtime.clock.sleep(RESIGN_RETRY_S)
        finally:
            self._resigning.discard((name, node_id))
