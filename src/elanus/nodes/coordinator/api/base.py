"""What the coordinator's services share: the current `Leader`, serialized DDL, and two decorators.

`uninterrupted` is for calls that change the catalog: they run to completion even if the client disconnects. Otherwise a
client's deadline could pass between the intent and the commit. The intent would stay open while other calls change the
same collection, and the next coordinator would apply it to a catalog it was not made for: a second collection of the
same name, or a partition of a dropped collection. A call cancelled between its transaction and the read-back would also
leave a stale catalog in memory. For the same reasons the coordinator steps down after an unexpected error: its
successor rereads the catalog and completes or rolls back the open intent (`metadata/ddl.py`).

`confirmed` is for calls that read the catalog: the coordinator verifies its leadership before it replies. Otherwise a
former leader could list a collection that its successor has dropped, or deny a partition that its successor created.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import wraps
from typing import Any, Final

import msgspec

from elanus.base.errors import (
    Action,
    ElanusError,
    OutcomeUnknownError,
    QuarantinedError,
    UnforeseenError,
    suppress_transient,
)
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.tasks import create_detached_future, settle, spawn_awaiting
from elanus.meta.catalog import combine, replace, run
from elanus.meta.records import Collection
from elanus.meta.store import Transaction
from elanus.nodes.cluster.coordinator_client import NotLeadingError
from elanus.nodes.coordinator.backup.definitions import changes_definition, retain_definition, retain_names
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.coordinator.metadata.ddl import check_size
from elanus.nodes.coordinator.metadata.ddl_intents import AlterSchema

type Call[S: Service, Q] = Callable[[S, Q], Coroutine[Any, Any, None]]

OWNER_WAIT_S: Final = 1.0


class DdlRunner:
    """Runs DDL operations one at a time and commits their changes to the catalog."""

    def __init__(self) -> None:
        self.active: Leader | None = None
        """None while this process is a standby."""
        self.lock = asyncio.Lock()

    @property
    def leader(self) -> Leader:
        """The state of this process as the active coordinator. Raises NotLeadingError on a standby."""
        if self.active is None:
            raise NotLeadingError("this coordinator is not the active one")
        return self.active

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Hold the DDL lock, and schedule a catalog checkpoint afterwards.

        Raises NotLeadingError if the coordinator steps down while the caller waits; the call is then safe to retry."""
        leader = self.leader
        try:
            await self.lock.acquire()
        except asyncio.CancelledError:
            if self.active is leader:
                raise
            raise NotLeadingError(
                "the coordinator stepped down before running this request; it is safe to retry"
            ) from None
        try:
            async with confirm_on_rejection(self.leader):
                yield
                if self.active is not None:
                    self.active.snapshots.mark()
        finally:
            self.lock.release()

    async def replace(self, collection_id: int, *, is_addition: bool = False, **changes: object) -> None:
        """Store a collection record with these fields changed. An addition is only announced."""
        leader = self.leader
        stored = leader.catalog.collections[collection_id]
        changed = msgspec.structs.replace(stored.record, **changes)
        async with AsyncExitStack() as stack:
            if changes_definition(stored.record, changed):
                await stack.enter_async_context(leader.background.leases.lock_of(collection_id))
                timestamp = await self.timestamp_after_reads(stored.record)
            else:
                timestamp = await leader.oracle.next()
            if "updated_timestamp" not in changes:
                changed = msgspec.structs.replace(changed, updated_timestamp=timestamp)
            changed = retain_definition(leader, stored.record, changed, timestamp)
            check_size(changed)
            await self.commit(replace(stored, changed), collection_id)
        await (self.announce if is_addition else self.changed)(collection_id)

    async def record_names(self, *collection_ids: int) -> Transaction:
        """Return the transaction that must accompany a change of these collections' aliases."""
        leader = self.leader
        timestamp = await leader.oracle.next()
        records = [leader.catalog.collections[collection_id] for collection_id in dict.fromkeys(collection_ids)]
        return combine(replace(stored, retain_names(leader, stored.record, timestamp)) for stored in records)

    async def timestamp_after_reads(self, record: Collection) -> int:
        """Return a timestamp above that of every read of the collection so far.

        Shards count on their own within the oracle's window, so the oracle alone could be behind them. It stands in
        for a shard that is failing over or quarantined, which is exact unless that node's clock was ahead.
        """
        leader = self.leader
        timestamps = []
        for vchannel in record.vchannels:
            with suppress(TimeoutError, QuarantinedError), suppress_transient():
                status = await leader.tasks.timeout(OWNER_WAIT_S, leader.owner_calls.status(vchannel))
                timestamps.append(status.last_timestamp + 1)
        return max([await leader.oracle.next(), *timestamps])

    async def commit(self, transaction: Transaction, collection_id: int | None = None) -> None:
        """Log a transaction in the WAL of the collection that it concerns, commit it, and read its records back.

        Raises OutcomeUnknownError if this process cannot tell what the catalog holds now. It then steps down, and the
        next coordinator rereads the catalog."""
        leader = self.leader
        known = None if collection_id is None else leader.catalog.collections.get(collection_id)
        logged = await leader.ddl_lock.logged(transaction, "" if known is None else known.record.vchannels[0])
        try:
            await run(leader.context.meta, logged, (leader.guard,))
        except OutcomeUnknownError:
            leader.ddl.doubt()
            raise
        try:
            await leader.catalog.refresh_keys(one.key for one in transaction.operations)
        except ElanusError as error:
            leader.ddl.doubt()
            raise OutcomeUnknownError(
                f"the change was committed, but reloading the catalog failed: {error.message}"
            ) from error

    async def changed(self, collection_id: int) -> None:
        """Return once no proxy can read or write a collection by its cached entry, and schedule its reconciliation."""
        leader = self.leader
        leader.mark(collection_id)
        if not await leader.caches.announce(collection_id):
            record = leader.catalog.collections[collection_id].record
            version = record.schema.version + 1
            schema = msgspec.structs.replace(record.schema, version=version, fence_version=version)
            intent_id = (await leader.ids.allocate(1)).first
            await leader.ddl.begin(intent_id, AlterSchema(collection_id, schema, record.updated_timestamp))
            leader.mark(collection_id)

    async def announce(self, collection_id: int) -> None:
        """Like `changed`, but do not wait for a slow proxy. Only for changes that a stale proxy notices by an error."""
        self.leader.mark(collection_id)
        await self.leader.caches.announce(collection_id)


