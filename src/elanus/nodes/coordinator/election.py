"""Which coordinator is active: an election key under a lease, won by whoever creates it.

The key's create revision is the winner's term. Every meta transaction of a coordinator compares it, so one that was
replaced changes nothing; every call it makes carries the term, and receivers refuse lower ones than the highest they
have seen. The lease only says when the others may try. A coordinator that loses its lease, or is refused because a
newer one exists, ends all its tasks and becomes a candidate again.

A store that one process owns needs no lease: whoever opens it has won. It may still give the lead up, to read the
catalog anew, and takes it again at once (`SoleLead`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final, Protocol

from elanus.base.errors import Action, ElanusError, if_possible
from elanus.base.runtime.interfaces import Job
from elanus.base.runtime.periodic import Loop, Pace
from elanus.base.runtime.task_scope import TaskScope
from elanus.meta.catalog import create, elected
from elanus.meta.manifests import RecentHeads
from elanus.meta.records import ELECTION, Election
from elanus.meta.store import NO_LEASE, Delete, LeaseGoneError
from elanus.nodes.coordinator.allocators import IdAllocator
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.objects.paths import coordinator_of_lead

RETRY_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class Candidate:
    """A process that wants to be the active coordinator. `lease_s` 0: it is the only one there can be. `has_led`: it
    was, and the nodes go on with what they were told then."""

    context: CoordinatorContext
    address: str = ""
    lease_s: float = 0.0
    has_led: bool = False


class Lead:
    """One time as the active coordinator, from the attempt to be elected to its end. Nodes know it by its `term`, which
    comes with every call; files by a number of its own."""

    def __init__(self, candidate: Candidate) -> None:
        self._candidate = candidate
        self._lease = NO_LEASE
        self._lost = asyncio.Event()
        self._scope = TaskScope(candidate.context.runtime.tasks, self.lose)
        self.term = 0
        self.context = replace(candidate.context, runtime=replace(candidate.context.runtime, tasks=self._scope))
        """For the elected coordinator. Tasks started through it end with the lead, whose number is in `right` and so
        in the names of the files that it writes."""

    @property
    def is_renewed(self) -> bool:
        """Whether nodes go on with what an earlier lead of this process has told them."""
        return self._candidate.has_led

    async def win(self) -> None:
        """Wait while another coordinator is active, then be elected."""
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
            Loop(self.context.runtime, "election lease", self._keep, Pace(every_s, every_s / 4, every_s)).start()

    async def _try(self) -> int:
        """One attempt: the term, or 0 while another coordinator is active."""
        candidate = self._candidate
        meta = candidate.context.meta
        if candidate.lease_s and not self._lease:
            self._lease = await meta.grant(candidate.lease_s)
        elif self._lease:
            await meta.keep_alive(self._lease)
        elif not candidate.lease_s:  # An attempt that failed later may have left its own record.
            await meta.transact((), (Delete(ELECTION),))
        candidacy = create(Election(node_id=candidate.context.node_id, address=candidate.address), self._lease)
        outcome = await meta.transact(candidacy.compares, candidacy.operations)
        return outcome.revision if outcome.succeeded else 0

    async def _take(self, term: int) -> None:
        """Give the lead a number, for the names of files. Numbers rise for as long as the store exists; election
        terms begin anew where it is moved to another etcd."""
        context = self.context
        number = (await IdAllocator(context.meta, context.runtime.clock, elected(term)).allocate(1)).first
        self.context = replace(context, right=coordinator_of_lead(number), recent_heads=RecentHeads())
        self.term = term

    async def _keep(self) -> None:
        try:
            await self._candidate.context.meta.keep_alive(self._lease)
        except LeaseGoneError:
            self.lose()

    def lose(self) -> None:
        """Note that another coordinator may be active from now on."""
        self._lost.set()

    async def wait_lost(self) -> None:
        """Return once `lose` was called."""
        await self._lost.wait()

    async def leave(self) -> None:
        """End all tasks; let another be elected at once, if the meta store can be told."""
        await self._scope.end()
        if self._lease:
            with if_possible():
                await self._candidate.context.meta.revoke(self._lease)


class ElectedRole(Protocol):
    """What is switched on and off with being the active coordinator."""

    async def take_over(self, lead: Lead) -> None:
        """Begin to answer calls and to look after the cluster."""
        ...

    def step_down(self) -> None:
        """Refuse every call."""
        ...


async def stand_for_ever(candidate: Candidate, role: ElectedRole, ended: Callable[[str], None]) -> None:
    """Be elected, work until another may be active, and begin again, for ever. `ended` is told why each lead
    ended."""
    while True:
        lead = Lead(candidate)
        await lead.win()
        reasons = ["another may lead"]

        async def take_over(lead: Lead = lead, reasons: list[str] = reasons) -> None:
            try:
                await role.take_over(lead)
            except ElanusError as error:
                if error.action in (Action.CORRUPTED, Action.UNSUPPORTED):
                    raise
                reasons.insert(0, error.message)
                lead.lose()

        try:
            lead.context.runtime.tasks.spawn(take_over(), name="take over")
            await lead.wait_lost()
        finally:
            role.step_down()
            await lead.leave()
        ended(reasons[0])
        await candidate.context.runtime.clock.sleep(RETRY_S)


class SoleLead:
    """The lead of the only coordinator there can be, from `start` to `leave`; one that is given up is followed by the
    next. `ended` is told why."""

    def __init__(self, candidate: Candidate, role: ElectedRole, ended: Callable[[str], None]) -> None:
        self._candidate = candidate
        self._role = role
        self._ended = ended
        self._lead = Lead(candidate)
        self._renewal: Job | None = None

    async def start(self) -> None:
        """Be elected, and return when everything is served; raises what keeps it from that."""
        await self._lead.win()
        await self._role.take_over(self._lead)
        self._renewal = self._candidate.context.runtime.tasks.spawn(self._renew(), name="lead")

    async def _renew(self) -> None:
        await self._lead.wait_lost()
        self._role.step_down()
        await self._lead.leave()
        self._ended("the catalog is read anew")
        await stand_for_ever(replace(self._candidate, has_led=True), self._role, self._ended)

    async def leave(self) -> None:
        """End all tasks of the lead."""
        if self._renewal is not None:
            self._renewal.cancel()
            await self._renewal.wait()
        await self._lead.leave()
