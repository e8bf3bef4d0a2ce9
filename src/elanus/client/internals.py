"""The uses of the private state of pymilvus's clients, which the releases since 2.6.6 keep in different places.

`client.string_keys` has the others.

No name is guessed: a missing one raises ImportError or AttributeError when this module is imported, or
IncompatiblePymilvusError when a client connects. `client.factory` then falls back to plain pymilvus.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from copy import copy
from functools import partial
from importlib import import_module
from operator import attrgetter, methodcaller
from types import SimpleNamespace
from typing import Any, Final

import pymilvus
from pymilvus import AsyncMilvusClient, MilvusClient, MilvusException
from pymilvus.client import ts_utils
from pymilvus.client.async_grpc_handler import AsyncGrpcHandler
from pymilvus.client.async_interceptor import async_header_adder_interceptor
from pymilvus.client.grpc_handler import GrpcHandler
from pymilvus.client.interceptor import header_adder_interceptor
from pymilvus.client.prepare import Prepare
from pymilvus.client.types import IndexState

from elanus.base.runtime.backoff import Backoff
from elanus.client.endpoint import Endpoint, IncompatiblePymilvusError, TlsSettings

INDEX_POLL_S: Final = 1 / 128
INDEX_POLL_S_MAX: Final = 0.5
_HAS_CONTEXTS: Final = not hasattr(GrpcHandler, "_setup_db_interceptor")
"""Whether the client knows its database, and the caches are global. In 2.6.6, the handler has both."""
_HAS_GRPC_OPTIONS: Final = pymilvus.__version__ not in ("2.6.6", "2.6.7", "2.6.8")
_context_of = methodcaller("_generate_call_context")
_tls_files_of = attrgetter("_server_pem_path", "_ca_pem_path", "_client_pem_path", "_client_key_path", "_server_name")

_async_channel_of = attrgetter("_async_channel")
_loop_of = attrgetter("_async_channel._loop")
_open_channel = methodcaller("_setup_grpc_channel")


def require_names(owner: object, *names: str) -> None:
    """Raise AttributeError unless pymilvus's class or object has all these (dotted) attributes."""
    attrgetter(*names)(owner)


require_names(Prepare, "row_insert_param", "row_upsert_param")
require_names(AsyncGrpcHandler, "_setup_grpc_channel")
for _kind in (GrpcHandler, AsyncGrpcHandler):
    require_names(_kind, "alloc_timestamp", "get_index_state")
for _kind in (MilvusClient, AsyncMilvusClient):
    require_names(_kind, "_get_connection", *["_generate_call_context"] * _HAS_CONTEXTS)


def _stub_property(name: str) -> property:
    """Return a property that reads a view's own stub, and lets pymilvus replace its gRPC stub."""
    return property(attrgetter("direct_stub"), lambda view, stub: vars(view).update({name: stub}))


def _context_in(options: dict[str, Any]) -> dict[str, Any]:
    return {"context": options["context"]} if "context" in options else {}


def _index_pauses_s(collection: str, index: str, timeout: float | None) -> Iterator[float]:
    """Yield the pauses between the polls of an index. Raises MilvusException after the timeout."""
    backoff, began_s = Backoff(None, INDEX_POLL_S, INDEX_POLL_S_MAX), time.monotonic()
    # As in pymilvus, a float limits only each call.
    while not isinstance(timeout, int) or time.monotonic() - began_s <= timeout:
        yield backoff.next_s()
    raise MilvusException(message=f"collection {collection} create index {index} timeout in {timeout}s")


class _HandlerView(GrpcHandler):
    __slots__ = ("direct_stub",)
    _stub = _stub_property("_stub")

    def wait_for_creating_index(
        self, collection_name: str, index_name: str, timeout: float | None = None, **options: Any
    ) -> tuple[bool, str]:
        """Return whether the index was built, and why not. pymilvus would sleep for 0.5 s before its first poll."""
        timestamp = self.alloc_timestamp(**_context_in(options))
        pauses = _index_pauses_s(collection_name, index_name, timeout)
        while True:
            state, reason = self.get_index_state(
                collection_name, index_name, timeout=timeout, timestamp=timestamp, **options
            )
            if state in (IndexState.Finished, IndexState.Failed):
                return state == IndexState.Finished, reason
            time.sleep(next(pauses))


class _AsyncHandlerView(AsyncGrpcHandler):
    __slots__ = ("direct_stub",)
    _async_stub = _stub_property("_async_stub")

    async def wait_for_creating_index(
        self, collection_name: str, index_name: str, timeout: float | None = None, **options: Any
    ) -> tuple[bool, str]:
        """Like `_HandlerView.wait_for_creating_index`."""
        timestamp = await self.alloc_timestamp(**_context_in(options))
        pauses = _index_pauses_s(collection_name, index_name, timeout)
        while True:
            state, reason = await self.get_index_state(
                collection_name, index_name, timeout=timeout, timestamp=timestamp, **options
            )
            if state in (IndexState.Finished, IndexState.Failed):
                return state == IndexState.Finished, reason
            await asyncio.sleep(next(pauses))


