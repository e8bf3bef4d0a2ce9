"""The base of the coordinator's calls: whether this process is the active coordinator, one definition at a time, and
the commit of a change to the catalog."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import msgspec

from elanus.base.errors import ElanusError, OutcomeUnknownError
from elanus.base.runtime.interfaces import Tasks
from elanus.meta.catalog import replace, run
from elanus.meta.store import Transaction
from elanus.nodes.cluster.coordinator_client import NotLeadingError
from elanus.nodes.coordinator.api.decorators import refusals_confirmed
from elanus.nodes.coordinator.election import Lead
from elanus.nodes.coordinator.enforcement.rate_limit_shares import Allotment
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.coordinator.metadata.ddl import check_size


class Defining:
    """See the module's head."""

    def __init__(self, make: Callable[[Lead], Leader]) -> None:
        self._make = make
        self._leading: Leader | None = None
        self._ddl = asyncio.Lock()
        self.is_started = False

    async def take_over(self, lead: Lead) -> None:
        """Become the active coordinator. Calls that read are answered as soon as the catalog is read, calls that change
        something when everything has started."""
        async with self._ddl:
            leader = self._make(lead)
            await leader.prepare()
            self._leading = leader
            allotment = Allotment(leader.context.runtime.clock, leader.peers)
            self.tasks.spawn(allotment.follow(), name="allotment of limits")
            await leader.start()
            self.is_started = True

    def step_down(self) -> None:
        """Be a standby again: every call is refused."""
        if self._leading is not None:
            self._leading.stop()
        self._leading = None
        self.is_started = False

    @property
    def leader(self) -> Leader:
        """The state of this process as the active coordinator. UnavailableError at a standby."""
        if self._leading is None:
            raise NotLeadingError("this coordinator is not the active one")
        return self._leading

    @property
    def tasks(self) -> Tasks:
        """Runs the calls that change something; they end when another coordinator is elected."""
        return self.leader.context.runtime.tasks

    @asynccontextmanager
    async def defining(self) -> AsyncIterator[None]:
        """Within it no other definition runs; after it a snapshot of the catalog is due."""
        await self._wait_turn()
        try:
            async with refusals_confirmed(self.leader):
                yield
                if self._leading is not None:
                    self._leading.snapshots.mark()
        finally:
            self._ddl.release()

    async def _wait_turn(self) -> None:
        """NotLeadingError when the lead ends before: nothing was done, so that the call can be made again."""
        leader = self.leader
        try:
            await self._ddl.acquire()
        except asyncio.CancelledError:
            if self._leading is leader:
                raise
            raise NotLeadingError("the coordinator gave its lead up before it came to this") from None

    async def replace(self, collection_id: int, **changes: object) -> None:
        """Store a changed collection record."""
        leader = self.leader
        stored = leader.catalog.collections[collection_id]
        changes.setdefault("updated_timestamp", await leader.oracle.next())
        changed = msgspec.structs.replace(stored.record, **changes)
        check_size(changed)
        await self.commit(replace(stored, changed), collection_id)
        await self.changed(collection_id)

    async def commit(
        self, transaction: Transaction, collection_id: int | None = None, *, names_it: bool = False
    ) -> None:
        """Log and commit, and read back what was changed: one collection, or everything, also where the change only
        `names_it`. OutcomeUnknownError when this process cannot tell what the catalog holds now; it then gives up the
        lead, and the next coordinator reads it anew."""
        leader = self.leader
        known = None if collection_id is None else leader.catalog.collections.get(collection_id)
        logged = await leader.definitions.logged(transaction, "" if known is None else known.record.vchannels[0])
        try:
            await run(leader.context.meta, logged, (leader.guard,))
        except OutcomeUnknownError:
            leader.ddl.doubt()
            raise
        try:
            if collection_id is None or names_it:
                await leader.catalog.refresh()
            else:
                await leader.catalog.refresh_collection(collection_id)
        except ElanusError as error:
            leader.ddl.doubt()
            raise OutcomeUnknownError(f"done, and not read back: {error.message}") from error

    async def changed(self, collection_id: int) -> None:
        """Have the proxies forget what they know of the collection, and its placement looked at, before the call is
        answered."""
        self.leader.mark(collection_id)
        await self.leader.invalidate(collection_id)