class Service:
    """A group of the coordinator's calls. It outlives terms of leadership, so it looks the leader up in each call."""

    def __init__(self, ddl: DdlRunner) -> None:
        self.ddl = ddl

    @property
    def leader(self) -> Leader:
        """See `DdlRunner.leader`."""
        return self.ddl.leader


async def run_shielded[R](leader: Leader, steps: Coroutine[Any, Any, R], name: str) -> R:
    """Run `steps` in a separate task and wait for it; cancelling the caller only ends the wait."""
    outcome: asyncio.Future[R] = create_detached_future()

    async def take() -> None:
        try:
            with isolate_errors(leader.tasks, name):
                result = await steps
            settle(outcome, result)
        except ElanusError as error:
            if isinstance(error, UnforeseenError):
                leader.step_down()
            settle(outcome, error)

    job = spawn_awaiting(leader.tasks, take(), steps, name=name)
    await job.wait()
    if not outcome.done():
        raise OutcomeUnknownError(f"{name}: the coordinator stopped")
    return outcome.result()


def uninterrupted[S: Service, Q](call: Call[S, Q]) -> Call[S, Q]:
    """Make a service method run to completion even if its caller is cancelled."""

    @wraps(call)
    async def run_call(self: S, request: Q) -> None:
        await run_shielded(self.leader, call(self, request), call.__name__)

    return run_call


@asynccontextmanager
async def confirm_on_rejection(leader: Leader) -> AsyncIterator[None]:
    """Verify leadership before an error that blames the request escapes, since the catalog may be stale.

    Raises UnavailableError, or the metadata store's own error, if leadership cannot be verified."""
    try:
        yield
    except ElanusError as error:
        if error.action is Action.FIX_REQUEST:
            await leader.confirm()
        raise


def confirmed[A](call: Callable[..., Coroutine[Any, Any, A]]) -> Callable[..., Coroutine[Any, Any, A]]:
    """Make a service method verify leadership before it replies or refuses."""

    @wraps(call)
    async def response(self: Service, *positional: Any, **named: Any) -> A:
        leader = self.leader
        async with confirm_on_rejection(leader):
            found = await call(self, *positional, **named)
        await leader.confirm()
        return found

    return response
