"""Creates the clients of `elanus.connect`: Elanus's own, or plain ones if pymilvus's private state has changed."""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from typing import Any, NoReturn

import grpc
import pymilvus
from pymilvus import AsyncMilvusClient, MilvusClient, MilvusException

from elanus.client.endpoint import EmbeddedServer, IncompatiblePymilvusError
from elanus.client.explain import AsyncExplainCalls, ExplainCalls
from elanus.client.keywords import guard_keywords
from elanus.client.signatures import AsyncTypedCalls, TypedCalls
from elanus.model.errors import NotAuthenticatedError, UnsupportedError

_unusable: set[str] = set()
"""The modules whose client does not work with the installed pymilvus."""


@guard_keywords
class PlainClient(ExplainCalls, TypedCalls, MilvusClient):
    """pymilvus's client, with the further members of `ElanusClient`. The channel keeps an embedded server running."""

    is_direct = False

    def __init__(self, *args: Any, embedded: EmbeddedServer | None = None, **options: Any) -> None:
        super().__init__(*args, **options)

    def _build_message(self, *read: Any) -> NoReturn:
        _refuse("/elanus/explain")

    def _post(self, path: str, body: Mapping[str, Any], timeout: float | None = None) -> Any:
        _refuse(path)


@guard_keywords
class AsyncPlainClient(AsyncExplainCalls, AsyncTypedCalls, AsyncMilvusClient):
    """pymilvus's asynchronous client, with the further members of `AsyncElanusClient`."""

    is_direct = False

    def __init__(self, *args: Any, embedded: EmbeddedServer | None = None, **options: Any) -> None:
        self._embedded = embedded
        super().__init__(*args, **options)

    async def connect(self) -> None:
        """Connect now, and not with the first call. Raises MilvusException on failure."""
        await self.get_server_version()

    async def close(self) -> None:
        """Close the client's connections."""
        await super().close()
        if self._embedded is not None:
            self._embedded.close()

    async def _build_message(self, *read: Any) -> NoReturn:
        _refuse("/elanus/explain")

    async def _post(self, path: str, body: Mapping[str, Any], timeout: float | None = None) -> Any:
        _refuse(path)


@contextmanager
def _explaining_refusal() -> Iterator[None]:
    """Give the server's reason for a refused login, which pymilvus reports as an unavailable server."""
    try:
        yield
    except MilvusException as error:
        cause = error.__cause__
        while isinstance(cause, MilvusException):
            cause = cause.__cause__
        if isinstance(cause, grpc.RpcError) and cause.code() == grpc.StatusCode.UNAUTHENTICATED:
            raise MilvusException(NotAuthenticatedError.code, cause.details()) from cause
        raise


@_explaining_refusal()
def create_client(*args: Any, **options: Any) -> Any:
    """Return a connected `ElanusClient`, or else a `PlainClient`."""
    if (module := load_client("sync_client")) is not None:
        try:
            return module.ElanusClient(*args, **options)
        except IncompatiblePymilvusError as error:
            _fall_back("sync_client", error)
    _refuse_token_source(options)
    return PlainClient(*args, **options)


async def create_async_client(*args: Any, **options: Any) -> Any:
    """Return a connected `AsyncElanusClient`, or else an `AsyncPlainClient`."""
    if (module := await asyncio.to_thread(load_client, "async_client")) is not None:
        try:
            client = module.AsyncElanusClient(*args, **options)
            with _explaining_refusal():
                await client.connect()
        except IncompatiblePymilvusError as error:
            _fall_back("async_client", error)
        else:
            return client
    _refuse_token_source(options)
    client = AsyncPlainClient(*args, **options)
    with _explaining_refusal():
        await client.connect()
    return client


def load_client(name: str) -> Any:
    """Return the module `elanus.client.<name>`, or None if it does not work with the installed pymilvus."""
    if name not in _unusable:
        try:
            return import_module(f"elanus.client.{name}")
        except (AttributeError, ImportError, TypeError) as error:
            _fall_back(name, error)
    return None


def _fall_back(name: str, error: BaseException) -> None:
    is_first = not _unusable
    _unusable.add(name)
    if is_first:
        warnings.warn(
            f"pymilvus {pymilvus.__version__} has changed a private name that Elanus's client uses ({error}). Calls go "
            "through plain pymilvus, which is slower, and `explain` and `why_not` are unavailable. Upgrade Elanus, or "
            "install an earlier pymilvus.",
            RuntimeWarning,
            stacklevel=2,
        )


def _refuse_token_source(options: Mapping[str, Any]) -> None:
    if callable(options.get("token")):
        message = f"with pymilvus {pymilvus.__version__}, token must be a string: upgrade Elanus to pass a function"
        raise MilvusException(UnsupportedError.code, message)


def _refuse(path: str) -> NoReturn:
    message = (
        f"this client cannot call {path} with pymilvus {pymilvus.__version__}: upgrade Elanus, or use the REST API"
    )
    raise MilvusException(UnsupportedError.code, message)
