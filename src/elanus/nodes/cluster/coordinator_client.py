"""A client that routes calls to the active coordinator.

The election record holds the coordinator's address, which is cached until a call fails. The client then rereads the
record and retries the call until a deadline, if that is safe:

1. After an `UnavailableError` nothing was done, because the call reached a standby or the process is gone. Every call
   may be retried. Only a call that the current leader's release does not have fails at once.
2. After a lost reply, or a failover during the call, the call may have taken effect, or the successor may still
   complete it. Only calls that `nodes.protocols.call_traits` marks as repeatable are retried; for others the outcome is
   unknown.

A paused coordinator fails no call. So while a repeatable call is late, the client rereads the record, and takes the
reply to be lost once there is a successor.

In a deployment with a single coordinator, it is called directly. It may step down and briefly afterwards regain
leadership; `sole_coordinator` makes calls wait for that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, cast

from elanus.base.errors import ElanusError, FencedError, OutcomeUnknownError, ReplyLostError, UnavailableError
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Clock, Tasks
from elanus.base.runtime.race import hedge
from elanus.base.runtime.retry import retry
from elanus.meta.catalog import fetch
from elanus.meta.records import ELECTION, Election
from elanus.meta.store import MetaStore
from elanus.nodes.protocols.call_traits import Traits
from elanus.nodes.protocols.codec import methods
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.protocols.transport import NotOfferedError, Transport

RETRY_DEADLINE_S: Final = 5.0
PAUSE_S: Final = 0.1
LATE_S: Final = 0.05
RECHECK_S_MAX: Final = 1.0


class NotLeadingError(UnavailableError):
    """The call reached a coordinator that is not, or is no longer, the leader. Nothing was done."""


class _Leader(NamedTuple):
    address: str
    client: Coordinator


class _LeaderClient:
    """Implements `contracts.Coordinator` by forwarding each call to the leader, with retries."""

    def __init__(
        self, clock: Clock, meta: MetaStore, transport: Transport, retry_timeout_s: float, tasks: Tasks
    ) -> None:
        self._clock = clock
        self._tasks = tasks
        self._meta = meta
        self._transport = transport
        self._retry_deadline_s = retry_timeout_s
        self._found: _Leader | None = None
        for name, method in methods(Coordinator).items():
            setattr(self, name, self._call(name, method.traits))

    def _call(self, name: str, traits: Traits) -> Callable[..., Awaitable[Any]]:
        async def call(*positional: Any, **named: Any) -> Any:
            end_s = self._clock.monotonic_s() + self._retry_deadline_s
            while True:
                cached = found = self._found
                try:
                    if found is None:
                        found = self._found = await self._find()
                    request = partial(getattr(found.client, name), *positional, **named)
                    return await (self._call_while_leading(found, request) if traits.is_idempotent else request())
                except UnavailableError as error:
                    self._forget(found)
                    leader_is_older = cached is None and isinstance(error, NotOfferedError)
                    if leader_is_older or self._clock.monotonic_s() >= end_s:
                        raise
                except (ReplyLostError, FencedError) as error:
                    self._forget(found)
                    if not traits.is_idempotent or self._clock.monotonic_s() >= end_s:
                        raise OutcomeUnknownError(f"{name}: {error.message}") from error
                await self._clock.sleep(PAUSE_S)

        return call

    def _forget(self, leader: _Leader | None) -> None:
        """Have the next attempt look the leader up again, also if it is that of another call."""
        if self._found is leader:
            self._found = None

    async def _call_while_leading(self, leader: _Leader, request: Callable[[], Awaitable[Any]]) -> Any:
        return await hedge(self._tasks, (request, partial(self._watch_election, leader.address)), LATE_S, retriable=())

    async def _watch_election(self, address: str) -> None:
        """Raise ReplyLostError once another coordinator leads."""
        backoff = Backoff(None, PAUSE_S, RECHECK_S_MAX)
        while True:
            with suppress(ElanusError):  # The call's own reply decides.
                if (await self._find()).address != address:
                    break
            await self._clock.sleep(backoff.next_s())
        raise ReplyLostError(f"no reply from {address}, which is no longer the active coordinator")

    async def _find(self) -> _Leader:
        stored = await fetch(self._meta, Election, ELECTION)
        if stored is None or not stored.record.address:
            raise UnavailableError("no coordinator is active now")
        return _Leader(stored.record.address, self._transport.connect(stored.record.address, Coordinator))


def active_coordinator(
    clock: Clock,
    meta: MetaStore,
    transport: Transport,
    retry_timeout_s: float = RETRY_DEADLINE_S,
    *,
    tasks: Tasks,
) -> Coordinator:
    """Return a client that follows the active coordinator across failovers."""
    return cast("Coordinator", _LeaderClient(clock, meta, transport, retry_timeout_s, tasks))


class _SoleCoordinatorClient:
    """Implements `contracts.Coordinator`; each method's retry wrapper is created on first use."""

    def __init__(self, clock: Clock, coordinator: Coordinator) -> None:
        self._clock = clock
        self._coordinator = coordinator

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        clock, request = self._clock, getattr(self._coordinator, name)

        async def call(*positional: Any, **named: Any) -> Any:
            attempt = partial(request, *positional, **named)
            deadline_s = clock.monotonic_s() + RETRY_DEADLINE_S
            return await retry(clock, attempt, Backoff.fixed(PAUSE_S), on=NotLeadingError, deadline_s=deadline_s)

        setattr(self, name, call)
        return call


def sole_coordinator(clock: Clock, coordinator: Coordinator) -> Coordinator:
    """Wrap a deployment's only coordinator so that calls wait while it regains leadership."""
    return cast("Coordinator", _SoleCoordinatorClient(clock, coordinator))
