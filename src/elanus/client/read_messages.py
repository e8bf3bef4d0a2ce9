"""Has pymilvus build the gRPC message of a search, hybrid search or query, without sending it."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from functools import partial
from inspect import isawaitable
from typing import Any, Final, NamedTuple, NoReturn

from pymilvus import AsyncMilvusClient, MilvusClient
from pymilvus.exceptions import ParamError

from elanus.base.errors import InvariantError
from elanus.client.internals import stub_name, view_of
from elanus.client.keywords import KeywordCheck

_METHODS: Final = ("Search", "HybridSearch", "Query")
_FUTURE_KEYWORDS: Final = frozenset(("_async", "_callback"))
"""They ask for a future of the hits, and say nothing about the read."""
_IS_BUILDING: Final = ContextVar("is building a message", default=False)
logging.getLogger("pymilvus.decorators").addFilter(lambda _: not _IS_BUILDING.get())


class ReadMessage(NamedTuple):
    """The name of a gRPC method, and its serialized request."""

    method: str
    encoded: bytes


class _Built(BaseException):
    """Carries a message out of pymilvus, which would log and wrap an `Exception`."""

    def __init__(self, message: ReadMessage) -> None:
        self.message = message


class _InterceptingStub:
    """Stops at a read. Other calls, such as one for the schema, go to `stub`."""

    def __init__(self, stub: Any) -> None:
        self._stub = stub

    def __getattr__(self, method: str) -> Any:
        return partial(self._intercept, method) if method in _METHODS else getattr(self._stub, method)

    def _intercept(self, method: str, request: Any, *_: Any, **__: Any) -> NoReturn:
        raise _Built(ReadMessage(method, request.SerializeToString()))


def build_message(
    client: Any, read: str, collection_name: str, arguments: Mapping[str, Any], timeout: float | None
) -> ReadMessage:
    """Return what the client's method `read` would send. Raises ParamError for an argument that it does not know."""
    method = getattr(MilvusClient, read)
    _check_keywords(read, method, arguments)
    builder, handler = copy(client), _intercept_reads(client._get_connection())
    builder._get_connection = lambda: handler
    try:
        with _unlogged():
            method(builder, collection_name, timeout=timeout, **arguments)
    except _Built as built:
        return built.message
    raise InvariantError(f"pymilvus's {read} has sent no request")


async def build_message_async(
    client: Any, read: str, collection_name: str, arguments: Mapping[str, Any], timeout: float | None
) -> ReadMessage:
    """Like `build_message`, for an asynchronous client."""
    method = getattr(AsyncMilvusClient, read)
    _check_keywords(read, method, arguments)

    async def intercept_later(connecting: Any) -> Any:
        return _intercept_reads(await connecting)

    def get_connection() -> Any:
        connection = client._get_connection()  # Newer releases of pymilvus await it.
        return intercept_later(connection) if isawaitable(connection) else _intercept_reads(connection)

    builder = copy(client)
    builder._get_connection = get_connection
    try:
        with _unlogged():
            await method(builder, collection_name, timeout=timeout, **arguments)
    except _Built as built:
        return built.message
    raise InvariantError(f"pymilvus's {read} has sent no request")


@contextmanager
def _unlogged() -> Iterator[None]:
    """Keep pymilvus from logging its refusal of a value, which the caller either overcomes or raises."""
    token = _IS_BUILDING.set(True)
    try:
        yield
    finally:
        _IS_BUILDING.reset(token)


def _intercept_reads(handler: Any) -> Any:
    return view_of(handler, _InterceptingStub(getattr(handler, stub_name(handler))))


def _check_keywords(read: str, method: Any, arguments: Mapping[str, Any]) -> None:
    """Refuse what the read would drop, with or without a warning: the explanation would be of another read."""
    accepted = KeywordCheck(read, method).accepted - _FUTURE_KEYWORDS
    for name in arguments:
        if name not in accepted:
            raise ParamError(message=f"cannot explain a {read} with the argument {name}; pass only those of {read}")
