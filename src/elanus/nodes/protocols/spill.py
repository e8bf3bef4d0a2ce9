"""Spills results that are too large for one reply to the object store.

The server writes the result as an object and replies with its key; the client reads the object and deletes it. Both
steps wrap the transport, so the roles are unaware of them.

The client may crash or give up before reading the object. So the key contains an expiry time, and the active
coordinator deletes expired objects. If an object is deleted too early, because of clock skew or a paused client, the
reply counts as lost and the read is retried.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, cast

import numpy as np

from elanus.base.errors import ElanusError, ReplyLostError, StorageError, UnavailableError, suppress_transient
from elanus.base.runtime.interfaces import Runtime
from elanus.model.columns import Column
from elanus.model.reads import Hits, QueryResult
from elanus.model.segment import FileRef
from elanus.nodes.protocols.codec import decode, encode, methods
from elanus.nodes.protocols.contracts import Query, Streaming
from elanus.nodes.protocols.reads import ReadOutcome, gather_outcomes
from elanus.nodes.protocols.transport import Transport
from elanus.objects import paths
from elanus.objects.checksums import read_verified, write_file
from elanus.objects.store import ObjectNotFoundError, ObjectStore

_Carry = Callable[[Any], Awaitable[Any]]

SPILLING: Final[tuple[type, ...]] = (Streaming, Query)
"""The roles whose read results can be spilled."""


@dataclass(frozen=True, slots=True)
class Spills:
    """Writes and fetches spilled results. `reply_bytes_max`: the largest inline result. `ttl_s`: a spill's lifetime."""

    runtime: Runtime
    objects: ObjectStore
    reply_bytes_max: int
    ttl_s: float

    async def sent[R: (Hits, QueryResult)](self, result: R) -> R:
        """Return the result, or a reference to it if it is too large. Raises UnavailableError if spilling fails."""
        return result if result.nbytes <= self.reply_bytes_max else await self._spill(result)

    async def all_sent(self, results: tuple[ReadOutcome, ...]) -> tuple[ReadOutcome, ...]:
        """Like `sent`, for results that share one reply. Each result succeeds or fails separately."""
        return await _each(results, lambda one: one.nbytes * len(results) > self.reply_bytes_max, self._spill)

    async def _spill[R: (Hits, QueryResult)](self, result: R) -> R:
        data = await self.runtime.compute.run_io(encode, result)
        expires_ms = self.runtime.clock.now_ms() + int(1000 * self.ttl_s)
        key = paths.spill(expires_ms, self.runtime.random.token())
        try:
            return _replaced(result, await write_file(self.runtime, self.objects, key, data))
        except StorageError as error:
            raise UnavailableError(f"a result of {len(data)} bytes could not be spilled: {error.message}") from error

    async def received[R: (Hits, QueryResult)](self, result: R) -> R:
        """Return the full result, fetching it if spilled. Raises ReplyLostError if it is gone or unreadable."""
        if result.spilled is None:
            return result
        try:
            data = await read_verified(self.runtime, self.objects, result.spilled)
        except (ObjectNotFoundError, StorageError) as error:
            raise ReplyLostError(f"a spilled result could not be read: {error.message}") from error
        self.runtime.tasks.spawn(self._forget(result.spilled), name="forget spill")
        return await self.runtime.compute.run_io(decode, data, type(result))

    async def all_received(self, results: tuple[ReadOutcome, ...]) -> tuple[ReadOutcome, ...]:
        """Like `received`, for results that shared one reply."""
        return await _each(results, lambda one: one.spilled is not None, self.received)

    async def _forget(self, spilled: FileRef) -> None:
        # If the delete fails, the object expires later.
        with suppress_transient():
            await self.objects.delete(spilled.key)


async def collect_expired(runtime: Runtime, objects: ObjectStore) -> None:
    """Delete expired spills."""
    for key in await objects.list(paths.SPILL_PREFIX):
        if paths.parse_spill(key) < runtime.clock.now_ms():
            await objects.delete(key)


async def _each(
    results: tuple[ReadOutcome, ...], which: Callable[[Hits | QueryResult], bool], carry: _Carry
) -> tuple[ReadOutcome, ...]:
    """Return the results, with those selected by `which` replaced by the outcome of `carry`."""
    chosen = [position for position, one in enumerate(results) if not isinstance(one, ElanusError) and which(one)]
    if not chosen:
        return results
    carried = dict(zip(chosen, await gather_outcomes(carry(results[position]) for position in chosen), strict=True))
    return tuple(carried.get(position, one) for position, one in enumerate(results))


def _replaced[R: (Hits, QueryResult)](result: R, spilled: FileRef) -> R:
    """Return an empty result of the same type that references the spilled object."""
    if isinstance(result, QueryResult):
        return QueryResult(row_count=result.row_count, spilled=spilled)
    nothing = np.empty(0, np.int64)
    return Hits(counts=nothing, keys=Column(nothing), scores=np.empty(0, np.float32), spilled=spilled)


class SpillingTransport:
    """A `Transport` wrapper that spills and fetches large read results."""

    def __init__(self, transport: Transport, spills: Spills) -> None:
        self._transport = transport
        self._spills = spills

    async def serve(self, offered: Mapping[type, object]) -> str:
        sent = self._spills.sent, self._spills.all_sent
        return await self._transport.serve({kind: self._around(role, kind, *sent) for kind, role in offered.items()})

    def connect[T](self, address: str, protocol: type[T]) -> T:
        role, spills = self._transport.connect(address, protocol), self._spills
        return self._around(role, protocol, spills.received, spills.all_received)

    async def close(self) -> None:
        await self._transport.close()

    def _around[T](self, role: Any, protocol: type[T], carry: _Carry, carry_all: _Carry) -> T:
        if protocol not in SPILLING:
            return cast("T", role)
        return cast("T", _SpillingRole(role, protocol, carry, carry_all))


class _SpillingRole:
    """Wraps a role to spill or fetch its read results, exposing exactly the protocol's methods."""

    def __init__(self, role: Any, protocol: type, carry: _Carry, carry_all: _Carry) -> None:
        for name, method in methods(protocol).items():
            call = getattr(role, name)
            setattr(self, name, _carried(call, carry, carry_all) if method.traits.spills else call)


def _carried(call: Callable[..., Awaitable[Any]], carry: _Carry, carry_all: _Carry) -> Callable[..., Any]:
    async def carried(*positional: Any, **named: Any) -> Any:
        result = await call(*positional, **named)
        return await (carry_all(result) if isinstance(result, tuple) else carry(result))

    return carried
