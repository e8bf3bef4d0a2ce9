"""The meta store of a simulated cluster: one shared state, and clients that lose replies, leases and the quorum.

The state is a `meta.state.State`, as in every `MetaStore`. Each client is the production client on a simulated etcd
(`sim.etcd`). A wrapper adds latency and the faults that no client can hide: a transaction whose reply is lost, or that
is applied after its client gave up, raises `OutcomeUnknownError`. Leases expire by the server's clock, or early.

The production client's results are checked against what the server did: a transaction reported as applied was applied
exactly once, one reported as not applied was not applied, and a read was current at some point during the call.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Final, cast

from elanus.base.errors import ElanusError, OutcomeUnknownError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.etcd import EtcdMetaStore
from elanus.meta.store import (
    Compare,
    Item,
    LeaseGoneError,
    Operation,
    Snapshot,
    TransactionResult,
    WatchBatch,
    validate,
)
from elanus.testing.history import GuaranteeViolation
from elanus.testing.sim.etcd import CALL, NOBODY, OPTIONS, Call, EtcdChannel, MetaServer
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.loop import current_incarnation, nap

if TYPE_CHECKING:
    import grpc

TRAVEL_S: Final = (0.0002, 0.001)
CLIENT_TIMEOUT_S: Final = 2.0
LATE_S_MAX: Final = 3.0
LOST: Final = 0.7
"""The fraction of disturbed replies that are lost; the rest arrive late."""


def _changed_at(item: Item | None) -> int:
    return 0 if item is None else item.mod_revision


class MetaClient:
    """The `store.MetaStore` of one process. `store` is the production client, which mutation tests replace."""

    def __init__(self, server: MetaServer, host: Host, runtime: Runtime) -> None:
        self._server = server
        self._host = host
        self._faults = server.faults(host.name)
        self._by = "" if host.incarnation is None else host.incarnation.name
        self._closed = False
        self.store = EtcdMetaStore(runtime, OPTIONS, lambda *_: cast("grpc.aio.Channel", EtcdChannel(server, host)))

    # --- latency and faults -----------------------------------------------------------------------------------------
    async def _travel(self) -> None:
        if self._closed:
            raise UnavailableError("the meta store is closed")
        least, most = TRAVEL_S
        await nap(least + self._server.rng.random() * (most - least))
        incarnation = current_incarnation()
        if incarnation is not None:
            incarnation.check()

    async def _reach(self) -> None:
        """Simulate the trip to the store. Raises `UnavailableError` if it is unreachable."""
        await self._travel()
        fault = self._server.silence(self._faults)
        if fault:
            self._strike(fault)
            await nap(self._server.rng.random() * CLIENT_TIMEOUT_S)
            raise UnavailableError("the meta store does not answer")

    def _strike(self, fault: str, detail: object = "") -> None:
        self._server.trace.strike(fault, self._host.role, self._host.name, detail)

    def _strikes(self, fault: str, likely: float) -> bool:
        if likely and self._server.rng.random() < likely:
            self._strike(fault)
            return True
        return False

    # --- operations -------------------------------------------------------------------------------------------------
    async def get(self, key: str) -> Item | None:
        await self._reach()
        state = self._server.state
        revision, before = state.revision, _changed_at(state.items.get(key))
        found = await self.store.get(key)
        if _changed_at(found) != before and (found.mod_revision if found else state.revision) <= revision:
            self._server.found(GuaranteeViolation(f"the meta store answered {key} as it was before {revision}"))
        return found

    async def range(self, prefix: str) -> list[Item]:
        return list((await self.snapshot(prefix)).items)

    async def snapshot(self, prefix: str) -> Snapshot:
        await self._reach()
        revision = self._server.state.revision
        taken = await self.store.snapshot(prefix)
        if taken.revision < revision:
            self._server.found(GuaranteeViolation(f"the meta store answered {prefix} as it was before {revision}"))
        return taken

    async def transact(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TransactionResult:
        validate(compares, operations)
        await self._reach()
        faults, server = self._faults, self._server
        if not operations:
            return await self._confirm(compares)
        if self._strikes("meta_late", faults.late):
            delay_s = server.rng.random() * LATE_S_MAX
            asyncio.get_running_loop().call_later(
                delay_s, self._land, tuple(compares), tuple(operations), context=NOBODY.copy()
            )
            raise OutcomeUnknownError("a meta transaction got no answer")
        result = await self._report(compares, operations)
        await self._travel()
        if server.silence(faults) or self._strikes("meta_lost", faults.lost_reply):
            await nap(server.rng.random() * CLIENT_TIMEOUT_S)
            if server.silence(faults) or server.rng.random() < LOST:
                raise OutcomeUnknownError("the answer to a meta transaction was lost")
        return result

    async def _report(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TransactionResult:
        """Run a transaction through the production client and verify the outcome it reports."""
        call = Call()
        CALL.set(call)
        try:
            result = await self.store.transact(compares, operations)
        except OutcomeUnknownError:
            self._compare(call, operations, (0, 1))
            raise
        except ElanusError:
            self._compare(call, operations, (0,))
            raise
        self._compare(call, operations, (int(result.succeeded),))
        return result

    def _compare(self, call: Call, operations: Sequence[Operation], reported: Sequence[int]) -> None:
        """Check that the number of times the transaction was applied is one that the reported outcome allows."""
        if call.times_done not in reported:
            words = f"told to be done {' or '.join(map(str, reported))} times, and was {call.times_done} times"
            keys = ",".join(operation.key for operation in operations)
            self._server.found(GuaranteeViolation(f"a transaction of the meta store is {words}: {keys}"))

    async def _confirm(self, compares: Sequence[Compare]) -> TransactionResult:
        state = self._server.state
        held = state.holds(compares)
        result = await self.store.transact(compares, ())
        if result.succeeded not in (held, state.holds(compares)):
            keys = ",".join(compare.key for compare in compares)
            self._server.found(GuaranteeViolation(f"the meta store confirmed what was no longer so: {keys}"))
        return result

    def _land(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> None:
        try:
            if self._server.state.holds(compares):
                self._server.execute(operations, self._by)
        except LeaseGoneError:
            self._server.trace.note("meta", "too late", "its lease has ended")

    def watch(self, prefix: str, after_revision: int) -> AsyncIterator[WatchBatch]:
        return self.store.watch(prefix, after_revision)

    async def grant(self, ttl_s: float) -> int:
        await self._reach()
        return await self.store.grant(ttl_s)

    async def keep_alive(self, lease: int) -> None:
        await self._reach()
        await self.store.keep_alive(lease)

    async def revoke(self, lease: int) -> None:
        await self._reach()
        await self.store.revoke(lease)

    async def close(self) -> None:
        self._closed = True
        await self.store.close()
