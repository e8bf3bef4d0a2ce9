"""The server side of internal RPC, independent of the transport: from request bytes to reply bytes.

A call that `refusal` admits runs inside `with answers:`, which counts it as in flight. The count is bounded, and
shutdown waits for all but the long-running calls, during which the node would have to reject every other.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Final

from elanus.base.call_ticket import Ticket
from elanus.base.errors import ElanusError, InvariantError, OverloadedError, ReplyLostError, UnavailableError
from elanus.base.limits import INTERNAL_CALLS_MAX, INTERNAL_MESSAGE_BYTES_MAX
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.call_codes import ABANDONED_CODE
from elanus.nodes.protocols.codec import RoleCall, encode_error, methods

type Report = Callable[[BaseException], None]
"""Called with every unexpected exception."""
type Observe = Callable[[str, int, float], None]
"""Called for every completed call with `Role.method`, the error code (0: success) and the duration in seconds."""
type CallHandler = Callable[[bytes | memoryview], Coroutine[Any, Any, bytes]]

CLIENT_CALLS_SHARE: Final = 0.9
"""Clients' reads leave the rest of the calls in flight to those that keep the cluster together."""
ERROR_MARK: Final = b"\xc1"
"""Prefix of a reply that carries an error: the one byte that MessagePack never uses."""


class CallDispatcher:
    """Dispatches internal calls to roles, and limits and drains the calls in flight."""

    def __init__(self, runtime: Runtime, report: Report, observe: Observe) -> None:
        self._runtime = runtime
        self._report = report
        self._observe = observe
        self._leaving = False
        self._running = 0
        self.long_running_count = 0
        """How many of the calls in flight are long-running."""
        self._idle = asyncio.Event()
        """Set once the node is leaving, and only long-running calls are left."""

    def of(self, offered: Mapping[type, object]) -> dict[tuple[str, str], CallHandler]:
        """Return the handler of each method of these roles, by (protocol name, method name)."""
        found: dict[tuple[str, str], CallHandler] = {}
        for protocol, role in offered.items():
            for name, method in methods(protocol).items():
                call = partial(self._handle, f"{protocol.__name__}.{name}", getattr(role, name), method)
                found[protocol.__name__, name] = call
        return found

    def refusal(self, *, is_for_client: bool = False) -> bytes | None:
        """Return an error reply if a new call must be rejected, else None. Such a reply proves that nothing ran."""
        if self._leaving:
            return encode_error_reply(UnavailableError("this node is leaving"))
        if self._running >= (CLIENT_CALLS_SHARE if is_for_client else 1) * INTERNAL_CALLS_MAX:
            return encode_error_reply(OverloadedError("this node has too many calls under way"))
        return None

    def __enter__(self) -> None:
        """Count a call as in flight until its reply is sent."""
        self._running += 1

    def __exit__(self, *_: object) -> None:
        self._running -= 1
        if self._leaving:
            self._check_idle()

    def _check_idle(self) -> None:
        if self._leaving and self._running <= self.long_running_count:
            self._idle.set()

    async def leave(self, grace_s: float) -> None:
        """Reject new calls and wait up to `grace_s` for those in flight, except long-running ones."""
        self._leaving = True
        self._check_idle()
        with contextlib.suppress(TimeoutError):
            await self._runtime.tasks.timeout(grace_s, self._idle.wait())

    async def handle_in_turn(self, ticket: Ticket, handler: CallHandler, data: bytes | memoryview) -> bytes:
        """Run a client's read once the process's queue lets it, and return the encoded reply."""
        try:
            return await self._runtime.calls.run(ticket, handler, data)
        except OverloadedError as error:
            return encode_error_reply(error)
        finally:
            ticket.has_ended = True

    async def _handle(self, name: str, call: Callable[..., Any], method: RoleCall, data: bytes | memoryview) -> bytes:
        """Run a call and return the encoded reply. Raises nothing but cancellation.

        An unexpected exception is reported here. The caller gets an unknown outcome, so that it does not mistake the
        failure for a bug of its own.
        """
        code, started = ABANDONED_CODE, self._runtime.clock.monotonic_s()  # Only a cancellation leaves this code.
        if method.traits.lasts:
            self.long_running_count += 1
            self._check_idle()
        try:
            if method.traits.is_raw:
                reply: bytes = await call(bytes(data))
            else:
                reply = method.encode_result(await call(**method.decode_call(data)), data)
            if len(reply) > INTERNAL_MESSAGE_BYTES_MAX:
                raise ReplyLostError(f"{name}: the reply of {len(reply)} bytes is too large to send")
            code = 0
            return reply
        except InvariantError as error:
            code = error.code
            self._report(error)
            return encode_error_reply(ReplyLostError(f"{name} failed at the peer: {error.message}"))
        except ElanusError as error:
            code = error.code
            return encode_error_reply(error)
        except Exception as error:
            code = ReplyLostError.code
            self._report(error)
            return encode_error_reply(ReplyLostError(f"{name} failed at the peer"))
        finally:
            self.long_running_count -= method.traits.lasts
            self._observe(name, code, self._runtime.clock.monotonic_s() - started)


def encode_error_reply(error: ElanusError) -> bytes:
    """Encode an error reply."""
    return ERROR_MARK + encode_error(error)
