"""A simulated etcd at the gRPC level, including the surprising behavior of real ones.

`EtcdChannel` replaces the gRPC channel of `meta.etcd_client`, so the simulation covers the whole production client: its
receipts, its auth tokens and its error handling. The simulated quirks are those described in `meta/etcd_errors.py` and
`meta/etcd.py`:

- A transaction with puts fails with "database space exceeded", either before or after being executed; or it is executed
  and no reply arrives (`MetaFaults.full`).
- One member behind the address is partitioned from the others (`MetaFaults.alone`) and receives some of the calls.
  Calls that need a quorum time out there, and the others return stale data.
- etcd restarts (`MetaFaults.restarts`), which ends streams and invalidates tokens.

Store keys and receipts share one revision counter, so they share a `State`, in which receipts start with a tilde.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import random
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import grpc

from elanus.base.protobuf import Fields, chunk, content, contents, fields, integer, number
from elanus.meta import etcd_wire as wire
from elanus.meta.etcd_client import Options
from elanus.meta.state import State
from elanus.meta.store import (
    NO_LEASE,
    CompactedError,
    Compare,
    Delete,
    Field,
    Item,
    KeyChange,
    LeaseGoneError,
    Operation,
    Put,
    WatchBatch,
)
from elanus.testing.history import GuaranteeViolation
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.loop import current_incarnation, nap
from elanus.testing.sim.trace import Trace

OPTIONS: Final = Options(endpoints=("etcd:2379",), prefix="", user="elanus", password="elanus")
HIDDEN: Final = "~"
"""The prefix that distinguishes receipts from the store's keys."""
_NEWS_S: Final = 0.0005
"""The latency of a watch event."""
NOBODY: Final = contextvars.Context()
"""A context whose callbacks belong to no process."""
_META, _RECEIPT = b"meta/", b"receipt/"
_TARGETS: Final = {1: (Field.CREATE_REVISION, 5), 2: (Field.MOD_REVISION, 6), 3: (Field.VALUE, 7)}
_CHANGES_MAX: Final = 64

Metadata = Sequence[tuple[str, str]]


class IsolatedMember(NamedTuple):
    """The stale state of a partitioned member, and the probability that a call reaches it."""

    items: Mapping[str, Item]
    revision: int
    likely: float


def etcd_error(code: grpc.StatusCode, details: str) -> grpc.aio.AioRpcError:
    """Build an etcd error as gRPC raises it."""
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), f"etcdserver: {details}")


def _name(full: bytes) -> str:
    """Convert an etcd key to the name of a store key or receipt."""
    return full[len(_META) :].decode() if full.startswith(_META) else HIDDEN + full[len(_RECEIPT) :].decode()


def full_key(name: str) -> bytes:
    """Convert the name of a store key or receipt to its etcd key."""
    return _RECEIPT + name[1:].encode() if name.startswith(HIDDEN) else _META + name.encode()


def encode_item(item: Item) -> bytes:
    """Encode an item in etcd's wire format."""
    key, revisions = chunk(1, full_key(item.key)), integer(2, item.create_revision) + integer(3, item.mod_revision)
    return key + revisions + chunk(5, item.value) + integer(6, item.lease)


class Call:
    """One transaction of a process, for which the production client may send several requests."""

    def __init__(self) -> None:
        self.times_done = 0


CALL: Final[contextvars.ContextVar[Call | None]] = contextvars.ContextVar("call", default=None)
"""The transaction whose requests are currently executing."""


class MetaFaults:
    """The current probabilities of meta store faults for one host."""

    def __init__(self) -> None:
        self.restarts = 0
        """The number of etcd restarts, as seen by this host."""
        self.calm()

    def calm(self) -> None:
        """Clear all faults."""
        self.lost_reply = 0.0
        """The transaction is applied, but its reply is late or lost."""
        self.late = 0.0
        """The transaction is applied after the client has given up."""
        self.watch_gap = 0.0
        self.cut = False
        """The store is unreachable."""
        self.full = 0.0
        """The transaction fails for lack of space, though it may have been applied."""
        self.alone: IsolatedMember | None = None
        """A partitioned member that receives some of the calls."""