def stub_name(handler: Any) -> str:
    """Return the name of the attribute that holds the handler's gRPC stub."""
    return "_async_stub" if isinstance(handler, AsyncGrpcHandler) else "_stub"


def view_of(handler: Any, stub: Any) -> Any:
    """Return a handler that calls `stub` and shares all other state with `handler`, which other clients may use."""
    view: Any = object.__new__(_AsyncHandlerView if isinstance(handler, AsyncGrpcHandler) else _HandlerView)
    view.__dict__ = vars(handler)
    view.direct_stub = stub
    return view


def is_on_running_loop(handler: Any) -> bool:
    """Return whether an asynchronous handler's gRPC channel belongs to the running event loop."""
    return _async_channel_of(handler) is None or _loop_of(handler) is asyncio.get_running_loop()


def reopen_handler(handler: Any) -> Any:
    """Return a copy of an asynchronous handler with a gRPC channel of its own, on the running event loop."""
    reopened = copy(handler)
    vars(reopened).update(_async_channel=None)
    _open_channel(reopened)
    return reopened


async def close_channel(handler: Any) -> None:
    """Close the channel that `reopen_handler` has opened."""
    await _async_channel_of(handler).close()


def database_of(client: Any) -> str:
    """Return the database that the client names in each call, or "" if its handler does that."""
    return str(_context_of(client).get_db_name()) if _HAS_CONTEXTS else ""


def verify_client(client: Any, handler: Any) -> None:
    """Raise IncompatiblePymilvusError unless the other functions of this module work on this connected client."""
    try:
        vars(handler)[stub_name(handler)]
        if isinstance(handler, AsyncGrpcHandler):
            _loop_of(handler)
        _tls_files_of(handler)
        endpoint_of(handler)
        caches = SharedCaches(handler, database_of(client))
        caches.last_write("")
        caches.schema("")
    except (AttributeError, ImportError, KeyError, TypeError) as error:
        raise IncompatiblePymilvusError(f"{type(error).__name__}: {error}") from error


def endpoint_of(handler: Any) -> Endpoint:
    """Return the endpoint of the handler's gRPC calls."""
    state, is_async = vars(handler), isinstance(handler, AsyncGrpcHandler)
    sent = {"dbname": ""}
    if not _HAS_CONTEXTS:
        sent |= {"dbname": state["_db_name"] or ""} if is_async else _headers_of(state["_db_interceptor"])
    sent |= _headers_of(state["_async_authorization_interceptor" if is_async else "_authorization_interceptor"])
    return Endpoint(
        state["_address"],
        sent["dbname"],
        sent.get("authorization", ""),
        _tls_of(*_tls_files_of(handler)) if state["_secure"] else None,
        bool(((state["_grpc_options"] if _HAS_GRPC_OPTIONS else None) or {}).get("grpc.enable_http_proxy", True)),
    )


def replace_authorization(handler: Any, authorization: str) -> None:
    """Make the gRPC calls of a handler that has a login send this header from now on."""
    if isinstance(handler, AsyncGrpcHandler):
        interceptor = vars(handler)["_async_authorization_interceptor"]
        replacement = async_header_adder_interceptor(["authorization"], [authorization])
    else:
        interceptor = vars(handler)["_authorization_interceptor"]
        replacement = header_adder_interceptor(["authorization"], [authorization])
    vars(interceptor)["_fn"] = vars(replacement)["_fn"]


def _tls_of(server: str, authority: str, certificate: str, key: str, server_name: str) -> TlsSettings:
    """Choose among the files as pymilvus does."""
    if not server and authority and certificate and key:
        return TlsSettings(authority, certificate, key, server_name)
    return TlsSettings(server, server_name=server_name)


def _headers_of(interceptor: Any) -> dict[str, str]:
    """Return the headers that one of pymilvus's interceptors adds to a call."""
    if interceptor is None:
        return {}
    details = SimpleNamespace(method="", timeout=None, metadata=None, credentials=None, wait_for_ready=None)
    added = vars(interceptor)["_fn"](details, None)[0].metadata
    return {name: value.decode() if isinstance(value, bytes) else value for name, value in added}


class SharedCaches:
    """pymilvus's caches for one server and database, so that fast and inherited calls see each other's entries."""

    last_write: Callable[[str], int]
    """Returns the timestamp of this process's last write to a collection, or 0."""
    remember_write: Callable[[str, int], None]
    schema: Callable[[str], Any]
    """Returns a collection's description, or None if it is not cached."""

    def __init__(self, handler: Any, database: str) -> None:
        if _HAS_CONTEXTS:
            caches = import_module("pymilvus.client.cache").GlobalCache
            self.last_write = partial(caches.collection_ts.get, handler.server_address, database)
            self.remember_write = partial(caches.collection_ts.set, handler.server_address, database)
            self.schema = partial(caches.schema.get, handler.server_address, database)
        else:
            self.last_write, self.remember_write = ts_utils.get_collection_ts, ts_utils.update_collection_ts
            self.schema = lambda collection: handler.schema_cache.get(collection, {}).get("schema")
