"""Calls of `wire.table`, made for whoever sent them: measured, carried to their end, their failures told.

- Every refusal goes out as a `Status` in the call's own response type; only bytes that are no request have none.
- `Calls.answer` is the one place that catches every exception: the client reads a generic text with code 5, the
  exception itself goes to the `report` callback, whose owner decides whether the role goes on. So does a broken
  invariant, though its text is told to the client, too.
- A call that changes something runs to its end once it has begun, whatever becomes of its client.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol, TypeAlias, TypeVar

from google.protobuf.message import DecodeError

from elanus.base.errors import Action, ElanusError
from elanus.base.limits import MIB, REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import BYTE_US, run_weighed
from elanus.model.caller import Caller
from elanus.model.errors import BadParameterError, CallerError, ReadTimeoutError, RequestError
from elanus.model.requests import MutationReply, QueryReply, SearchReply
from elanus.nodes.protocols.contracts import Frontend
from elanus.quotas.rates import Quota
from elanus.wire.convert.run_analyzer import Analysis
from elanus.wire.proto.messages import messages
from elanus.wire.rpc_spec import Call
from elanus.wire.rpc_table import CALLS
from elanus.wire.status import INTERNAL_CODE, in_response, internal_status, status_field, status_of

T = TypeVar("T")
Report: TypeAlias = Callable[[BaseException], None]
"""Told of every exception that no role expected, and of every broken invariant."""
Observe: TypeAlias = Callable[[str, int, float], None]
"""Told of every answered call: name, Milvus code (0 success), seconds."""
ANALYZED_BYTE_COST: Final = 500
"""Of taking a byte of text apart, in bytes that are encoded."""
_DECODED_BYTE_US: Final = 0.004
"""Decoding a byte of a request: most are copied, strings become objects."""


class Gate(Protocol):
    """Where access control stands: every call passes here before it is looked at, and before it is made."""

    async def identify(self, caller: Caller) -> str:
        """The user who calls. CallerError for whoever is none."""
        ...

    async def check(self, user: str, call: Call, request: Any) -> None:
        """Return if the user may make the call, or raise a CallerError."""
        ...

    def seen(self, user: str, call: Call, reply: Any) -> Any:
        """What of the reply the user may see."""
        ...


class Calls:
    """The table, bound to a frontend. Without a gate everybody may do everything, and nobody is asked for a name."""

    def __init__(self, frontend: Frontend, runtime: Runtime, *, report: Report, observe: Observe) -> None:
        self.gate: Gate | None = None
        self._frontend = frontend
        self._runtime = runtime
        self._report = report
        self._observe = observe
        self._running: set[asyncio.Future[Any]] = set()
        """What goes on without its client."""
        catalogue = messages().methods
        self._status_numbers = {
            name: status_field(catalogue[name].response) or 0 for name in CALLS if name in catalogue
        }

    @property
    def names(self) -> tuple[str, ...]:
        """Those that the installed messages have."""
        return tuple(self._status_numbers)

    async def identify(self, caller: Caller) -> str:
        """The user who calls; empty where nobody asks. CallerError."""
        return "" if self.gate is None else await self.gate.identify(caller)

    async def answer(self, name: str, data: bytes, caller: Caller) -> bytes | None:
        """The response to a request; None for bytes that are no such request. Raises nothing but cancellation and, for
        callers who may not, CallerError."""
        call, request, code = CALLS[name], None, 0
        started_s = self._runtime.clock.monotonic_s()
        try:
            compute = self._runtime.compute
            user = await self.identify(caller)
            request = await run_weighed(compute, _DECODED_BYTE_US * len(data), call.decode, data, caller.database)
            reply = await self._handle(call, request, user)
            response = await run_weighed(compute, BYTE_US * _column_bytes(reply), call.encode, request, reply)
            if len(response) > RESPONSE_BYTES_MAX:
                raise AnswerTooLargeError(len(response))
            return response
        except CallerError as error:
            code = error.code
            raise
        except ElanusError as error:
            code = error.code
            if error.action is Action.CORRUPTED:
                self._report(error)
            return self._refused(call, request, error)
        except DecodeError:
            code = INTERNAL_CODE
            return None
        except TimeoutError:
            code = ReadTimeoutError.code
            return self._refused(call, request, ReadTimeoutError("context deadline exceeded"))
        except Exception as error:
            code = INTERNAL_CODE
            self._report(error)
            return in_response(self._status_numbers[name], internal_status())
        finally:
            self._observe(name, code, self._runtime.clock.monotonic_s() - started_s)

    async def _handle(self, call: Call, request: Any, user: str) -> Any:
        """The reply, if whoever calls may make the call and there is quota left for it."""
        if self.gate is not None:
            await self.gate.check(user, call, request)
            if call.sign is not None:
                request = call.sign(request, user)
        if call.quota is not Quota.NONE:
            await self._frontend.admit(call.quota, request)
        reply = await call.handle(self._frontend, request)
        return reply if self.gate is None else self.gate.seen(user, call, reply)

    def _refused(self, call: Call, request: Any, error: ElanusError) -> bytes:
        if call.refuse is not None:
            return call.refuse(request, error)
        return in_response(self._status_numbers[call.name], status_of(error))

    async def perform(self, caller: Caller, name: str, request: Any) -> Any:
        """The reply value to a request value; raises what the roles raise, and CallerError."""
        return await self.make(caller, CALLS[name], request)

    async def make(self, caller: Caller, call: Call, request: Any) -> Any:
        """The same of a call that need not stand in the table."""
        code = INTERNAL_CODE
        started_s = self._runtime.clock.monotonic_s()
        try:
            user = await self.identify(caller)
            handling = self._handle(call, request, user)
            reply = await (self.to_its_end(call.name, handling) if call.mutates else handling)
            code = 0
            return reply
        except ElanusError as error:
            code = error.code
            raise
        finally:
            self._observe(call.name, code, self._runtime.clock.monotonic_s() - started_s)

    async def exchange(self, caller: Caller, name: str, fields: dict[str, Any], database: str) -> Any:
        """The response message to a request message of these fields; raises its status as an error."""
        method = messages().methods[name]
        try:
            message = method.request(**fields)
        except (TypeError, ValueError) as error:
            raise BadParameterError(f"{name}: {error}") from error
        call = CALLS[name]
        request = call.decode(message.SerializeToString(), database)
        return method.response.FromString(call.encode(request, await self.perform(caller, name, request)))

    async def to_its_end(self, name: str, work: Coroutine[Any, Any, T]) -> T:
        """The outcome of `work`, which goes on when whoever waits for it is cancelled."""
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._running.add(outcome)
        outcome.add_done_callback(self._running.discard)
        self._runtime.tasks.spawn(_settle(outcome, work), name=f"wire {name}")
        return await asyncio.shield(outcome)

    async def finish(self, within_s: float) -> None:
        """Wait for what runs on without its client."""
        if self._running and within_s > 0:
            await asyncio.wait(self._running, timeout=within_s)


class AnswerTooLargeError(RequestError):
    """1100: more than a message may hold."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__(
            f"the answer has {size_bytes / MIB:.0f} MiB, and a message may hold {RESPONSE_BYTES_MAX // MIB} MiB: "
            "ask for fewer rows, queries or output fields at once"
        )


