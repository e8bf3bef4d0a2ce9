"""What a server serves: gRPC methods by their path, and one function for every other request."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

from elanus.http.grpc import Status
from elanus.http.headers import Headers


@dataclass(frozen=True, slots=True)
class Peer:
    """Who is at the other end of a connection."""

    address: str
    """`host:port`, or `unix:`."""
    is_encrypted: bool = False
    certificate: Mapping[str, Any] | None = None
    """The client's, as Python's `ssl` tells it, where one was asked for and verified."""
    subject: str = ""
    """Of that certificate, see `subject_of`; empty: there is none."""


class GrpcCall(Protocol):
    """What a gRPC method may ask about the call it answers."""

    @property
    def headers(self) -> Headers:
        """Names and values as sent; names are in lower case."""
        ...

    @property
    def peer(self) -> Peer:
        """Who calls."""
        ...


class GrpcError(Exception):
    """Ends a gRPC call with a status other than OK."""

    def __init__(self, status: Status, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


UnaryHandler: TypeAlias = Callable[[bytes, GrpcCall], Awaitable[bytes]]
StreamHandler: TypeAlias = Callable[[bytes, GrpcCall], AsyncIterator[bytes]]


@dataclass(frozen=True, slots=True)
class Method:
    """A gRPC method with one request: `answer` gives one message, `stream` any number of them."""

    answer: UnaryHandler | None = None
    stream: StreamHandler | None = None
    runs_to_end: bool = False
    """Whether a call that has begun goes on when its client gives up or goes away."""


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """A plain HTTP request, whole. Header names are in lower case; `host` is among them for HTTP/2 too."""

    method: str
    target: str
    """Path and query, as sent."""
    headers: Headers
    body: bytes
    peer: Peer


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """Its answer. `content-length` and `date` are added."""

    status: int
    headers: Headers = ()
    body: bytes = b""


Respond: TypeAlias = Callable[[HttpRequest], Awaitable[HttpResponse]]


async def nothing_here(request: HttpRequest) -> HttpResponse:
    """For a server that speaks gRPC alone."""
    return HttpResponse(404, ((b"content-type", b"text/plain"),), b"this port speaks gRPC\n")


@dataclass(frozen=True, slots=True)
class Site:
    """All that a server answers."""

    methods: Mapping[bytes, Method] = field(default_factory=dict)
    """By path: `/package.Service/Method`."""
    respond: Respond = nothing_here
