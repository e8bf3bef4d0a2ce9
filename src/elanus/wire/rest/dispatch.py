"""Dispatches REST requests: origin check, routing, timeout and error responses.

As in Milvus, an API error has HTTP status 200 and a Milvus code. Other statuses are for authentication, permission,
routing and timeout failures.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

import msgspec

from elanus.base.errors import MESSAGE_CHARACTERS_MAX, ElanusError, abbreviate
from elanus.base.lru import LruCache
from elanus.base.process.memory_budget import Purpose
from elanus.base.process.worker_pool import WorkerPool
from elanus.base.runtime.interfaces import Runtime
from elanus.http.application import HttpRequest, HttpResponse
from elanus.http.headers import Headers
from elanus.model.caller import Caller
from elanus.model.errors import CallerError, NotAuthenticatedError
from elanus.quotas.errors import RateLimitError
from elanus.wire.auth.login_failure import LoginFailure
from elanus.wire.console import assets
from elanus.wire.dispatch import RpcDispatcher
from elanus.wire.request_size import claim_decoding, claim_write, estimate_json_bytes
from elanus.wire.rest import bodies, version1
from elanus.wire.rest.administration import RestHandler
from elanus.wire.rest.caller import RestCaller, RestResponse
from elanus.wire.rest.checked_members import choose_check
from elanus.wire.rest.docs_page import PAGE, POLICY
from elanus.wire.rest.elanus_paths import ELANUS_PATHS, ELANUS_PREFIX
from elanus.wire.rest.openapi import document
from elanus.wire.rest.origin_check import OriginCheck
from elanus.wire.rest.parse_body import body_of
from elanus.wire.rest.paths import PATHS, UNSERVED
from elanus.wire.rest.row_edits import EditBody
from elanus.wire.rest.row_policies import as_principal
from elanus.wire.status import INTERNAL_CODE, INTERNAL_TEXT

TIMED_OUT: Final = 10001
LIMITED: Final = 1807
TIMEOUT_S: Final = 30.0
TIMEOUT_S_MAX: Final = 3600.0
LOGGED_MEMBERS_MAX: Final = 256
"""An ignored member of a route is logged once, as long as it is among this many."""
_EDIT_BODIES: Final = (bodies.DeleteBody, version1.DeleteBody, EditBody)
_VERSION_2: Final = "/v2/vectordb/"
_VERSION_1: Final = "/v1/vector/"
_JSON: Final[Headers] = ((b"content-type", b"application/json; charset=utf-8"), (b"x-content-type-options", b"nosniff"))
_HEADERS: Final = (
    b"authorization, content-type, db-name, request-timeout, accept-type-allow-int64, traceparent, tracestate"
)


class RestDispatcher:
    """Serves the REST API and its documentation pages and the console."""

    def __init__(
        self,
        runtime: Runtime,
        calls: RpcDispatcher,
        *,
        version: str,
        allowed: frozenset[str],
        has_console: bool = False,
    ) -> None:
        """Create the dispatcher. `allowed` has the permitted web origins and host names; see `origin_check`."""
        self.runtime = runtime
        self._calls = calls
        self._version = version
        self._allowed = allowed
        self._origins = OriginCheck(calls, allowed)
        self._logged_members: LruCache[tuple[str, str], bool] = LruCache(LOGGED_MEMBERS_MAX)
        self.console_workers = WorkerPool(runtime) if has_console else None
        """Runs the jobs of the web console; None if there is no console."""

    async def respond(self, request: HttpRequest) -> HttpResponse:
        headers = dict(request.headers)
        if reason := await self._origins.find_refusal(headers, request.peer):
            return _error_response(403, 65535, reason)
        shared = self._cors_headers(headers)
        if request.method == "OPTIONS":
            return HttpResponse(204, shared)
        response = await self._route(request, headers)
        return HttpResponse(response.status, (*response.headers, *shared), response.body)

    def _cors_headers(self, headers: Mapping[bytes, bytes]) -> Headers:
        """Return the CORS headers for a request from an allowed origin."""
        origin = headers.get(b"origin", b"")
        if origin.decode("latin-1") not in self._allowed and "*" not in self._allowed:
            return ()
        return (
            (b"access-control-allow-origin", origin or b"*"),
            (b"access-control-allow-methods", b"GET, POST, OPTIONS"),
            (b"access-control-allow-headers", _HEADERS),
            (b"vary", b"origin"),
        )

    async def _route(self, request: HttpRequest, headers: Mapping[bytes, bytes]) -> HttpResponse:
        try:
            parts = urlsplit(request.target)
        except ValueError:
            return _error_response(400, 65535, "the request's target is not a URL")
        path, found, data = parts.path, None, request.body
        if request.method == "POST" and path.startswith(_VERSION_2):
            name = path.removeprefix(_VERSION_2)
            found = PATHS.get(name) or UNSERVED.get(name)
        elif request.method == "POST" and path.startswith(ELANUS_PREFIX):
            if route := ELANUS_PATHS.get(path.removeprefix(ELANUS_PREFIX)):
                found = route.body, route.handler
        elif path.startswith(_VERSION_1):
            name = path.removeprefix(_VERSION_1)
            found = (version1.POST_PATHS if request.method == "POST" else version1.GET_PATHS).get(name)
            if request.method == "GET":
                data = msgspec.json.encode(dict(parse_qsl(parts.query)))
        elif request.method == "GET" and self.console_workers is not None and assets.is_page(path):
            config = assets.PageConfig(self._version, "none" if self._calls.gate is None else "password")
            return await self.runtime.compute.run_io(assets.respond, path, headers, config)
        elif request.method == "GET" and path == "/openapi.json":
            return HttpResponse(200, _JSON, document(self._version))
        elif request.method == "GET" and path == "/docs":
            kind = (b"content-type", b"text/html; charset=utf-8")
            return HttpResponse(200, (kind, (b"content-security-policy", POLICY)), PAGE)
        if found is None:
            return HttpResponse(404, ((b"content-type", b"text/plain"),), b"404 page not found")
        sender = self._sender(request, headers)
        response = await self._respond(path, found, data, sender, headers, parts.query, request.paused_s)
        if isinstance(response, HttpResponse):
            if response.status == 401 and self._calls.observer is not None:
                self._calls.observer.report_unauthenticated(path, sender)
            return response
        if path.startswith(_VERSION_1):
            return HttpResponse(200, _JSON, version1.response_of(response))
        return HttpResponse(
            200,
            _JSON,
            msgspec.json.encode(response if isinstance(response, RestResponse) else RestResponse(data=response)),
        )

    def _sender(self, request: HttpRequest, headers: Mapping[bytes, bytes]) -> Caller:
        return Caller(
            database=headers.get(b"db-name", b"").decode("latin-1"),
            authorization=headers.get(b"authorization", b"").decode("latin-1"),
            traceparent=headers.get(b"traceparent", b"").decode("latin-1"),
            tracestate=headers.get(b"tracestate", b"").decode("latin-1"),
            address=request.peer.address,
            connection_id=id(request.peer),
            certificate=request.peer.subject,
            deadline_s=self.runtime.clock.monotonic_s() + _seconds(headers),
        )

    async def _respond(
        self,
        path: str,
        found: tuple[type, RestHandler],
        data: bytes,
        sender: Caller,
        headers: Mapping[bytes, bytes],
        query: str = "",
        paused_s: float = 0.0,
    ) -> Any:
        """Run the route's handler and return its result, or an error response."""
        caller = RestCaller(
            partial(self._calls.handle, sender),
            partial(self._calls.handle_message, sender),
            self.runtime.compute,
            len(data),
            sender.database,
            headers.get(b"accept-type-allow-int64", b"true").lower() not in (b"false", b"f", b"0"),
            partial(self._calls.handle_call, sender),
            workers=self.console_workers,
            timeout_s=_seconds(headers),
            idempotency_key=headers.get(b"idempotency-key", b"").decode("latin-1"),
            claim=partial(claim_decoding, self.runtime),
        )

        async def response() -> Any:
            kind, answering = found
            await self._calls.identify(sender, path)
            is_own = path.startswith(ELANUS_PREFIX)
            check = choose_check(path, is_own=is_own)
            if check is not None and query:
                check.check_query(parse_qsl(query, keep_blank_values=True))
            with await self._claim_body(kind, data, paused_s):
                body = await caller.converted(len(data), body_of, kind, data, check)
                warnings = self._warn_of_members(path, check.ignored) if check is not None and is_own else []
                result = await answering(as_principal(caller, body), body)
            if warnings and not isinstance(result, HttpResponse):
                return RestResponse(data=result, warnings=warnings)
            return result

        try:
            return await self.runtime.tasks.timeout(_seconds(headers), response())
        except TimeoutError:
            return _error_response(408, TIMED_OUT, "request timeout")
        except NotAuthenticatedError as error:
            reason = f": {error.message}" if isinstance(error, LoginFailure) and error.is_genuine else ""
            return _error_response(401, error.code, f"user hasn't authenticated{reason}")
        except CallerError as error:
            return _error_response(403, error.code, error.message)
        except RateLimitError as error:
            return _error_response(200, LIMITED, f"request is rejected by limiter, error: {error.message}")
        except ElanusError as error:
            error.__traceback__ = None  # Its frames hold the request in a reference cycle.
            return _error_response(200, error.code, error.message)
        except Exception as error:
            self._calls.report(error)
            return _error_response(500, INTERNAL_CODE, INTERNAL_TEXT)

    async def _claim_body(self, kind: type, data: bytes, paused_s: float) -> AbstractContextManager[None]:
        if issubclass(kind, bodies.InsertBody):
            return await claim_write(self.runtime, data, Purpose.ROWS, paused_s)
        if issubclass(kind, _EDIT_BODIES):
            return await claim_write(self.runtime, data, Purpose.EDIT, paused_s)
        return await claim_decoding(self.runtime, data, estimate_json_bytes)

    def _warn_of_members(self, path: str, ignored: list[str]) -> list[str]:
        """Log the ignored members that are new, and return the reply's warnings."""
        for name in ignored:
            if not self._logged_members.peek((path, name)):
                self._logged_members.put((path, name), True)
                self._calls.events.warning("rest.member_ignored", route=path, member=name)
        return [f"the unknown member {name} was ignored" for name in ignored]


def _seconds(headers: Mapping[bytes, bytes]) -> float:
    try:
        requested = float(headers.get(b"request-timeout", b""))
    except ValueError:
        return TIMEOUT_S
    return min(requested, TIMEOUT_S_MAX) if requested > 0 else TIMEOUT_S


def _error_response(status: int, code: int, message: str) -> HttpResponse:
    body = {"code": code, "message": abbreviate(message, MESSAGE_CHARACTERS_MAX)}
    return HttpResponse(status, _JSON, msgspec.json.encode(body))
