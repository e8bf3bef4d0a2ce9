"""How a cluster heals around a node that is alive but broken.

1. Each process tests what its role needs, and the peers that it calls (`self_checks`).
2. It publishes the results that matter in its membership record, which every process watches. The metadata store is
   the one thing that a registered node certainly reaches. While all is well, nothing is written.
3. `verdicts` names the unfit nodes. The active coordinator evicts those that may be, and every coordinator lets nodes
   return (`evictions`) and publishes the outcome, which so survives a failover.
4. Coordinators treat an evicted streaming, query or data node as absent. An evicted coordinator steps down and does not
   stand for election. An evicted proxy is not ready, but still serves, and gets every change of its caches.

Like a lease, a verdict only decides whom to replace. An evicted node may go on working; terms keep that safe.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.telemetry.events import Events
from elanus.meta.records import NodeRecord
from elanus.model.fitness import PEER, Check, Verdict
from elanus.nodes.cluster.evictions import EvictionKeeper, find_newest
from elanus.nodes.cluster.membership import Membership, Registration
from elanus.nodes.cluster.self_checks import RECHECK_S, SelfChecks
from elanus.nodes.cluster.verdicts import NOT_DECIDED, Reports, judge, list_suspects

CALLED_ROLES: Final[Mapping[str, Sequence[str]]] = {
    "proxy": ("coordinator", "streaming"),
    "streaming": ("coordinator", "query"),
    "coordinator": ("proxy", "streaming", "query", "data"),
}
"""Whom each role must reach. A follower that does not reach its owner reads the WAL instead."""


class Evictor(Protocol):
    """A coordinator, whether or not it is the active one."""

    def object_to_eviction(self, record: NodeRecord, taker_ids: Sequence[int]) -> str:
        """Implement `verdicts.Objection`. A standby always objects."""
        ...

    def resign(self) -> None:
        """Give up leadership, if this is the active coordinator."""
        ...


class Fitness:
    """One process's part in the above. `coordinator` is its role, if it is one."""

    def __init__(
        self,
        runtime: Runtime,
        events: Events,
        *,
        checks: SelfChecks,
        membership: Membership,
        registration: Registration,
        coordinator: Evictor | None,
    ) -> None:
        self.verdicts: tuple[Verdict, ...] = ()
        """On all unfit nodes, as far as this process knows."""
        self._runtime = runtime
        self._events = events
        self._checks = checks
        self._membership = membership
        self._registration = registration
        self._coordinator = coordinator
        self._keeper = EvictionKeeper(checks.period_s)
        self._review_loop = Loop(runtime, "fitness", self._review, LoopSchedule(RECHECK_S), events)
        self._publishing_loop = Loop(
            runtime, "fitness report", self._publish, LoopSchedule(retry_s_max=RECHECK_S), events
        )

    @property
    def own_eviction(self) -> Verdict | None:
        """The verdict by which this node is evicted, if it is."""
        node_id = self._registration.record.node_id
        return next((verdict for verdict in self.verdicts if verdict.node_id == node_id and verdict.is_evicted), None)

    async def start(self) -> None:
        """Adopt the cluster's evictions, and start to take part."""
        await self._review()
        self._review_loop.start()
        self._publishing_loop.start()

    async def stop(self) -> None:
        """Stop reporting and judging."""
        await self._review_loop.stop()
        await self._publishing_loop.stop()

    async def _review(self) -> None:
        records, own = self._membership.peers.records, self._registration.record
        self._follow_peers(own.role)
        verdicts = self._judge(Reports(records, gone=self._membership.refusing_ids))
        evicted_ids = {verdict.node_id for verdict in verdicts if verdict.is_evicted}
        self._checks.set_suspects(list_suspects(Reports(records, evicted_ids), own))
        if self._coordinator is not None:
            self._log_changes(verdicts)
        self.verdicts = tuple(verdicts)
        if self._coordinator is not None:
            self._membership.set_evicted(evicted_ids)
            if own.node_id in evicted_ids:
                self._coordinator.resign()
        evictions = self._keeper.evictions if self._keeper.evictions.revision else None
        if self._registration.set_fitness(self._checks.list_results(), evictions):
            self._publishing_loop.wake()

    async def _publish(self) -> None:
        await self._registration.store_record()

    def _follow_peers(self, role: str) -> None:
        """Check exactly the nodes that this role calls."""
        peers, checks = self._membership.peers, self._checks
        callee_ids = {record.node_id for record in peers.records.values() if record.role in CALLED_ROLES.get(role, ())}
        checked_ids = {check.peer_id for check in checks.checks if check.kind == PEER}
        for node_id in sorted(checked_ids - callee_ids):
            checks.remove(Check(PEER, node_id))
        for node_id in sorted(callee_ids - checked_ids):
            checks.add(Check(PEER, node_id), peers.monitors[node_id].ping, checks.period_s / 3)

    def _judge(self, reports: Reports) -> list[Verdict]:
        if self._coordinator is not None:
            return self._keeper.update(reports, self._coordinator.object_to_eviction, self._runtime.clock.monotonic_s())
        evicted = find_newest(reports.records.values()).verdicts
        serving = Reports(reports.records, {verdict.node_id for verdict in evicted})
        return [*evicted, *judge(serving, lambda *_: NOT_DECIDED)]

    def _log_changes(self, verdicts: Sequence[Verdict]) -> None:
        before = {(verdict.node_id, verdict.is_evicted) for verdict in self.verdicts}
        for verdict in verdicts:
            if (verdict.node_id, verdict.is_evicted) not in before:
                name = "node.evicted" if verdict.is_evicted else "node.unfit"
                self._events.warning(name, role=verdict.role, node=verdict.node_id, cause=verdict.cause)
        unfit_ids = {verdict.node_id for verdict in verdicts}
        for verdict in self.verdicts:
            if verdict.node_id not in unfit_ids and verdict.node_id in self._membership.peers.records:
                self._events.info("node.mended", role=verdict.role, node=verdict.node_id)
