"""`AsyncElanusClient`, the subclass of `pymilvus.AsyncMilvusClient` that `elanus.connect_async` returns."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial, wraps
from inspect import iscoroutinefunction
from math import inf
from typing import TYPE_CHECKING, Any, Final

from pymilvus import AsyncMilvusClient, MilvusException

from elanus.client import rest
from elanus.client.async_transport import AsyncConnectionPool
from elanus.client.binding import Binding, TokenSource, take_token_source
from elanus.client.endpoint import EmbeddedServer
from elanus.client.explain import AsyncExplainCalls
from elanus.client.fast_path import HANDED_OVER, FastPath
from elanus.client.internals import (
    close_channel,
    database_of,
    is_on_running_loop,
    reopen_handler,
    stub_name,
    verify_client,
    view_of,
)
from elanus.client.keywords import KeywordCheck, guard_keywords
from elanus.client.per_loop import PerLoop
from elanus.client.read_messages import ReadMessage, build_message_async
from elanus.client.row_edits import AsyncEditCalls
from elanus.client.signatures import AsyncTypedCalls
from elanus.client.string_keys import KeyFilters
from elanus.client.stubs import AsyncDirectStub

_CONNECTS_LAZILY: Final = iscoroutinefunction(AsyncMilvusClient._get_connection)
"""Whether the first call connects. In older releases of pymilvus, the constructor does."""


class _Connections(Binding):
    """A binding with its direct connections, and the view of the handler that uses them."""

    def __init__(self, handler: Any, embedded: EmbeddedServer | None, token_source: TokenSource | None) -> None:
        super().__init__(handler, embedded, token_source)
        self.pool = AsyncConnectionPool(self.connector)
        self.view = view_of(handler, AsyncDirectStub(self.pool.call, self.route, self._grpc_stub_here))
        self.has_own_channel = False
        self._reopened = PerLoop(partial(reopen_handler, handler), close_channel)

    def _grpc_stub_here(self) -> Any:
        """Return a stub of the running loop. One of another loop would fail, and send the request when that runs."""
        if is_on_running_loop(self._handler):
            return self.grpc_stub()
        if self.has_own_channel:
            raise MilvusException(message="the client's channel belongs to another event loop; connect on this one")
        return vars(self._reopened.get())[stub_name(self._handler)]

    async def close(self) -> None:
        """Close the direct connections, and the channels of other loops than the handler's."""
        await self.pool.close_all()
        await self._reopened.close()


def _fast(name: str) -> Callable[..., Any]:
    """Return a method that tries the fast path, and hands everything else over to the inherited method."""
    planner = getattr(FastPath, name)
    check = KeywordCheck(name, getattr(AsyncMilvusClient, name))

    @wraps(getattr(AsyncMilvusClient, name))
    async def method(self: AsyncElanusClient, *args: Any, **kwargs: Any) -> Any:
        if not check.accepted.issuperset(kwargs):
            check(kwargs)
        connections = await self._connected()
        call = connections.plan(self, planner, args, kwargs)
        if call is not None and call.request:
            call.outcome = outcome = await connections.pool.call(call.route, call.request, call.timeout_s)
            if type(outcome) is bytes and (result := call.decode(outcome)) is not None:
                return result
        token = HANDED_OVER.set(call)
        try:
            result = await getattr(super(AsyncElanusClient, self), name)(*args, **kwargs)
        finally:
            HANDED_OVER.reset(token)
        return result if call is None else call.result_like_later_calls(result)

    return method


@guard_keywords
class AsyncElanusClient(AsyncEditCalls, AsyncExplainCalls, AsyncTypedCalls, KeyFilters, AsyncMilvusClient):
    """An `AsyncMilvusClient` for any Milvus server, which is faster with an Elanus server, on any event loop."""

    def __init__(self, *args: Any, embedded: EmbeddedServer | None = None, **options: Any) -> None:
        """Connect as `AsyncMilvusClient` does. `embedded` is as for `ElanusClient`, and is closed with the client."""
        self._embedded = embedded
        self._token_source = take_token_source(options)
        self._has_own_channel = options.get("channel") is not None
        self._connections: _Connections | None = None
        super().__init__(*args, **options)

    if not TYPE_CHECKING:  # type checkers and editors see the signatures of `AsyncTypedCalls`
        search = _fast("search")
        query = _fast("query")
        get = _fast("get")
        insert = _fast("insert")
        upsert = _fast("upsert")
        delete = _fast("delete")

    @property
    def is_direct(self) -> bool:
        """Whether calls bypass gRPC. It is False before the first call."""
        return self._connections is not None and self._connections.connector.is_accepted

    async def connect(self) -> None:
        """Connect now, and not with the first call. Raises MilvusException on failure."""
        connections = await self._connected()
        if not _CONNECTS_LAZILY:
            await connections.view.ensure_channel_ready()  # The first call would, perhaps on another loop.

    async def close(self) -> None:
        """Close the client's connections."""
        if self._connections is not None:
            await self._connections.close()
        await super().close()
        if self._embedded is not None:
            self._embedded.close()

    async def _edit_rows(self, path: str, body: Mapping[str, Any], timeout: float) -> Any:
        reply = await self._post(path, body, timeout)
        (await self._connected()).remember_write(self, body["collectionName"], reply["timestamp"])
        return reply

    async def _build_message(self, *read: Any) -> ReadMessage:
        return await build_message_async(self, *read)

    async def _post(self, path: str, body: Mapping[str, Any], timeout: float | None = None) -> Any:
        """Call a REST route like `ElanusClient._post`, on a thread."""
        connector = (await self._connected()).connector
        if failure := await asyncio.to_thread(connector.ensure_server):
            raise failure
        endpoint = replace(connector.endpoint, database=database_of(self) or connector.endpoint.database)
        return await asyncio.to_thread(rest.post, endpoint, path, body, timeout)

    async def _connected(self) -> _Connections:
        handler = AsyncMilvusClient._get_connection(self)
        return self._bind(await handler if _CONNECTS_LAZILY else handler)

    def _bind(self, handler: Any) -> _Connections:
        connections = self._connections
        if connections is None or not connections.is_for(handler):
            if connections is not None:
                connections.pool.close()
            verify_client(self, handler)
            self._connections = connections = _Connections(handler, self._embedded, self._token_source)
            if self._has_own_channel:
                connections.connector.next_probe_s = inf
                connections.has_own_channel = True
        connections.renew_token()
        return connections

    def _get_connection(self) -> Any:
        return self._view() if _CONNECTS_LAZILY else self._bind(AsyncMilvusClient._get_connection(self)).view

    async def _view(self) -> Any:
        return (await self._connected()).view
