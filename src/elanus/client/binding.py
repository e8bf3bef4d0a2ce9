"""What a client derives from pymilvus's handler: the endpoint, the routes and the fast paths."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from pymilvus import MilvusException

from elanus.base.lru import LruCache
from elanus.client.connector import Connector
from elanus.client.endpoint import EmbeddedServer
from elanus.client.fast_path import FastCall, FastPath
from elanus.client.internals import SharedCaches, database_of, endpoint_of, replace_authorization, stub_name
from elanus.client.routes import Route
from elanus.client.stubs import Metadata, is_timeout
from elanus.client.vectors import BAD_VALUE

DATABASES_MAX: Final = 64
HEADER_CHARACTERS_MAX: Final = 16 * 1024
_UNSENT: Final = "client-request-unixmsec"
"""The server ignores it, and caches heads that do not change."""

type TokenSource = Callable[[], str]
"""Returns the token that is valid now."""


def take_token_source(options: dict[str, Any]) -> TokenSource | None:
    """Return a client's `token` if it is a function, and leave its first result in the options."""
    source: TokenSource | str | None = options.get("token")
    if not callable(source):
        return None
    options.update(token=source(), dedicated=True)  # Other clients must not share a handler whose login changes.
    return source


class Binding:
    """Valid while the handler keeps its address and login."""

    def __init__(self, handler: Any, embedded: EmbeddedServer | None, token_source: TokenSource | None = None) -> None:
        self._token_source = token_source
        self._handler = handler
        self._state: dict[str, Any] = vars(handler)
        self._stub_name = stub_name(handler)
        self._checked_stub = self.grpc_stub()
        self._fast_paths: LruCache[str, FastPath] = LruCache(DATABASES_MAX)
        self._endpoint = endpoint = endpoint_of(handler)
        self.connector = Connector(
            endpoint if embedded is None else replace(endpoint, uses_proxy=False),
            embedded,
            lambda database, collection: SharedCaches(handler, database).schema(collection),
        )

    def is_for(self, handler: Any) -> bool:
        """Return whether this binding is still valid for the client's handler."""
        if handler is not self._handler:
            return False
        stub = self._state[self._stub_name]
        if stub is not self._checked_stub:  # pymilvus replaces its stub with every such change
            if endpoint_of(handler) != self._endpoint:
                return False
            self._checked_stub = stub
        return True

    def renew_token(self) -> None:
        """Switch gRPC, direct and REST calls to the token source's current token, if there is a source."""
        if self._token_source is None:
            return
        authorization = b64encode(self._token_source().encode()).decode()
        if authorization != self._endpoint.authorization:
            replace_authorization(self._handler, authorization)
            self.connector.endpoint = replace(self.connector.endpoint, authorization=authorization)
            self._fast_paths = LruCache(DATABASES_MAX)
            self._endpoint = replace(self._endpoint, authorization=authorization)

    def grpc_stub(self) -> Any:
        """Return the handler's own stub."""
        return self._state[self._stub_name]

    def route(self, method: str, metadata: Metadata) -> Route | None:
        """Return the route for a call with this gRPC metadata, or None if the call is left to gRPC."""
        self.renew_token()  # An iterator calls its handler without the client.
        return None if self.connector.is_declined() else self._route(method, metadata)

    def _route(self, method: str, metadata: Metadata) -> Route | None:
        endpoint = self.connector.endpoint
        headers = {"dbname": endpoint.database, "authorization": endpoint.authorization}
        headers.update(pair for pair in metadata or () if pair[1] and pair[0] != _UNSENT)
        if not all(type(value) is str and value.isascii() and value.isprintable() for value in headers.values()):
            return None
        if sum(map(len, headers.values())) > HEADER_CHARACTERS_MAX:
            return None
        return Route(method, [pair for pair in headers.items() if pair[1]])

    def plan(
        self, client: Any, planner: Callable[..., FastCall | None], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> FastCall | None:
        """Return the fast call that a method of `FastPath` makes of these arguments, or None."""
        if self.connector.next_probe_s and self.connector.is_declined():
            return None
        database = database_of(client)
        try:
            call = planner(self._fast_paths.peek(database) or self._fast_path(database), *args, **kwargs)
        except (*BAD_VALUE, MilvusException):
            return None
        return call if call is None or call.timeout_s is None or is_timeout(call.timeout_s) else None

    def remember_write(self, client: Any, collection: str, timestamp: int) -> None:
        """Make the client's Session reads see a write that pymilvus did not send; 0 means that there was none."""
        if timestamp:
            SharedCaches(self._handler, database_of(client)).remember_write(collection, timestamp)

    def _fast_path(self, database: str) -> FastPath:
        def route_of(method: str) -> Route:
            route = self._route(method, [("dbname", database)])
            if route is None:
                raise ValueError("gRPC is left to reject the database name")
            return route

        return self._fast_paths.put(database, FastPath(SharedCaches(self._handler, database), route_of))