class MetaServer:
    """The state and leases of the simulated etcd."""

    def __init__(self, rng: random.Random, trace: Trace, found: Callable[[GuaranteeViolation], None]) -> None:
        """`found` is called whenever a client reports something untrue."""
        self.found = found
        self.state = State()
        self._encoded: dict[str, tuple[Item, bytes]] = {}
        self.rng = rng
        self.trace = trace
        self.has_quorum = True
        self._loop = asyncio.get_running_loop()
        self._faults: dict[str, MetaFaults] = {}
        self._leases: dict[int, tuple[float, asyncio.TimerHandle]] = {}
        self._next_lease = 1
        self._waiting: dict[str, list[asyncio.Future[None]]] = {}
        """The waiting watchers, by prefix."""
        self.seen: list[Callable[[WatchBatch, str], None]] = []
        """Callbacks for every change, called with the process incarnation that made it ('' for none)."""

    def faults(self, name: str) -> MetaFaults:
        """Return the host's mutable fault rates."""
        return self._faults.setdefault(name, MetaFaults())

    def calm(self) -> None:
        """Restore the quorum and clear the faults of all hosts."""
        self.has_quorum = True
        for faults in self._faults.values():
            faults.calm()

    def silence(self, faults: MetaFaults) -> str:
        """Return the fault that keeps a host from reaching the store, or ''."""
        if not self.has_quorum:
            return "meta_no_quorum"
        return "meta_cut" if faults.cut else ""

    def execute(self, operations: Sequence[Operation], by: str = "") -> int:
        """Apply the operations atomically and return the revision. Raises `LeaseGoneError` for an expired lease."""
        for operation in operations:
            if isinstance(operation, Put) and operation.lease not in (NO_LEASE, *self._leases):
                raise LeaseGoneError(f"meta lease {operation.lease} has ended")
        change = self.state.stage(operations)
        if change is not None:
            self.state.apply(change)
            events = tuple(event for event in change.events if not event.key.startswith(HIDDEN))
            if events:
                self._notify(WatchBatch(change.revision, events), by)
        return self.state.revision

    def _notify(self, change: WatchBatch, by: str) -> None:
        keys = [event.key for event in change.events]
        self.trace.note("meta", "revision", f"{change.revision} {','.join(keys)}")
        for notify in self.seen:
            notify(change, by)
        self._wake(keys)

    def alone(self, likely: float) -> IsolatedMember:
        """Return a member that is partitioned as of now."""
        return IsolatedMember(dict(self.state.items), self.state.revision, likely)

    def encoded(self, item: Item) -> bytes:
        """Return an item in wire format; cached because most are sent many times."""
        found = self._encoded.get(item.key)
        if found is None or found[0] is not item:
            found = self._encoded[item.key] = (item, encode_item(item))
        return found[1]

    async def changed(self, prefix: str) -> None:
        """Wait for the next revision that changes a key with this prefix."""
        one: asyncio.Future[None] = self._loop.create_future()
        self._waiting.setdefault(prefix, []).append(one)
        await one

    def _wake(self, keys: Sequence[str]) -> None:
        for prefix in [one for one in self._waiting if any(key.startswith(one) for key in keys)]:
            for one in self._waiting.pop(prefix):
                if not one.done():
                    one.set_result(None)

    # --- leases -----------------------------------------------------------------------------------------------------
    def grant(self, ttl_s: float) -> int:
        """Create a lease."""
        lease, self._next_lease = self._next_lease, self._next_lease + 1
        self._begin(lease, ttl_s)
        return lease

    def _begin(self, lease: int, ttl_s: float) -> None:
        # Use a context without a process, so the lease expires even if its holder is paused or dead.
        self._leases[lease] = (ttl_s, self._loop.call_later(ttl_s, self.end, lease, context=NOBODY.copy()))

    def keep(self, lease: int) -> int:
        """Renew a lease and return its TTL in seconds, or 0 if it has expired."""
        if lease not in self._leases:
            return 0
        ttl_s, timer = self._leases[lease]
        timer.cancel()
        self._begin(lease, ttl_s)
        return math.ceil(ttl_s)

    def end(self, lease: int) -> None:
        """End a lease now and delete its keys. Idempotent."""
        found = self._leases.pop(lease, None)
        if found is None:
            return
        found[1].cancel()
        keys = [item.key for item in self.state.items.values() if item.lease == lease]
        self.trace.note("meta", "lease ends", f"{lease} {','.join(keys)}")
        if keys:
            self.execute([Delete(key) for key in sorted(keys)])

    def leases_of(self, owners: Sequence[str]) -> list[int]:
        """Return the leases to which these keys are attached."""
        found = {item.lease for item in self.state.items.values() if item.lease and item.key in owners}
        return sorted(found)


