"""Chooses among the nodes that can serve a read, and hedges a read that is late.

Proxies use it for the delegators of a shard, and delegators for the query nodes of a segment.

*Choice.* A node's cost is its recent latency times its calls in flight, this one included. Requests rotate over the
nodes that cost less than `SIMILAR` times the cheapest. A latency fades while a node is not called, so that a node that
was slow is tried again. A node in another zone costs `REMOTE` times as much, so it gets requests only while those of
the caller's zone are busy, slow or gone.

*Hedging.* A call that takes `LATE` times the usual latency is also sent to other nodes, and the first result counts. A
`HedgeBudget` allows few hedges, so an overloaded cluster gets little extra work. A node that failed or was
overtaken by a hedge is *suspect* until it responds again: it is avoided for a while, and its calls are hedged for free.
Being overtaken once is no reason to avoid it, since every short hiccup would cost a replica's capacity for seconds.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, count
from typing import Final, NamedTuple

from elanus.base.runtime.interfaces import Clock, Tasks
from elanus.base.runtime.race import LATE, HedgeBudget, hedge, smooth
from elanus.base.telemetry.metrics import METRICS

SIMILAR: Final = 2.0
REMOTE: Final = 8.0
LATENCY_S_MIN: Final = 0.002
"""Differences below this are noise."""
HALF_LIFE_S: Final = 2.0
HEDGE_DELAY_S_MIN: Final = 0.02
FIRST_LATENCY_S: Final = 0.05
"""The usual latency until one is measured."""
AVOID_S: Final = 2.0

_HEDGES: Final = METRICS.counter(
    "elanus_hedged_reads_total", "Internal reads that were late, and were sent to another replica too."
)


type NodeCall[T] = Callable[[int, tuple[int, ...]], Awaitable[T]]
"""Asks a node for some parts of a read."""
Errors = tuple[type[Exception], ...]
IsRemote = Callable[[int], bool]
"""Returns whether a node is in another zone than this process."""


def no_zones(node_id: int) -> bool:
    """The `IsRemote` of a process without a zone."""
    return False


@dataclass(slots=True)
class _NodeLoad:
    in_flight: int = 0
    latency_s: float = 0.0
    measured_s: float = 0.0
    is_suspect: bool = False
    avoided_until_s: float = float("-inf")

    def recent_latency_s(self, now_s: float) -> float:
        return float(self.latency_s * 0.5 ** (max(0.0, now_s - self.measured_s) / HALF_LIFE_S))

    def cost(self, now_s: float) -> float:
        return (self.in_flight + 1) * max(LATENCY_S_MIN, self.recent_latency_s(now_s))


class Parts(NamedTuple):
    """The shards or segments that one node is asked for, and the nodes that could serve each of them."""

    node_id: int
    ids: tuple[int, ...]
    nodes_of: Callable[[int], Sequence[int]]


class ReplicaChooser:
    """Tracks one process's calls to the `members` of a role."""

    def __init__(self, clock: Clock, tasks: Tasks, members: Collection[int], is_remote: IsRemote = no_zones) -> None:
        self._is_remote = is_remote
        self._clock = clock
        self._tasks = tasks
        self._members = members
        self._loads: dict[int, _NodeLoad] = {}
        self._turn = 0
        self._budget = HedgeBudget()

    def choose(self, candidates: Sequence[Sequence[int]]) -> list[int]:
        """Return a node for each part of one request, from that part's candidates. Parts share nodes if they can."""
        if max(map(len, candidates), default=1) == 1:
            return [nodes[0] for nodes in candidates]
        self._turn += 1
        return self._pick_best(candidates)

    def _pick_best(self, candidates: Sequence[Sequence[int]]) -> list[int]:
        """Rank all candidates, and return each part's best."""
        now_s = self._clock.monotonic_s()
        keys = []
        for node_id in set(chain(*candidates)):
            load = self._loads.get(node_id) or _NodeLoad()
            cost = load.cost(now_s) * (REMOTE if self._is_remote(node_id) else 1.0)
            keys.append((node_id not in self._members, now_s < load.avoided_until_s, cost, node_id))
        keys.sort()
        is_gone, is_avoided, cost, _ = keys[0]
        best_count = bisect_left(keys, (is_gone, is_avoided, SIMILAR * cost))
        order = [key[-1] for key in keys]
        best, first = sorted(order[:best_count]), self._turn % best_count
        if len(candidates) == 1:
            return [best[first]]
        rank = dict(zip((*best[first:], *best[:first], *order[best_count:]), count()))
        return [min(nodes, key=rank.__getitem__) for nodes in candidates]

    async def read_all[T](self, candidates: Sequence[Sequence[int]], call: NodeCall[T], retriable: Errors) -> list[T]:
        """Run `choose`, and then `read` on each chosen node. `call` gets the positions of its parts in `candidates`."""
        chosen: dict[int, tuple[int, ...]] = {}
        for position, node_id in enumerate(self.choose(candidates)):
            chosen[node_id] = (*chosen.get(node_id, ()), position)
        reads = [self.read(Parts(*one, candidates.__getitem__), call, retriable) for one in chosen.items()]
        if len(reads) == 1:
            return await reads[0]
        return [result for results in await asyncio.gather(*reads) for result in results]

    async def read[T](self, parts: Parts, call: NodeCall[T], retriable: Errors) -> list[T]:
        """Return the result of `call` for the parts, or the results of calls that divide them among other nodes.

        Other nodes are called if the chosen one is late or raises a `retriable` error. `call` must be read-only.
        """
        node_id, ids, nodes_of = parts
        if len(nodes_of(ids[0])) == 1:
            return [await call(node_id, ids)]
        at_chosen = partial(self._measure, node_id, ids, call, retriable)
        self._budget.note_call()
        delay_s = max(HEDGE_DELAY_S_MIN, LATE * (self._budget.usual_s or FIRST_LATENCY_S))
        attempts = at_chosen, partial(self._read_elsewhere, parts, call, retriable)
        return await hedge(self._tasks, attempts, delay_s, retriable, partial(self._may_hedge, node_id))

    async def _read_elsewhere[T](self, parts: Parts, call: NodeCall[T], retriable: Errors) -> list[T]:
        """Read each part from another node, if one has it, and then mark the chosen node as suspect."""
        others = [[one for one in parts.nodes_of(id_) if one != parts.node_id] or [parts.node_id] for id_ in parts.ids]
        by_node: dict[int, list[int]] = {}
        for id_, node_id in zip(parts.ids, self._pick_best(others), strict=True):
            by_node.setdefault(node_id, []).append(id_)
        calls = [self._measure(node_id, tuple(ids), call, retriable) for node_id, ids in by_node.items()]
        results = list(chain(*await asyncio.gather(*calls)))
        load = self._load(parts.node_id)
        if load.is_suspect:
            self._avoid(load)
        load.is_suspect = True
        return results

    def _may_hedge(self, node_id: int) -> bool:
        if not (self._load(node_id).is_suspect or self._budget.try_spend()):
            return False
        _HEDGES.of().inc()
        return True

    async def _measure[T](self, node_id: int, ids: tuple[int, ...], call: NodeCall[T], retriable: Errors) -> list[T]:
        load, begun_s = self._load(node_id), self._clock.monotonic_s()
        load.in_flight += 1
        was_suspect = load.is_suspect
        try:
            result = await call(node_id, ids)
        except retriable:
            self._avoid(load)
            raise
        except asyncio.CancelledError:
            if was_suspect:
                now_s = self._clock.monotonic_s()  # The call would have taken at least this long.
                load.latency_s, load.measured_s = max(load.recent_latency_s(now_s), now_s - begun_s), now_s
            raise
        finally:
            load.in_flight -= 1
        now_s = self._clock.monotonic_s()
        recent_s = load.recent_latency_s(now_s) or self._budget.usual_s  # A first call also connects.
        load.latency_s, load.measured_s = smooth(recent_s, now_s - begun_s), now_s
        load.is_suspect = False
        self._budget.note_latency(now_s - begun_s)
        return [result]

    def _avoid(self, load: _NodeLoad) -> None:
        load.is_suspect, load.avoided_until_s = True, self._clock.monotonic_s() + AVOID_S

    def _load(self, node_id: int) -> _NodeLoad:
        if node_id not in self._loads:
            self._loads = {one: load for one, load in self._loads.items() if one in self._members}
            self._loads[node_id] = _NodeLoad()
        return self._loads[node_id]
