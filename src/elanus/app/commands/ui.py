"""`elanus ui`: serves the web console on loopback, and forwards its REST calls to an embedded store's server.

The store is private to its user, but any local user can connect to a port. So the command prints a link with a token,
which the page exchanges, once, for the key that every call must carry. The link may then safely remain in a process
list, a terminal or the browser's history.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import secrets
import socket
import sys
import traceback
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from elanus import __version__
from elanus.app.commands.browser import open_in_browser
from elanus.app.commands.terminal import write_output
from elanus.app.embedded_link import HelperLink, link_to, store_directory
from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.limits import REQUEST_BYTES_MAX
from elanus.base.platform import SYSTEM
from elanus.base.platform.ports import check_unanswered
from elanus.client.endpoint import Endpoint, exchange
from elanus.http.application import HttpRequest, HttpResponse, Site
from elanus.http.limits import HttpLimits
from elanus.http.server import Server
from elanus.model.errors import NotAuthenticatedError
from elanus.wire.console import assets
from elanus.wire.rest.origin_check import refusal
from elanus.wire.serving.addresses import address_in_use

_HOST: Final = "127.0.0.1"
_TOKEN_PATH: Final = "/ui/token"
_CONFIG: Final = assets.PageConfig(__version__, "token")
_RETURNED_HEADERS: Final = ("content-type", "content-disposition", "x-content-type-options")


def run(args: argparse.Namespace) -> None:
    """Serve until Ctrl-C. Raises InUseError if the port is taken, or `elanus serve` has the store."""
    with contextlib.closing(link_to(args.directory)) as link:
        link.ensure()
        asyncio.run(_serve(ConsoleGateway(link), args))


async def _serve(gateway: ConsoleGateway, args: argparse.Namespace) -> None:
    limits = HttpLimits(request_bytes_max=REQUEST_BYTES_MAX)
    server = Server(Site(respond=gateway.respond), report=traceback.print_exception, limits=limits)
    try:
        check_unanswered(_HOST, args.port)
        port = await server.listen(_HOST, args.port)
    except OSError as error:
        raise address_in_use(f"{_HOST}:{args.port}") from error
    stopped = asyncio.Event()
    unwatch = SYSTEM.watch_stop_signals(asyncio.get_running_loop(), stopped.set)
    link = f"http://{_HOST}:{port}{assets.PREFIX}#token={gateway.token}"
    write_output(f"The console of {store_directory(args.directory)} is at {link}\n")
    write_output("The link works once. Ctrl-C stops the console.\n")
    sys.stdout.flush()
    if not args.no_browser:
        open_in_browser(link)
    await stopped.wait()
    unwatch()
    await server.stop(0.0)


class ConsoleGateway:
    """Responds to the browser: with the page's files to anybody, and with the store's answers to the key's holder."""

    def __init__(self, link: HelperLink) -> None:
        self._link = link
        self.token = secrets.token_urlsafe()
        """Empty once it has been exchanged."""
        self._key = secrets.token_urlsafe()

    async def respond(self, request: HttpRequest) -> HttpResponse:
        """Handle one request of the browser."""
        headers = dict(request.headers)
        if reason := refusal(headers, request.peer, frozenset()):
            return _json(403, code=ElanusError.code, message=reason)
        path = request.target.partition("?")[0]
        if request.method == "GET" and assets.is_page(path):
            return assets.respond(path, headers, _CONFIG)
        if request.method == "POST" and path == _TOKEN_PATH and self._redeem(request.body):
            return _json(200, code=0, data={"key": self._key})
        if not secrets.compare_digest(headers.get(b"authorization", b""), f"Bearer {self._key}".encode()):
            return _json(401, code=NotAuthenticatedError.code, message="open a new link from `elanus ui`")
        try:
            return await self._forward(request, headers)
        except (ElanusError, OSError) as error:
            return _json(503, code=UnavailableError.code, message=f"the store's server does not respond: {error}")

    def _redeem(self, body: bytes) -> bool:
        """Return whether the body has the token, which is then spent."""
        try:
            sent = msgspec.json.decode(body, type=dict[str, str]).get("token", "")
        except msgspec.DecodeError, UnicodeError:
            return False
        if not self.token or not secrets.compare_digest(sent.encode(), self.token.encode()):
            return False
        self.token = ""
        return True

    async def _forward(self, request: HttpRequest, headers: Mapping[bytes, bytes]) -> HttpResponse:
        await asyncio.to_thread(self._link.ensure)
        endpoint = self._link.endpoint
        sent = {"Host": "localhost", "Content-Length": str(len(request.body))}
        sent["Request-Timeout"] = headers.get(b"request-timeout", b"").decode("latin-1")
        if endpoint.token:
            sent["Authorization"] = f"Bearer {endpoint.token}"
        with Endpoint(endpoint.target, uses_proxy=False).open(None) as opened:
            try:
                return await asyncio.to_thread(_exchange, opened, request, sent)
            finally:
                # If the browser has left, this wakes the thread and cancels the call.
                with contextlib.suppress(OSError):
                    opened.shutdown(socket.SHUT_RDWR)


def _exchange(opened: socket.socket, request: HttpRequest, headers: dict[str, str]) -> HttpResponse:
    with exchange(opened, f"{request.method} {request.target}", headers, request.body) as response:
        forwarded = [
            (name.encode(), value.encode()) for name in _RETURNED_HEADERS if (value := response.getheader(name))
        ]
        return HttpResponse(response.status, tuple(forwarded), response.read())


def _json(status: int, **members: Any) -> HttpResponse:
    return HttpResponse(status, ((b"content-type", b"application/json"),), msgspec.json.encode(members))
