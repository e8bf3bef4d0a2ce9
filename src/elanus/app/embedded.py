"""Embedded mode: `elanus.connect("./demo.db")` returns a Milvus client for a directory, with no server to start.

`elanus.address("./demo.db")` returns a URI for the same store, for libraries that create their own client.

A helper process (`app.server.embedded_server`) serves the directory to this user alone. The first client starts it,
further clients from any process join it, and it exits after the last one, once it has finished its index builds. This
module is the client side and runs in the user's process: it is synchronous, imports `pymilvus` on first use, and never
imports the server.

Each client has an `embedded_link.HelperLink`, so that its next call restarts a helper that was killed. Direct
connections check the link when they are opened (`client.connector`), and `Reviver` does before every gRPC call.

Retries:

1. If the channel never reached a helper, nothing was sent, and any call is resent.
2. If the helper died during the call, reads are resent. A write may or may not have been applied. Neither this module
   nor `pymilvus` retries it; the caller gets a MilvusException that says so.

A client created from an address has no `Reviver`. A thread holds the presence connection instead, and restarts the
helper at the same address as soon as it is gone. Calls in between fail, or are retried by pymilvus's own rules.
"""

from __future__ import annotations

import gc
import os
import re
import time
import weakref
from collections.abc import Awaitable, Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any

from elanus.app.embedded_endpoint import reader_token, stop_helper
from elanus.app.embedded_link import HelperLink, keep_serving, leave_helper, link_to, store_directory
from elanus.base.errors import ElanusError, OutcomeUnknownError, StorageError, UnavailableError
from elanus.client.idempotence import is_idempotent, unknown_outcome_text

if TYPE_CHECKING:
    from elanus.client.async_client import AsyncElanusClient
    from elanus.client.sync_client import ElanusClient

RETRY_S_MAX = 30.0  # retry deadline of one call
RETRY_PAUSE_S = 0.05

# gRPC's message when no connection was made, which proves that nothing was sent.
NEVER_SENT = "failed to connect to all addresses"

_FACTORY = "elanus.client.factory"
_SERVER_URL = re.compile(r"(?:https?|tcp)://|unix:/")


def connect(path: str | os.PathLike[str], *, read_only: bool = False, **options: Any) -> ElanusClient:
    """Return a `pymilvus.MilvusClient` for the directory `path`, which is created if missing, or for a server's URL.

    `options` are passed to MilvusClient (`token`, `db_name`, …). Any number of processes may connect to one
    directory, and all see the same data. Close or drop the client to let the helper process exit, or call `stop`.

    A running helper that lacks this process's keys or addresses of models is restarted if it is otherwise unused, and
    else a RuntimeWarning says how to restart it.

    With `read_only`, the client refuses writes, and the directory may be one that cannot be written to.

    Raises InUseError if a server other than a helper holds the directory, or if read-only clients keep a writer out,
    StorageError if it is unusable, or TypeError for a misspelt `read_only`.
    """
    _reject_near_misses(options)
    if _is_url(path) and not read_only:
        return _import_client()(path, **options)
    link = _link_to(path, read_only)
    link.begin()
    create_client = _import_client()  # imports pymilvus while the helper starts
    import grpc
    import pymilvus

    link.ensure()
    grpc.UnaryUnaryClientInterceptor.register(Reviver)
    raw = grpc.insecure_channel(
        link.endpoint.target,
        options=[
            ("grpc.max_send_message_length", -1),
            ("grpc.max_receive_message_length", -1),
            ("grpc.initial_reconnect_backoff_ms", 100),
            ("grpc.min_reconnect_backoff_ms", 100),
            ("grpc.max_reconnect_backoff_ms", 100),
            ("grpc.enable_http_proxy", 0),
        ],
    )
    reviver = Reviver(link, pymilvus.MilvusException, grpc.StatusCode.UNAVAILABLE)
    channel = LinkedChannel(grpc.intercept_channel(raw, reviver), link)
    client = create_client(channel=channel, **_embedded_options(link, options))
    weakref.finalize(client, link.drop)
    return client


async def connect_async(path: str | os.PathLike[str], *, read_only: bool = False, **options: Any) -> AsyncElanusClient:
    """Like `connect`, but return a connected `pymilvus.AsyncMilvusClient` for the running event loop."""
    _reject_near_misses(options)
    in_thread = import_module("asyncio").to_thread
    link = None if _is_url(path) and not read_only else _link_to(path, read_only)
    if link is not None:
        await in_thread(link.begin)
    factory = await in_thread(import_module, _FACTORY)
    create_client: Callable[..., Awaitable[AsyncElanusClient]] = factory.create_async_client
    if link is None:
        client = await create_client(path, **options)
    else:
        await in_thread(link.ensure)
        client = await create_client(
            **_embedded_options(link, {"grpc_options": {"grpc.enable_http_proxy": 0}} | options)
        )
        weakref.finalize(client, link.drop)
    return client


