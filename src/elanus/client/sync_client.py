"""`ElanusClient`, the subclass of `pymilvus.MilvusClient` that `elanus.connect` returns."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import wraps
from math import inf
from typing import TYPE_CHECKING, Any

from pymilvus import MilvusClient

from elanus.client import rest
from elanus.client.binding import Binding, TokenSource, take_token_source
from elanus.client.endpoint import EmbeddedServer
from elanus.client.explain import ExplainCalls
from elanus.client.fast_path import HANDED_OVER, FastPath
from elanus.client.internals import database_of, verify_client, view_of
from elanus.client.keywords import KeywordCheck, guard_keywords
from elanus.client.read_messages import ReadMessage, build_message
from elanus.client.row_edits import EditCalls
from elanus.client.signatures import TypedCalls
from elanus.client.string_keys import KeyIterators
from elanus.client.stubs import DirectStub
from elanus.client.transport import ConnectionPool


class _Connections(Binding):
    """A binding with its direct connections, and the view of the handler that uses them."""

    def __init__(self, handler: Any, embedded: EmbeddedServer | None, token_source: TokenSource | None) -> None:
        super().__init__(handler, embedded, token_source)
        self.pool = ConnectionPool(self.connector)
        self.view = view_of(handler, DirectStub(self.pool.call, self.route, self.grpc_stub))


def _fast(name: str) -> Callable[..., Any]:
    """Return a method that tries the fast path, and hands everything else over to the inherited method."""
    planner = getattr(FastPath, name)
    check = KeywordCheck(name, getattr(MilvusClient, name))

    @wraps(getattr(MilvusClient, name))
    def method(self: ElanusClient, *args: Any, **kwargs: Any) -> Any:
        if not check.accepted.issuperset(kwargs):
            check(kwargs)
        connections = self._bind()
        call = connections.plan(self, planner, args, kwargs)
        if call is not None and call.request:
            call.outcome = outcome = connections.pool.call(call.route, call.request, call.timeout_s)
            if type(outcome) is bytes and (result := call.decode(outcome)) is not None:
                return result
        token = HANDED_OVER.set(call)
        try:
            result = getattr(super(ElanusClient, self), name)(*args, **kwargs)
        finally:
            HANDED_OVER.reset(token)
        return result if call is None else call.result_like_later_calls(result)

    return method


@guard_keywords
class ElanusClient(EditCalls, ExplainCalls, TypedCalls, KeyIterators, MilvusClient):
    """A `MilvusClient` for any Milvus server. With an Elanus server it is faster, and has further methods."""

    def __init__(self, *args: Any, embedded: EmbeddedServer | None = None, **options: Any) -> None:
        """Connect as `MilvusClient` does. `embedded` is the server process, if the client has to keep it running."""
        self._embedded = embedded
        self._token_source = take_token_source(options)
        self._has_own_channel = embedded is None and options.get("channel") is not None
        self._connections: _Connections | None = None
        super().__init__(*args, **options)
        self._bind()

    if not TYPE_CHECKING:  # type checkers and editors see the signatures of `TypedCalls`
        search = _fast("search")
        query = _fast("query")
        get = _fast("get")
        insert = _fast("insert")
        upsert = _fast("upsert")
        delete = _fast("delete")

    @property
    def is_direct(self) -> bool:
        """Whether calls bypass gRPC. It is False before the first call."""
        return self._bind().connector.is_accepted

    def close(self) -> None:
        """Close the client's connections."""
        if self._connections is not None:
            self._connections.pool.close()
        super().close()

    def _bind(self) -> _Connections:
        handler, connections = MilvusClient._get_connection(self), self._connections
        if connections is None or not connections.is_for(handler):
            verify_client(self, handler)
            self._connections = connections = _Connections(handler, self._embedded, self._token_source)
            if self._has_own_channel:
                connections.connector.next_probe_s = inf
        connections.renew_token()
        return connections

    def _get_connection(self) -> Any:
        return self._bind().view

    def _edit_rows(self, path: str, body: Mapping[str, Any], timeout: float) -> Any:
        reply = self._post(path, body, timeout)
        self._bind().remember_write(self, body["collectionName"], reply["timestamp"])
        return reply

    def _build_message(self, *read: Any) -> ReadMessage:
        return build_message(self, *read)

    def _post(self, path: str, body: Mapping[str, Any], timeout: float | None = None) -> Any:
        """Call a REST route with this client's credentials and database, and return the response's `data`.

        Raises MilvusException with the server's code on failure.
        """
        connector = self._bind().connector
        if failure := connector.ensure_server():
            raise failure
        endpoint = replace(connector.endpoint, database=database_of(self) or connector.endpoint.database)
        return rest.post(endpoint, path, body, timeout)