class EtcdChannel:
    """The simulated gRPC channel of one process."""

    def __init__(self, server: MetaServer, host: Host) -> None:
        self.server = server
        self._host = host
        self._faults = server.faults(host.name)
        self._by = "" if host.incarnation is None else host.incarnation.name

    # --- gRPC channel interface -------------------------------------------------------------------------------------
    def get_state(self) -> grpc.ChannelConnectivity:
        """Return READY: faults affect the member behind the channel, never the channel."""
        return grpc.ChannelConnectivity.READY

    async def close(self) -> None:
        """Do nothing; the channel holds no resources."""

    def unary_unary(self, path: str) -> Callable[..., Coroutine[Any, Any, bytes]]:
        """Return a callable for a unary call."""
        return partial(self._respond, path)

    def stream_stream(self, path: str) -> Callable[..., EtcdStream]:
        """Return a callable for a streaming call."""
        return partial(EtcdStream, self, path)

    # --- unary calls ------------------------------------------------------------------------------------------------
    async def _respond(self, path: str, request: bytes, timeout: float, metadata: Metadata = ()) -> bytes:
        self.check()
        if path == wire.AUTHENTICATE:
            return chunk(2, self._token().encode())
        if not self.knows(metadata):
            self.strike("meta_restart")
            raise etcd_error(grpc.StatusCode.UNAUTHENTICATED, "invalid auth token")
        message = fields(request)
        if path == wire.TXN:
            return await self._transact(message, timeout)
        if path == wire.RANGE:
            alone = self._alone()
            if alone is not None and not number(message, 7):
                await self._no_majority(timeout)
            return self._range(message, alone)
        await self.majority(timeout)
        if path == wire.LEASE_GRANT:
            return integer(2, self.server.grant(float(number(message, 1)))) + integer(3, number(message, 1))
        assert path == wire.LEASE_REVOKE, path
        self.server.end(number(message, 1))
        return b""

    def check(self) -> None:
        """Raise `Crashed` if the calling process is dead."""
        incarnation = current_incarnation()
        if incarnation is not None:
            incarnation.check()

    def _token(self) -> str:
        return f"{self._host.name}.{self._faults.restarts}"

    def knows(self, metadata: Metadata) -> bool:
        """Return whether the token was issued since etcd last restarted."""
        return dict(metadata).get("token") == self._token()

    def misses(self) -> bool:
        """Decide whether changes were compacted before a watch received them."""
        if not self._faults.watch_gap or self.server.rng.random() >= self._faults.watch_gap:
            return False
        self.strike("watch_gap")
        return True

    def check_way(self) -> None:
        """Raise if etcd is unreachable."""
        fault = self.server.silence(self._faults)
        if fault:
            self.strike(fault)
            raise etcd_error(grpc.StatusCode.UNAVAILABLE, "connection refused")

    def _alone(self) -> IsolatedMember | None:
        """Return the partitioned member if this call is routed to it."""
        alone = self._faults.alone
        return None if alone is None or self.server.rng.random() >= alone.likely else alone

    async def majority(self, timeout: float) -> None:
        """Time out if this call is routed to the partitioned member."""
        if self._alone() is not None:
            await self._no_majority(timeout)

    async def _no_majority(self, timeout: float) -> None:
        self.strike("meta_alone")
        await nap(timeout)
        raise etcd_error(grpc.StatusCode.DEADLINE_EXCEEDED, "request timed out")

    def strike(self, fault: str) -> None:
        """Record that a fault took effect."""
        self.server.trace.strike(fault, self._host.role, self._host.name)

    # --- reads ------------------------------------------------------------------------------------------------------
    def _range(self, message: Fields, alone: IsolatedMember | None) -> bytes:
        """Read one key or a prefix, without pagination."""
        state, name = self.server.state, _name(content(message, 1))
        items, revision = (state.items, state.revision) if alone is None else (alone.items, alone.revision)
        if not message.get(2):
            found = [items[name]] if name in items else []
        elif alone is None:
            found = [item for item in state.range(name) if name or not item.key.startswith(HIDDEN)]
        else:
            found = [items[key] for key in sorted(items) if key.startswith(name)]
        return _header(revision) + b"".join([chunk(2, self.server.encoded(item)) for item in found])

    # --- transactions -----------------------------------------------------------------------------------------------
    async def _transact(self, message: Fields, timeout: float) -> bytes:
        alone = self._alone()
        if alone is not None:
            return await self._transact_alone(message, alone, timeout)
        rng, full = self.server.rng, self._faults.full
        if not full or not any(2 in fields(one) for one in contents(message, 2)) or rng.random() >= full:
            return self._execute(message)
        self.strike("meta_full")
        if rng.random() < 0.6:
            self._execute(message)
            if rng.random() < 0.3:
                raise etcd_error(grpc.StatusCode.UNAVAILABLE, "request timed out")
        raise etcd_error(grpc.StatusCode.RESOURCE_EXHAUSTED, "mvcc: database space exceeded")

    async def _transact_alone(self, message: Fields, known: IsolatedMember, timeout: float) -> bytes:
        """Run a transaction on the partitioned member.

        It needs a quorum unless it contains only `serializable` reads, which includes having no operations.
        """
        for one in (*contents(message, 2), *contents(message, 3)):
            if not number(fields(content(fields(one), 1)), 7):
                await self._no_majority(timeout)
        return _header(known.revision) + integer(2, _holds(message, known.items))

    def _execute(self, message: Fields) -> bytes:
        items = self.server.state.items
        succeeded = _holds(message, items)
        read, operations = b"", list[Operation]()
        for one in contents(message, 2 if succeeded else 3):
            request = fields(one)
            if 1 in request:
                found = items.get(_name(content(fields(content(request, 1)), 1)))
                read = chunk(3, chunk(1, b"" if found is None else chunk(2, self.server.encoded(found))))
            elif 4 in request:
                inner = fields(content(request, 4))
                operations += _operations(contents(inner, 2)) if _holds(inner, items) else ()
            else:
                operations += _operations((one,))
        try:
            revision = self.server.execute(operations, self._by)
        except LeaseGoneError:
            raise etcd_error(grpc.StatusCode.NOT_FOUND, "requested lease not found") from None
        call = CALL.get()
        if succeeded and call is not None:
            call.times_done += 1
        return _header(revision) + integer(2, succeeded) + read