def too_large(size_bytes: int) -> str:
    """What is told of an oversized request. The first words are those of gRPC in Go, which clients of Milvus know."""
    return (
        f"grpc: received message larger than max ({size_bytes} vs. {REQUEST_BYTES_MAX}): "
        f"a request may hold {REQUEST_BYTES_MAX // MIB} MiB; split it, an insert into several of fewer rows"
    )


def _column_bytes(reply: Any) -> int:
    """Bytes of the columns in a reply, or how many take as long."""
    match reply:
        case SearchReply():
            return reply.keys.nbytes + reply.scores.nbytes + sum(field.column.nbytes for field in reply.fields)
        case QueryReply():
            return sum(field.column.nbytes for field in reply.fields)
        case MutationReply() if reply.keys is not None:
            return reply.keys.nbytes
        case Analysis():
            return ANALYZED_BYTE_COST * reply.size_bytes
    return 0


async def _settle(outcome: asyncio.Future[T], work: Coroutine[Any, Any, T]) -> None:
    """What `work` comes to, told to the future; nothing is raised here, so that it is nobody's failure but its
    caller's."""
    try:
        result = await work
    except asyncio.CancelledError:
        outcome.cancel()
        raise
    except Exception as error:
        if not outcome.done():
            outcome.set_exception(error)
    else:
        if not outcome.done():
            outcome.set_result(result)
