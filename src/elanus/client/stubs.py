"""Stand-ins for pymilvus's gRPC stubs, which send the inherited methods' calls over direct connections."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from functools import cache, partial
from typing import Any, Final

from google.protobuf.message_factory import GetMessageClass
from pymilvus.grpc_gen import milvus_pb2

from elanus.client.fast_path import HANDED_OVER
from elanus.client.routes import Outcome, Route

_CONCURRENT: Final = ("Search", "HybridSearch")
"""The methods for which pymilvus requests a future only if its caller does, with `_async=True`."""

type Metadata = Iterable[tuple[str, str]] | None
type RouteOf = Callable[[str, Metadata], Route | None]


@cache
def _parser(method: str) -> Callable[[bytes], Any] | None:
    """Return the parser of a unary method's responses, or None for any other name."""
    found = milvus_pb2.DESCRIPTOR.services_by_name["MilvusService"].methods_by_name.get(method)
    if found is None or found.client_streaming or found.server_streaming:
        return None
    parse: Callable[[bytes], Any] = GetMessageClass(found.output_type).FromString
    return parse


def _handed_over(method: str, request: Any) -> Outcome:
    """Return the outcome that the fast path has for this attempt, if any, and show it pymilvus's request."""
    call = HANDED_OVER.get()
    if call is None or call.route.method != method:
        return None
    if call.learn is not None:
        call.learn(request)
    outcome, call.outcome, call.learn = call.outcome, None, None
    return outcome


def _response(method: str, outcome: bytes | Exception) -> Any:
    if isinstance(outcome, Exception):
        raise outcome
    if (call := HANDED_OVER.get()) is not None and call.is_learning and call.route.method == method:
        call.reply = outcome
    parse = _parser(method)
    assert parse is not None
    return parse(outcome)


def is_timeout(value: object) -> bool:
    """Return whether this is None or a positive number of seconds. gRPC is left to reject anything else."""
    return value is None or (isinstance(value, int | float) and 0 < value < 1e9)


class DirectStub:
    """Has the methods of `MilvusServiceStub`. A call that cannot be made directly goes to the stub of `grpc_stub()`."""

    def __init__(
        self, send: Callable[[Route, bytes, float | None], Outcome], route_of: RouteOf, grpc_stub: Callable[[], Any]
    ) -> None:
        self._send = send
        self._route_of = route_of
        self._grpc_stub = grpc_stub

    def __getattr__(self, method: str) -> Any:
        if _parser(method) is None:
            return getattr(self._grpc_stub(), method)
        call: Any = partial(self._call, method)
        call.future = partial(self._future, method)
        return call

    def _outcome(self, method: str, request: Any, timeout: float | None, metadata: Metadata) -> Outcome:
        outcome = _handed_over(method, request)
        if outcome is None and is_timeout(timeout) and (route := self._route_of(method, metadata)):
            return self._send(route, request.SerializeToString(), timeout)
        return outcome

    def _call(
        self, method: str, request: Any, timeout: float | None = None, metadata: Metadata = None, **options: Any
    ) -> Any:
        outcome = self._outcome(method, request, timeout, metadata)
        if outcome is None:
            return getattr(self._grpc_stub(), method)(request, timeout=timeout, metadata=metadata, **options)
        return _response(method, outcome)

    def _future(
        self, method: str, request: Any, timeout: float | None = None, metadata: Metadata = None, **options: Any
    ) -> Any:
        """Return a future, which is done if the call was made directly: pymilvus waits for it at once."""
        outcome = None if method in _CONCURRENT else self._outcome(method, request, timeout, metadata)
        if outcome is None:
            return getattr(self._grpc_stub(), method).future(request, timeout=timeout, metadata=metadata, **options)
        future: Future[Any] = Future()
        if isinstance(outcome, Exception):
            future.set_exception(outcome)
        else:
            future.set_result(_response(method, outcome))
        return future


class AsyncDirectStub:
    """Like `DirectStub`, for `grpc.aio`."""

    def __init__(
        self,
        send: Callable[[Route, bytes, float | None], Awaitable[Outcome]],
        route_of: RouteOf,
        grpc_stub: Callable[[], Any],
    ) -> None:
        self._send = send
        self._route_of = route_of
        self._grpc_stub = grpc_stub

    def __getattr__(self, method: str) -> Any:
        return getattr(self._grpc_stub(), method) if _parser(method) is None else partial(self._call, method)

    async def _call(
        self, method: str, request: Any, timeout: float | None = None, metadata: Metadata = None, **options: Any
    ) -> Any:
        outcome = _handed_over(method, request)
        if outcome is None and is_timeout(timeout) and (route := self._route_of(method, metadata)):
            outcome = await self._send(route, request.SerializeToString(), timeout)
        if outcome is None:
            return await getattr(self._grpc_stub(), method)(request, timeout=timeout, metadata=metadata, **options)
        return _response(method, outcome)
