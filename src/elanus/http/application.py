"""The application interface: gRPC methods by path, and one handler for all other requests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from elanus.http.grpc import Status
from elanus.http.headers import Headers


@dataclass(frozen=True, slots=True)
class Peer:
    """The client of a connection."""

    address: str
    """`host:port`, or `unix:`."""
    is_encrypted: bool = False
    certificate: Mapping[str, Any] | None = None
    """The client certificate as Python's `ssl` decodes it, if one was requested and verified."""
    subject: str = ""
    """The certificate's subject (see `subject_of`), or empty if there is no certificate."""


class GrpcCall(Protocol):
    """The context of a call, as seen by a gRPC method."""

    @property
    def headers(self) -> Headers:
        """The request headers as sent, with lower-case names."""
        ...

    @property
    def peer(self) -> Peer:
        """The client."""
        ...


class GrpcError(Exception):
    """Ends a gRPC call with a status other than OK."""

    def __init__(self, status: Status, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


type UnaryHandler = Callable[[bytes, GrpcCall], Awaitable[bytes]]
type StreamHandler = Callable[[bytes, GrpcCall], AsyncIterator[bytes]]
type Resume = Callable[[UnaryHandler | bytes | GrpcError], None]
"""Ends a deferred call's wait: starts it with this handler, or answers it with this message or status."""


class Deferred(Protocol):
    """A call that waits for its start."""

    def cancel(self) -> None:
        """Withdraw the call, which is then never resumed."""
        ...


@dataclass(frozen=True, slots=True)
class Method:
    """A gRPC method. `handle` is unary, `stream` is server-streaming, and `handle_each` is bidirectional."""

    handle: UnaryHandler | None = None
    stream: StreamHandler | None = None
    runs_to_end: bool = False
    """Whether a started call continues after its client cancels or disconnects."""
    handle_each: Callable[[bytes], bytes] | None = None
    """Returns the response to one request message, without blocking. Any error but GrpcError ends the connection."""
    prepare: Callable[[bytes, GrpcCall], Awaitable[Method]] | None = None
    """Makes a statement of a request on a direct connection: a method whose messages are the arguments of its calls."""
    defer: Callable[[GrpcCall, int, Resume], Deferred | None] | None = field(default=None, kw_only=True)
    """Is offered each HTTP/2 call and its size before `handle`. A call that it takes has no task or timer yet."""


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """A complete plain HTTP request. Header names are in lower case, and `host` is present for HTTP/2 too."""

    method: str
    target: str
    """Path and query, as sent."""
    headers: Headers
    body: bytes
    peer: Peer
    paused_s: float = 0.0
    """How long the body was not read, because of `Site.may_receive`."""


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """A plain HTTP response. The server adds `content-length` and `date`."""

    status: int
    headers: Headers
    body: bytes = b""


type Respond = Callable[[HttpRequest], Awaitable[HttpResponse]]


async def not_found(request: HttpRequest) -> HttpResponse:
    """Respond with 404. This is the default for a gRPC-only server."""
    return HttpResponse(404, ((b"content-type", b"text/plain"),), b"this port speaks gRPC\n")


@dataclass(frozen=True, slots=True)
class Site:
    """Everything that a server serves."""

    methods: Mapping[bytes, Method] = field(default_factory=dict)
    """The gRPC methods by path: `/package.Service/Method`."""
    respond: Respond = not_found
    has_direct_protocol: bool = True
    """Whether a client may upgrade to the protocol of `direct.py`."""
    is_backlogged: Callable[[Peer], bool] = lambda _: False
    """Returns whether so many of a connection's requests wait that it should get no further flow control window."""
    may_receive: Callable[[int], bool] = lambda _: True
    """Returns whether more of a large HTTP/1.1 body may be read, given the size of the earlier incomplete ones."""
