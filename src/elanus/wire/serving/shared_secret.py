"""Restricts a whole site to clients that know one secret: the embedded server on a loopback port."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Awaitable, Callable
from dataclasses import replace
from hmac import compare_digest
from typing import Final

from elanus.http.application import GrpcCall, GrpcError, HttpRequest, HttpResponse, Method, Site
from elanus.http.grpc import Status
from elanus.http.headers import Headers

REFUSAL: Final = "this embedded server needs its secret: use the URI from elanus.address(), and pass no other token"


def require_token(site: Site, token: str, *others: str) -> Site:
    """Return the site's unary methods and routes, for requests that carry one of the tokens (`user:secret`)."""
    forms: list[bytes] = []
    for plain in map(str.encode, filter(None, (token, *others))):
        forms += (b64encode(plain), b"Basic " + b64encode(plain), b"Bearer " + plain)

    def is_admitted(headers: Headers) -> bool:
        return any(compare_digest(value, form) for name, value in headers if name == b"authorization" for form in forms)

    def guarded[T](handler: Callable[[bytes, GrpcCall], Awaitable[T]]) -> Callable[[bytes, GrpcCall], Awaitable[T]]:
        async def checked(data: bytes, call: GrpcCall) -> T:
            if not is_admitted(call.headers):
                raise GrpcError(Status.UNAUTHENTICATED, REFUSAL)
            return await handler(data, call)

        return checked

    async def respond(request: HttpRequest) -> HttpResponse:
        if not is_admitted(request.headers):
            headers = ((b"content-type", b"text/plain"), (b"www-authenticate", b'Basic realm="elanus"'))
            return HttpResponse(401, headers, REFUSAL.encode())
        return await site.respond(request)

    methods = {
        path: Method(
            guarded(method.handle), runs_to_end=method.runs_to_end, prepare=method.prepare and guarded(method.prepare)
        )
        for path, method in site.methods.items()
        if method.handle is not None
    }
    return replace(site, methods=methods, respond=respond)
