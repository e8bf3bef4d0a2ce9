"""Each change of the catalog stands in the log before the metadata store has it: from its last snapshot on, the catalog
can be made again (`app.rebuild`).

A definition is the catalog's part of a transaction, under a number of its own. It goes into the channel of the data
that it concerns, among the writes, or into the first channel where it concerns no collection. One that concerns shards
is logged when all of them have their own records of it: whoever finds it knows that it can be finished.

Between the log and the commit the lead may end, or the commit may be refused. Such a record counts no more as soon as
another definition is committed: that one names the last before it that was.

A snapshot is what the log goes on from. So the first definition of a store waits for the first snapshot.
"""

from __future__ import annotations

from typing import Final

from elanus.base.errors import PASSING, ElanusError, UnavailableError
from elanus.meta.catalog import fetch
from elanus.meta.records import DEFINED, INTENTS, LAST_DEFINITION, LastDefinition, encode
from elanus.meta.store import Put, Transaction, validate
from elanus.model.channel import control_channel, pchannel_of
from elanus.model.wal_records import Definition
from elanus.nodes.coordinator.allocators import IdAllocator
from elanus.nodes.coordinator.balance.placement import Owners
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog_checkpoints import CatalogSnapshots
from elanus.nodes.protocols.transport import NotOfferedError

LOGGED_S_MAX: Final = 20.0
"""So long a definition waits for a channel that is being opened again."""
RETRY_S: Final = 0.1


class DefinitionLog:
    """See the module's head. `first_channel` takes what concerns no collection. Not for two definitions at once."""

    def __init__(
        self,
        context: CoordinatorContext,
        ids: IdAllocator,
        snapshots: CatalogSnapshots,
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
        """One above those of all definitions and intents so far."""
        return (await self._ids.allocate(1)).first

    async def logged(self, transaction: Transaction, vchannel: str = "") -> Transaction:
        """Log what the transaction defines; returned is what to commit in its place. `vchannel`: a shard of the
        collection that it concerns. UnavailableError, DiskFullError, MetaLimitError: nothing was done."""
        values = {one.key: one.value for one in transaction.operations if isinstance(one, Put)}
        defined = {key: value for key, value in values.items() if key.startswith(DEFINED)}
        gone = (one.key for one in transaction.operations if not isinstance(one, Put))
        removed = tuple(key for key in gone if key.startswith((*DEFINED, INTENTS)))
        if not defined and not removed:
            return transaction
        last = await fetch(self._context.meta, LastDefinition, LAST_DEFINITION)
        definition = Definition(
            vchannel=control_channel(pchannel_of(vchannel) if vchannel else self._first_channel),
            number=await self.next_number(),
            after=0 if last is None else last.record.number,
            values=defined,
            removed=removed,
        )
        mark = LastDefinition(number=definition.number)
        marked = transaction + Transaction((), (Put(mark.key, encode(mark)),))
        validate(marked.compares, marked.operations)  # What is logged must be possible.
        await self._snapshots.wait_first()
        try:
            await self._append(definition)
        except NotOfferedError as error:
            # The owner is of an older release: until it is replaced, the metadata store and the next snapshot have it.
            self._context.events.info("definition.not_logged", error=error.message)
        return marked

    async def _append(self, definition: Definition) -> None:
        clock = self._context.runtime.clock
        end_s = clock.monotonic_s() + LOGGED_S_MAX
        while True:
            try:
                return await self._owners.ask(
                    pchannel_of(definition.vchannel), lambda owner: owner.log_definition(definition, self._term)
                )
            except NotOfferedError:
                raise
            except ElanusError as error:
                if error.action not in PASSING:
                    raise
                if clock.monotonic_s() >= end_s:
                    raise UnavailableError(f"the log takes no definition now: {error.message}") from error
            await clock.sleep(RETRY_S)