def _reject_near_misses(options: dict[str, Any]) -> None:
    """Raise TypeError for an option that resembles `read_only`, since pymilvus ignores unknown ones."""
    for name in options:
        if import_module("difflib").get_close_matches(name.lower().replace("_", ""), ["readonly"], cutoff=0.8):
            raise TypeError(f"unexpected keyword argument {name!r}; did you mean 'read_only'?")


def _is_url(path: str | os.PathLike[str]) -> bool:
    return isinstance(path, str) and _SERVER_URL.match(path) is not None


def _link_to(path: str | os.PathLike[str], read_only: bool) -> HelperLink:
    if _is_url(path):
        raise StorageError("read_only is for a directory; start a server with --read-only, or log in as a reader")
    return link_to(path, read_only=read_only)


def _embedded_options(link: HelperLink, options: dict[str, Any]) -> dict[str, Any]:
    # Without a database name, pymilvus 2.6.7 to 2.6.9 mistake the socket's directory for one.
    own = {"uri": link.address, "dedicated": True, "embedded": link, "db_name": options.get("db_name") or "default"}
    token = link.endpoint.token
    if link.is_read_only:
        token = reader_token(token)
        own["uri"] = link.endpoint._replace(token=link.endpoint.token and token).uri
    secret = {"token": token, "user": "", "password": ""} if token else {}
    return options | own | secret


def _import_client() -> Callable[..., ElanusClient]:
    """Import the client with the garbage collector paused."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        factory = import_module(_FACTORY)
        factory.load_client("sync_client")
    finally:
        if was_enabled:
            gc.enable()
    create_client: Callable[..., ElanusClient] = factory.create_client
    return create_client


def address(path: str | os.PathLike[str]) -> str:
    """Serve the directory `path`, created if missing, and return a URI for libraries that create their own client.

    The URI is a Unix socket (`unix:/…`) that only this user can open, or on Windows a loopback port with a secret
    (`http://elanus:SECRET@127.0.0.1:PORT`). It is the same in every process. The helper process lives at least as long
    as this one. If killed, it restarts within a second or two; calls in between may fail or be retried by pymilvus,
    including writes. Clients from `connect` wait for it instead, and never retry a write.

    Raises InUseError if a server other than a helper holds the directory, or StorageError if it is unusable.
    """
    return keep_serving(link_to(path))


def stop(path: str | os.PathLike[str]) -> bool:
    """Stop the helper process of the directory `path`, so that it can be copied or removed. Return whether one ran.

    Returns once the helper has exited. No acknowledged write is lost, and an unfinished index build starts again with
    the next helper. The calling process's own clients are disconnected; their next call starts a new helper. A URI from
    `address` stops working until `address` is called again.

    Raises InUseError if another process has a client.
    """
    directory = store_directory(path)
    leave_helper(directory)
    return stop_helper(directory)


class Reviver:
    """A gRPC unary interceptor that restarts the helper if needed and applies the module's retry rules."""

    def __init__(self, link: HelperLink, error_type: Any, unavailable: Any) -> None:
        self._link = link
        self._error_type = error_type
        self._unavailable = unavailable

    def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        """Make the call and wait for its outcome, even if the caller asked for a future."""
        method = details.method.rpartition("/")[2]
        deadline = time.monotonic() + RETRY_S_MAX
        while True:
            self._ensure()
            outcome = continuation(details, request)
            if outcome.code() is not self._unavailable:
                return outcome
            output = outcome.details() or ""
            if NEVER_SENT not in output and not is_idempotent(method):
                raise self._error_type(code=OutcomeUnknownError.code, message=unknown_outcome_text(method, output))
            if time.monotonic() > deadline:
                raise self._error_type(code=UnavailableError.code, message=f"{method}: no server answers ({output})")
            time.sleep(RETRY_PAUSE_S)

    def _ensure(self) -> None:
        try:
            self._link.ensure()
        except ElanusError as error:
            raise self._error_type(code=error.code, message=error.message) from error


class LinkedChannel:
    """A gRPC channel that also closes its `HelperLink` when `MilvusClient.close` closes it."""

    def __init__(self, channel: Any, link: HelperLink) -> None:
        self._channel = channel
        self._link = link

    def __deepcopy__(self, memo: dict[int, Any]) -> LinkedChannel:
        """Return self: pymilvus before 2.6.10 deep-copies its arguments, and a connection cannot be copied."""
        return self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    def close(self) -> None:
        self._channel.close()
        self._link.close()
