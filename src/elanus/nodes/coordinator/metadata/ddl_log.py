"""Logs each catalog change in the WAL before it commits, so the catalog can be rebuilt from its last checkpoint.

A `DdlOperation` record holds the catalog part of a transaction under a unique number. It is written, among the data
writes, to the channel of the collection that it affects, or to the first channel if there is none. A change to shards
is logged only after all of them have their own records of it, so a rebuild (`app.admin.rebuild`) that finds it knows it
can be completed.

Leadership may end between logging and committing, or the commit may be rejected. Such a record becomes void once
another change commits, because each record names the last committed one before it.

Replay starts from a checkpoint, so a store's first DDL operation waits for the first checkpoint.
"""

from __future__ import annotations

from typing import Final

from elanus.base.errors import ElanusError, UnavailableError, is_transient
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.retry import retry
from elanus.meta.catalog import fetch
from elanus.meta.records import DDL_PREFIXES, INTENTS, LAST_DEFINITION, LastDefinition, encode
from elanus.meta.store import Put, Transaction, validate
from elanus.model.channel import control_channel, pchannel_of
from elanus.model.wal_records import DdlOperation
from elanus.nodes.coordinator.allocators import IdAllocator
from elanus.nodes.coordinator.balance.owner_calls import Owners
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog_checkpoints import CatalogCheckpoints

LOGGED_S_MAX: Final = 20.0
"""How long a DDL operation waits for a channel to reopen."""
RETRY_S: Final = 0.1


class DdlLog:
    """Appends catalog changes to the WAL, one at a time. `first_channel` takes those that affect no collection."""

    def __init__(
        self,
        context: CoordinatorContext,
        ids: IdAllocator,
        snapshots: CatalogCheckpoints,
        owners: Owners,
        first_channel: str,
        term: int,
    ) -> None:
        self._context = context
        self._ids = ids
        self._snapshots = snapshots
        self._owners = owners
        self._first_channel = first_channel
        self._term = term

    async def next_number(self) -> int:
        """Allocate a number above those of all earlier DDL records and intents."""
        return (await self._ids.allocate(1)).first

    async def logged(self, transaction: Transaction, vchannel: str = "") -> Transaction:
        """Log a transaction's catalog changes, and return the transaction to commit in its place.

        `vchannel` is a shard of the affected collection. After UnavailableError, DiskFullError or MetaLimitError
        nothing was done.
        """
        values = {one.key: one.value for one in transaction.operations if isinstance(one, Put)}
        defined = {key: value for key, value in values.items() if key.startswith(DDL_PREFIXES)}
        gone = (one.key for one in transaction.operations if not isinstance(one, Put))
        removed = tuple(key for key in gone if key.startswith((*DDL_PREFIXES, INTENTS)))
        if not defined and not removed:
            return transaction
        last = await fetch(self._context.meta, LastDefinition, LAST_DEFINITION)
        definition = DdlOperation(
            vchannel=control_channel(pchannel_of(vchannel) if vchannel else self._first_channel),
            number=await self.next_number(),
            after=0 if last is None else last.record.number,
            values=defined,
            removed=removed,
        )
        mark = LastDefinition(number=definition.number)
        marked = transaction + Transaction((), (Put(mark.key, encode(mark)),))
        validate(marked.compares, marked.operations)  # Never log a change that cannot commit.
        await self._snapshots.wait_first()
        await self._append(definition)
        return marked

    async def _append(self, definition: DdlOperation) -> None:
        async def attempt() -> None:
            pchannel = pchannel_of(definition.vchannel)
            await self._owners.call_owner(pchannel, lambda owner: owner.log_definition(definition, self._term))

        clock = self._context.runtime.clock
        deadline_s = clock.monotonic_s() + LOGGED_S_MAX
        try:
            await retry(
                clock, attempt, Backoff.fixed(RETRY_S), on=ElanusError, only_if=is_transient, deadline_s=deadline_s
            )
        except ElanusError as error:
            if not is_transient(error):
                raise
            raise UnavailableError(f"the WAL cannot accept DDL now: {error.message}") from error