def _header(revision: int) -> bytes:
    return chunk(1, integer(3, revision))


def _holds(message: Fields, items: Mapping[str, Item]) -> bool:
    for one in contents(message, 1):
        compare = fields(one)
        field, position = _TARGETS[number(compare, 2)]
        operand = content(compare, position) if field is Field.VALUE else number(compare, position)
        name = _name(content(compare, 3))
        if not Compare(name, field, operand).holds(items.get(name)):
            return False
    return True


def _operations(requests: Sequence[bytes] | Iterator[bytes]) -> Iterator[Operation]:
    for one in requests:
        request = fields(one)
        body = fields(content(request, 2 if 2 in request else 3))
        name = _name(content(body, 1))
        yield Put(name, content(body, 2), number(body, 3)) if 2 in request else Delete(name)


class EtcdStream:
    """A watch or lease keep-alive stream."""

    def __init__(self, channel: EtcdChannel, path: str, metadata: Metadata) -> None:
        self._channel = channel
        self._server = channel.server
        self._path = path
        self._metadata = metadata
        self._request: Fields = {}
        self._is_new = True

    async def write(self, request: bytes) -> None:
        """Accept the request that opens the stream."""
        self._channel.check()
        self._channel.check_way()
        self._request = fields(request if self._path == wire.LEASE_KEEP_ALIVE else content(fields(request), 1))

    def cancel(self) -> None:
        """Do nothing; the reader has gone."""

    async def read(self) -> bytes:
        """Return the next reply."""
        self._channel.check()
        if self._path == wire.LEASE_KEEP_ALIVE:
            await self._channel.majority(1.0)
            lease = number(self._request, 1)
            return integer(2, lease) + integer(3, self._server.keep(lease))
        if self._is_new:
            return self._begin()
        while True:
            events = self._news()
            if events:
                return _header(self._server.state.revision) + b"".join(events)
            await self._server.changed(self._prefix)
            await nap(_NEWS_S)
            self._channel.check_way()
            if not self._channel.knows(self._metadata):
                raise etcd_error(grpc.StatusCode.UNAVAILABLE, "server stopped")
            if self._channel.misses():
                return self._compacted()

    def _begin(self) -> bytes:
        self._is_new = False
        self._prefix = _name(content(self._request, 1))
        self._seen = number(self._request, 3) - 1
        begun = _header(self._server.state.revision) + integer(3, 1)
        if self._channel.knows(self._metadata):
            return begun
        self._channel.strike("meta_restart")
        # Some etcd versions report an expired token this way.
        return begun + integer(4, 1) + chunk(6, b"permission denied")

    def _news(self) -> list[bytes]:
        """Return the next undelivered events; empty only if there are none."""
        events = list[bytes]()
        while not events:
            try:
                changes = self._server.state.changes_after(self._seen, _CHANGES_MAX)
            except CompactedError:
                return [self._compacted()]
            if not changes:
                break
            for change in changes:
                self._seen = change.revision
                for event in change.events:
                    if event.key.startswith(self._prefix) and (self._prefix or not event.key.startswith(HIDDEN)):
                        events.append(chunk(11, self._event(event, change.revision)))
        return events

    def _compacted(self) -> bytes:
        return integer(4, 1) + integer(5, self._server.state.revision)

    def _event(self, event: KeyChange, revision: int) -> bytes:
        if event.item is None:
            return integer(1, 1) + chunk(2, chunk(1, full_key(event.key)) + integer(3, revision))
        return chunk(2, self._server.encoded(event.item))
