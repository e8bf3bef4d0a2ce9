"""Leader election: the coordinator that creates the election key, under a lease, becomes active.

The key's create revision is the winner's term. Every meta store transaction of a coordinator compares it, so a former
leader cannot change anything. Every call carries the term, and receivers reject terms below the highest they have seen.
The lease only determines when other candidates may try. A coordinator that loses its lease, or is rejected because of a
newer term, cancels all its tasks and becomes a candidate again.

A store owned by a single process needs no lease: the process that opens it is the leader. It may still step down to
reload the catalog, and then resumes leadership immediately (`SoleLeadership`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final, Protocol

from elanus.base.errors import Action, ElanusError, suppress_transient
from elanus.base.runtime.interfaces import Job
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.runtime.tasks import TaskScope
from elanus.meta.catalog import create, elected
from elanus.meta.manifests import RecentHeads
from elanus.meta.records import ELECTION, Election
from elanus.meta.store import NO_LEASE, Delete, LeaseGoneError
from elanus.nodes.coordinator.allocators import IdAllocator
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.objects.paths import coordinator_of_term

RETRY_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class Candidate:
    """A process that stands for election.

    `lease_s` is 0 for a sole coordinator. `has_led`: it was the leader before, and the nodes retain that term's state.
    While `is_evicted`, it leaves the election to others.
    """

    context: CoordinatorContext
    address: str = ""
    lease_s: float = 0.0
    has_led: bool = False
    is_evicted: Callable[[], bool] = bool


class Leadership:
    """One period of leadership, from the candidacy to stepping down.

    Nodes identify it by its `term`, which every call carries; file names use a separate number.
    """

    def __init__(self, candidate: Candidate) -> None:
        self._candidate = candidate
        self._lease = NO_LEASE
        self._lost = asyncio.Event()
        self._scope = TaskScope(candidate.context.runtime.tasks, self.lose)
        self.term = 0
        self.context = replace(candidate.context, runtime=replace(candidate.context.runtime, tasks=self._scope))
        """The leader's context. Its tasks end with the leadership; its `right` holds the number used in file names."""

    @property
    def is_renewed(self) -> bool:
        """Whether the nodes retain state from an earlier leadership of this process."""
        return self._candidate.has_led

    async def win(self) -> None:
        """Wait until this candidate is elected."""
        context = self._candidate.context
        if not self._candidate.lease_s:
            await context.meta.transact((), (Delete(ELECTION),))
        while not self.term:
            try:
                term = await self._try()
                if term:
                    await self._take(term)
            except ElanusError as error:
                if error.action not in (Action.RETRY, Action.UNKNOWN, Action.FENCED):
                    raise
                self._lease = NO_LEASE
            if not self.term:
                await context.runtime.clock.sleep(min(RETRY_S, self._candidate.lease_s / 4 or RETRY_S))
        if self._lease:
            every_s = self._candidate.lease_s / 3
            Loop(
                self.context.runtime, "election lease", self._keep, LoopSchedule(every_s, every_s / 4, every_s)
            ).start()

    async def _try(self) -> int:
        """Try once to win the election. Return the term, or 0 if another coordinator is or should be active."""
        candidate = self._candidate
        meta = candidate.context.meta
        if candidate.is_evicted():
            return 0
        if candidate.lease_s and not self._lease:
            self._lease = await meta.grant(candidate.lease_s)
        elif self._lease:
            await meta.keep_alive(self._lease)
        elif not candidate.lease_s:  # An earlier, failed attempt may have left its own record.
            await meta.transact((), (Delete(ELECTION),))
        candidacy = create(Election(node_id=candidate.context.node_id, address=candidate.address), self._lease)
        outcome = await meta.transact(candidacy.compares, candidacy.operations)
        return outcome.revision if outcome.succeeded else 0

    async def _take(self, term: int) -> None:
        """Allocate this leadership's number for file names.

        Numbers increase for the life of the store, whereas election terms restart when it moves to another etcd.
        """
        context = self.context
        number = (await IdAllocator(context.meta, context.runtime.clock, elected(term)).allocate(1)).first
        self.context = replace(context, fencing_token=coordinator_of_term(number), recent_heads=RecentHeads())
        self.term = term

    async def _keep(self) -> None:
        try:
            await self._candidate.context.meta.keep_alive(self._lease)
        except LeaseGoneError:
            self.lose()

    def lose(self) -> None:
        """Signal that another coordinator may now be the leader."""
        self._lost.set()

    async def wait_lost(self) -> None:
        """Wait until `lose` is called."""
        await self._lost.wait()

    async def leave(self) -> None:
        """Cancel all tasks and, if the meta store is reachable, revoke the lease so that failover is immediate."""
        await self._scope.end()
        if self._lease:
            with suppress_transient():
                await self._candidate.context.meta.revoke(self._lease)


class ElectedRole(Protocol):
    """A component that is active only while this coordinator is the leader."""

    async def take_over(self, leadership: Leadership) -> None:
        """Start serving calls and managing the cluster."""
        ...

    def step_down(self) -> None:
        """Reject all further calls."""
        ...


async def run_election_loop(candidate: Candidate, role: ElectedRole, ended: Callable[[str], None]) -> None:
    """Loop forever: win the election, then lead until leadership is lost. `ended` receives the reason each time."""
    while True:
        leadership = Leadership(candidate)
        await leadership.win()
        reasons = ["another coordinator may be the leader"]

        async def take_over(leadership: Leadership = leadership, reasons: list[str] = reasons) -> None:
            try:
                await role.take_over(leadership)
            except ElanusError as error:
                if error.action in (Action.CORRUPTED, Action.UNSUPPORTED):
                    raise
                reasons.insert(0, error.message)
                leadership.lose()

        try:
            leadership.context.runtime.tasks.spawn(take_over(), name="take over")
            await leadership.wait_lost()
        finally:
            role.step_down()
            await leadership.leave()
        ended(reasons[0])
        await candidate.context.runtime.clock.sleep(RETRY_S)


class SoleLeadership:
    """Keeps a sole coordinator in the lead from `start` to `leave`, re-electing it whenever it steps down.

    `ended` receives the reason for each step-down.
    """

    def __init__(self, candidate: Candidate, role: ElectedRole, ended: Callable[[str], None]) -> None:
        self._candidate = candidate
        self._role = role
        self._ended = ended
        self._leadership = Leadership(candidate)
        self._renewal: Job | None = None

    async def start(self) -> None:
        """Become the leader and return once everything is served. Startup errors are raised."""
        await self._leadership.win()
        await self._role.take_over(self._leadership)
        self._renewal = self._candidate.context.runtime.tasks.spawn(self._renew(), name="lead")

    async def _renew(self) -> None:
        await self._leadership.wait_lost()
        self._role.step_down()
        await self._leadership.leave()
        self._ended("reloading the catalog")
        await run_election_loop(replace(self._candidate, has_led=True), self._role, self._ended)

    async def leave(self) -> None:
        """Cancel all leader tasks."""
        if self._renewal is not None:
            self._renewal.cancel()
            await self._renewal.wait()
        await self._leadership.leave()
