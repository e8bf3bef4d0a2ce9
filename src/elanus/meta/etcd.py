"""The MetaStore of a cluster: etcd, accessed through its public gRPC API.

Keys are stored under `<prefix>/meta/`. etcd's revision counts the transactions of all its clients, so on a shared etcd
it also grows between ours. No code may assume consecutive revisions.

Unknown outcomes. A reply can be lost, and a request can be executed late. So every transaction with a put also writes a
*receipt*: a key of this client under `<prefix>/receipt/` that holds the call's number, guarded by a compare of the
receipt's last revision. This makes the request idempotent. It executes at most once, and its failure branch returns the
receipt, which shows whether an earlier attempt succeeded. If an earlier attempt got no reply, the receipt is advanced
before the call reports failed compares, so that the attempt cannot execute later. Each transaction in flight has its
own receipt (`_Receipt`, pooled). A cancelled caller returns its receipt with a stale revision, which the next user
detects and corrects. Receipts are attached to their own lease, the session, and disappear with the client.

An error from etcd only proves something about its own attempt, and "no space" not even that (`etcd_errors`). In those
cases the receipt is read back. The caller is told that nothing was written only if no attempt has executed or still
can.

A transaction that only deletes has no receipt, because it must not advance the revision if it changes nothing. Its
unknown outcome is reported as such.

A transaction without operations is a linearizable check, so a quorum must answer it. etcd answers an empty transaction
from the local member, even one that is partitioned. So we add a read without the `serializable` flag, which needs the
quorum.

A watch that loses its stream resumes from the last revision it delivered, not from the next one. Otherwise etcd before
3.4.36 and 3.5.18 can skip a deletion if its history was compacted up to that revision.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Final

from elanus.base.errors import (
    DiskFullError,
    ElanusError,
    OutcomeUnknownError,
    OverloadedError,
    StorageError,
    UnavailableError,
)
from elanus.base.protobuf import chunk, integer
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.meta.etcd_client import BACKOFF_MAX_S, BACKOFF_S, Client, Dial, NoReply, Options
from elanus.meta.etcd_wire import (
    LEASE_GRANT,
    LEASE_KEEP_ALIVE,
    LEASE_REVOKE,
    RANGE,
    TXN,
    WATCH,
    KeySpace,
    TransactionReply,
    decode_lease,
    decode_range,
    decode_transaction,
    decode_watch,
    range_end,
    range_request,
    transaction,
    watch_request,
)
from elanus.meta.store import (
    CompactedError,
    Compare,
    Item,
    LeaseGoneError,
    Operation,
    Put,
    Snapshot,
    TransactionResult,
    WatchBatch,
    unchanged,
    validate,
)

READ_WITHIN_S: Final = 5.0
TRANSACT_WITHIN_S: Final = 8.0
CLOSE_WITHIN_S: Final = 1.0
PAGE_ITEMS: Final = 256
IN_FLIGHT_MAX: Final = 1024
WATCH_REFUSALS_MAX: Final = 5
"""Consecutive watch rejections, each after reauthenticating, before we conclude that the user lacks permission."""
SESSION_TTL_S: Final = 600
_LEASES_HELD_MAX: Final = 4096
_FENCED: Final = b"fenced "


async def open_etcd(runtime: Runtime, options: Options) -> EtcdMetaStore:
    """Connect to etcd and check that it responds.

    Raises UnavailableError if it does not, and StorageError if it rejects the user.
    """
    store = EtcdMetaStore(runtime, options)
    try:
        await store.get("cluster")
    except BaseException:
        await store.close()
        raise
    return store


@dataclass
class _Receipt:
    """An idempotency key, used by one transaction at a time."""

    key: str
    lease: int
    revision: int = 0
    """The key's last known mod revision."""


def unknown_outcome(reason: object) -> OutcomeUnknownError:
    """Return the error for a transaction with puts whose outcome is unknown."""
    return OutcomeUnknownError(f"the meta transaction may or may not be stored: {reason}")


def _outcome_from_receipt(receipt: Item | None, name: bytes, revision: int) -> TransactionResult | None:
    """Return the outcome of the call if one of its attempts wrote the receipt, else None."""
    if receipt is not None and receipt.value == name:
        return TransactionResult(True, receipt.mod_revision)
    if receipt is not None and receipt.value == _FENCED + name:
        return TransactionResult(False, revision)
    return None


class EtcdMetaStore:
    """A MetaStore on etcd. Create it with `open_etcd`."""

    def __init__(self, runtime: Runtime, options: Options, dial: Dial | None = None) -> None:
        """Create the store. `dial` opens gRPC channels; the simulator passes its own."""
        self._runtime = runtime
        self._client = Client(runtime, options, dial)
        root = f"{options.prefix.strip('/')}/".encode() if options.prefix.strip("/") else b""
        self._space = KeySpace(root + b"meta/")
        self._receipt_space = KeySpace(root + b"receipt/")
        self._session = 0
        self._session_lock = asyncio.Lock()
        self._session_loop = Loop(runtime, "etcd session", self._keep_session, LoopSchedule(SESSION_TTL_S / 4))
        self._has_begun = False
        self._receipts: list[_Receipt] = []
        self._receipt_count = 0
        self._call_count = 0
        self._in_flight = 0
        self._leases: set[int] = set()

    # --- reads ------------------------------------------------------------------------------------------------------
    async def get(self, key: str) -> Item | None:
        reply = await self._client.read(RANGE, range_request(self._space.full(key)), READ_WITHIN_S)
        return next(iter(decode_range(self._space, reply).items), None)

    async def range(self, prefix: str) -> list[Item]:
        return list((await self.snapshot(prefix)).items)

    async def snapshot(self, prefix: str) -> Snapshot:
        """Read a prefix in pages, all at the revision of the first page."""
        while True:
            try:
                return await self._pages(prefix)
            except CompactedError:
                continue

    async def _pages(self, prefix: str) -> Snapshot:
        key = self._space.full(prefix)
        end, revision, items = range_end(key), 0, list[Item]()
        while True:
            request = range_request(key, end, PAGE_ITEMS, revision)
            page = decode_range(self._space, await self._client.read(RANGE, request, READ_WITHIN_S))
            revision = revision or page.revision
            items += page.items
            if not page.more:
                return Snapshot(tuple(items), revision)
            key = self._space.full(items[-1].key) + b"\0"

    # --- transactions -----------------------------------------------------------------------------------------------
    async def transact(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TransactionResult:
        """Run a transaction. Raises OverloadedError if too many are in flight."""
        validate(compares, operations)
        self._client.check_open()
        if self._in_flight >= IN_FLIGHT_MAX:
            raise OverloadedError(f"{self._in_flight} meta transactions are in flight")
        conditions = [self._space.compare(compare) for compare in compares]
        todo = [self._space.operation(operation) for operation in operations]
        self._in_flight += 1
        try:
            if any(isinstance(operation, Put) for operation in operations):
                return await self._transact_once(conditions, todo)
            return await (self._delete(conditions, todo) if todo else self._confirm(conditions))
        finally:
            self._in_flight -= 1

    async def _confirm(self, compares: list[bytes]) -> TransactionResult:
        """Evaluate the compares with a quorum read."""
        read = [chunk(1, range_request(self._space.root))]
        reply = await self._client.read(TXN, transaction(compares, read, read), READ_WITHIN_S)
        decoded = decode_transaction(self._space, reply)
        return TransactionResult(decoded.succeeded, decoded.revision)

    async def _delete(self, compares: list[bytes], operations: list[bytes]) -> TransactionResult:
        """Run a transaction that only deletes, without a receipt."""
        deadline_s = self._runtime.clock.monotonic_s() + TRANSACT_WITHIN_S
        try:
            reply = await self._client.attempt(TXN, transaction(compares, operations), deadline_s)
        except (NoReply, DiskFullError) as error:
            raise OutcomeUnknownError(f"meta keys may or may not be deleted: {error}") from None
        decoded = decode_transaction(self._space, reply)
        return TransactionResult(decoded.succeeded, decoded.revision)

    async def _transact_once(self, compares: list[bytes], operations: list[bytes]) -> TransactionResult:
        """Run a transaction with a receipt. If the session has expired, nothing was written: retry with a new one."""
        while True:
            session = await self._live_session()
            receipt = self._take_receipt(session)
            try:
                return await self._settle(receipt, compares, operations)
            except LeaseGoneError:
                if await self._is_alive(session):
                    raise
                self._forget_session(session)
            finally:
                if receipt.lease == self._session:
                    self._receipts.append(receipt)

    async def _settle(self, receipt: _Receipt, compares: list[bytes], operations: list[bytes]) -> TransactionResult:
        """Resend the transaction until etcd replies. Raises OutcomeUnknownError at the deadline."""
        self._call_count += 1
        name = b"%d" % self._call_count
        deadline_s = self._runtime.clock.monotonic_s() + TRANSACT_WITHIN_S
        pauses = Backoff(self._runtime.random, BACKOFF_S, BACKOFF_MAX_S)
        silent = False
        while True:
            request = self._with_receipt(receipt, name, (compares, operations), fence=silent)
            try:
                response = decode_transaction(self._receipt_space, await self._client.attempt(TXN, request, deadline_s))
            except NoReply as silence:
                silent = True
                if self._client.closed or self._runtime.clock.monotonic_s() >= deadline_s:
                    raise unknown_outcome(silence) from None
                await self._runtime.clock.sleep(pauses.next_s())
                continue
            except UnavailableError as error:
                if silent:
                    raise unknown_outcome(error) from None
                raise
            except ElanusError as refusal:
                if silent or isinstance(refusal, DiskFullError):
                    return await self._read_back(receipt, name, refusal, silent=silent)
                raise
            result = self._outcome_of(receipt, name, response, silent=silent)
            if result is not None:
                return result
            silent = False

    async def _read_back(
        self, receipt: _Receipt, name: bytes, refusal: ElanusError, *, silent: bool
    ) -> TransactionResult:
        """Read the receipt to learn the outcome of a call whose error is inconclusive.

        Raises `refusal` if nothing was written, and OutcomeUnknownError if an unanswered attempt may still execute.
        """
        try:
            request = range_request(self._receipt_space.full(receipt.key))
            page = decode_range(self._receipt_space, await self._client.read(RANGE, request, READ_WITHIN_S))
            is_gone = not page.items and not await self._is_alive(receipt.lease)
        except ElanusError:
            raise unknown_outcome(refusal) from None
        if is_gone:
            raise unknown_outcome("its receipt is gone")
        found = page.items[0] if page.items else None
        moved_at = found.mod_revision if found else 0
        if silent and moved_at == receipt.revision:
            raise unknown_outcome(refusal)
        receipt.revision = moved_at
        result = _outcome_from_receipt(found, name, page.revision)
        if result is None:
            raise refusal
        return result

    def _with_receipt(
        self, receipt: _Receipt, name: bytes, call: tuple[list[bytes], list[bytes]], *, fence: bool
    ) -> bytes:
        """Encode the transaction so that it compares and writes the receipt, and reads it if a compare fails."""
        compares, operations = call
        space = self._receipt_space
        guard = space.compare(unchanged(receipt.key, receipt.revision))
        failure = [chunk(1, range_request(space.full(receipt.key)))]
        if fence:
            moved = space.operation(Put(receipt.key, _FENCED + name, receipt.lease))
            failure.append(chunk(4, transaction([guard], [moved])))
        signed = space.operation(Put(receipt.key, name, receipt.lease))
        return transaction([*compares, guard], [*operations, signed], failure)

    def _outcome_of(
        self, receipt: _Receipt, name: bytes, response: TransactionReply, *, silent: bool
    ) -> TransactionResult | None:
        """Return the outcome that the reply implies, or None if the call must be retried.

        None means that our receipt revision was stale, so that no attempt of this call has executed or ever will.
        """
        if response.succeeded:
            receipt.revision = response.revision
            return TransactionResult(True, response.revision)
        found = response.read[0] if response.read else None
        moved_at = found.mod_revision if found else 0
        if moved_at == receipt.revision:
            if silent:
                receipt.revision = response.revision
            return TransactionResult(False, response.revision)
        if silent and found is None:
            raise unknown_outcome("its receipt is gone")
        receipt.revision = moved_at
        return _outcome_from_receipt(found, name, response.revision)

    def _take_receipt(self, session: int) -> _Receipt:
        if self._receipts:
            return self._receipts.pop()
        self._receipt_count += 1
        return _Receipt(f"{session:x}/{self._receipt_count}", session)

    # --- the session ------------------------------------------------------------------------------------------------
    async def _live_session(self) -> int:
        async with self._session_lock:
            if not self._session:
                self._session = await self._grant(SESSION_TTL_S)
                if not self._has_begun:
                    self._has_begun = True
                    self._session_loop.start()
            return self._session

    async def _keep_session(self) -> None:
        session = self._session
        if session and not await self._is_alive(session):
            self._forget_session(session)

    async def _is_alive(self, lease: int) -> bool:
        try:
            await self.keep_alive(lease)
        except LeaseGoneError:
            return False
        return True

    def _forget_session(self, session: int) -> None:
        if self._session == session:
            self._session = 0
            self._receipts.clear()

    # --- watch ------------------------------------------------------------------------------------------------------
    async def watch(self, prefix: str, after_revision: int) -> AsyncIterator[WatchBatch]:
        """Watch a prefix, reconnecting as needed. Raises StorageError if etcd rejects the user."""
        seen, refused_count = after_revision, 0
        pauses = Backoff(self._runtime.random, BACKOFF_S, BACKOFF_MAX_S)
        while True:
            self._client.check_open()
            try:
                request = watch_request(self._space.full(prefix), max(1, seen))
                stream = await self._client.stream(WATCH, request, READ_WITHIN_S)
            except NoReply, UnavailableError:
                await self._runtime.clock.sleep(pauses.next_s())
                continue
            try:
                while True:
                    reply = decode_watch(self._space, await stream.next())
                    if reply.compacted_below:
                        raise CompactedError(f"etcd has compacted changes after revision {seen}")
                    if reply.ended:
                        refused_count += reply.created
                        if refused_count > WATCH_REFUSALS_MAX:
                            raise StorageError(f"etcd refuses the watch: {reply.reason}")
                        stream.invalidate_token()
                        raise NoReply(reply.reason)
                    refused_count = 0
                    for batch in reply.batches:
                        if batch.revision > seen:
                            yield batch
                            seen = batch.revision
                    if not reply.batches and not reply.created:
                        seen = max(seen, reply.revision)
                    pauses.reset()
            except NoReply:
                await self._runtime.clock.sleep(pauses.next_s())
            finally:
                stream.cancel()

    # --- leases -----------------------------------------------------------------------------------------------------
    async def grant(self, ttl_s: float) -> int:
        """Grant a lease. etcd rounds the TTL up to whole seconds and to its minimum (2 s by default)."""
        if len(self._leases) >= _LEASES_HELD_MAX:
            raise OverloadedError(f"{_LEASES_HELD_MAX} leases are held")
        lease = await self._grant(math.ceil(ttl_s))
        self._leases.add(lease)
        return lease

    async def _grant(self, ttl_s: int) -> int:
        reply = await self._client.read(LEASE_GRANT, integer(1, ttl_s), READ_WITHIN_S)
        return decode_lease(reply)[0]

    async def keep_alive(self, lease: int) -> None:
        """Renew a lease. Raises UnavailableError if etcd does not respond."""
        reply = await self._client.exchange(LEASE_KEEP_ALIVE, integer(1, lease), READ_WITHIN_S)
        if decode_lease(reply)[1] <= 0:
            self._leases.discard(lease)
            raise LeaseGoneError(f"meta lease {lease} has ended")

    async def revoke(self, lease: int) -> None:
        """Revoke a lease. Raises UnavailableError if etcd is unreachable or busy; the lease then expires."""
        await self._revoke(lease, READ_WITHIN_S)

    async def _revoke(self, lease: int, within_s: float) -> None:
        self._leases.discard(lease)
        try:
            await self._client.read(LEASE_REVOKE, integer(1, lease), within_s)
        except LeaseGoneError:
            return
        except OverloadedError as error:
            raise UnavailableError(error.message) from None

    # --- lifecycle --------------------------------------------------------------------------------------------------
    async def close(self) -> None:
        """Revoke all leases and disconnect. If etcd does not respond, the leases expire on their own."""
        if self._client.closed:
            return
        await self._session_loop.stop()
        self._client.end_streams()
        held = {*self._leases, self._session} - {0}
        for lease in held:
            try:
                await self._revoke(lease, CLOSE_WITHIN_S)
            except UnavailableError, StorageError:
                break
        await self._client.close()
