"""Milvus's API on the grpcio server, without REST. It is the tests' reference for `wire.serving.http_server`.

Unknown methods fail with UNIMPLEMENTED, unparsable requests with INTERNAL, and oversized messages with
RESOURCE_EXHAUSTED. Oversized messages are still received up to `RECEIVED_BYTES_MAX`, so that the error can say what to
do; beyond that, gRPC itself rejects them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from functools import partial
from math import inf
from typing import Any, Final

import grpc
import grpc.aio

from elanus.base.limits import REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX
from elanus.base.runtime.interfaces import Runtime
from elanus.model.caller import Caller
from elanus.model.errors import CallerError
from elanus.nodes.protocols.contracts import Frontend
from elanus.wire.dispatch import Observe, Report, too_large
from elanus.wire.proto.messages import SERVICE
from elanus.wire.rpc_table import CALLS
from elanus.wire.serving.addresses import address_in_use, socket_path
from elanus.wire.serving.certificates import Certificates, LoadedCertificate
from elanus.wire.serving.health import CHECK, WATCH, Health
from tests.support.plain_wire import make_dispatcher


def credentials_of(certificates: Certificates) -> Any:
    """Return credentials that follow reloads. gRPC checks for a new certificate on its thread before each handshake."""
    known = certificates.current

    def news() -> Any:
        nonlocal known
        if certificates.current is known:
            return None
        known = certificates.current
        return _configuration(known)

    return grpc.dynamic_ssl_server_credentials(_configuration(known), news, bool(known.authority))


def subject_of(context: Any) -> str:
    """Return the subject of the client's certificate, or "" if it presented none."""
    (subject,) = context.auth_context().get("x509_subject", (b"",))
    return str(subject, "latin-1")


def _configuration(loaded: LoadedCertificate) -> Any:
    return grpc.ssl_server_certificate_configuration([(loaded.key, loaded.certificate)], loaded.authority or None)


CONCURRENT_CALLS_MAX: Final = 16384
RECEIVED_BYTES_MAX: Final = 4 * REQUEST_BYTES_MAX
CONNECTION_GRACE_MS: Final = 600_000
_OPTIONS: Final = (
    ("grpc.max_receive_message_length", RECEIVED_BYTES_MAX),
    ("grpc.max_send_message_length", RESPONSE_BYTES_MAX),
    ("grpc.so_reuseport", 0),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 5000),
    ("grpc.http2.max_ping_strikes", 0),
)


class GrpcServer:
    """A grpcio server for one `Frontend`. Start it once and stop it once."""

    def __init__(
        self,
        frontend: Frontend,
        runtime: Runtime,
        *,
        report: Report,
        observe: Observe,
        connection_age_s_max: float,
        certificates: Certificates | None,
    ) -> None:
        """Create the server.

        A connection older than `connection_age_s_max` (with 10% jitter; 0: never) is closed gracefully, so that clients
        behind a TCP load balancer are redistributed over the current servers.
        """
        self._server: Any = None
        self._connection_age_s_max = connection_age_s_max
        self._runtime = runtime
        self._health = Health()
        self._credentials = None if certificates is None else credentials_of(certificates)
        self._calls = make_dispatcher(frontend, runtime, report=report, observe=observe)
        self._handlers: dict[str, Any] = {
            f"/{SERVICE}/{name}": grpc.unary_unary_rpc_method_handler(partial(self._handle, name))
            for name in self._calls.names
        }
        self._handlers[CHECK] = grpc.unary_unary_rpc_method_handler(self._health.check)
        self._handlers[WATCH] = grpc.unary_stream_rpc_method_handler(self._watch)

    async def start(self, addresses: Sequence[str]) -> tuple[int, ...]:
        """Listen on `host:port` and `unix:/path` addresses and return the bound ports (1 for a path).

        Raises InUseError if an address cannot be bound; nothing is served then.
        """
        options = [*_OPTIONS]
        if self._connection_age_s_max:
            options.append(("grpc.max_connection_age_ms", int(self._connection_age_s_max * 1000)))
            options.append(("grpc.max_connection_age_grace_ms", CONNECTION_GRACE_MS))
        server = grpc.aio.server(options=options, maximum_concurrent_rpcs=CONCURRENT_CALLS_MAX)
        server.add_generic_rpc_handlers((_Dispatch(self._handlers),))
        ports = tuple(_bind(server, address, self._credentials) for address in addresses)
        self._server = server
        await server.start()
        return ports

    async def stop(self, grace_s: float) -> None:
        """Reject new calls, wait up to `grace_s` for those in flight, and cancel the rest.

        Writes whose client has disconnected get the same grace period.
        """
        self._health.stopping.set()
        if self._server is None:
            return
        end_s = self._runtime.clock.monotonic_s() + grace_s
        await self._server.stop(grace_s)
        await self._calls.finish(end_s - self._runtime.clock.monotonic_s())

    async def _handle(self, name: str, data: bytes, context: Any) -> bytes:
        """Handle one call. gRPC cancels this if the client disconnects, but a mutating call runs to completion."""
        if len(data) > REQUEST_BYTES_MAX:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, too_large(len(data)))
        answering = self._calls.handle_bytes(name, data, self._caller(context))
        try:
            response = await (self._calls.run_shielded(name, answering) if CALLS[name].mutates else answering)
        except CallerError as error:
            await context.abort(grpc.StatusCode[error.grpc_status], error.message)
            raise AssertionError("abort raises") from error
        if response is None:
            await context.abort(grpc.StatusCode.INTERNAL, "the request cannot be parsed")
            raise AssertionError("abort raises")
        return response

    def _caller(self, context: Any) -> Caller:
        sent = dict(context.invocation_metadata() or ())
        remaining_s = context.time_remaining()
        return Caller(
            database=str(sent.get("dbname", "")),
            authorization=str(sent.get("authorization", "")),
            traceparent=str(sent.get("traceparent", "")),
            address=context.peer(),
            certificate=subject_of(context) if self._credentials else "",
            deadline_s=inf if remaining_s is None else self._runtime.clock.monotonic_s() + remaining_s,
        )

    async def _watch(self, data: bytes, context: Any) -> AsyncIterator[bytes]:
        async for state in self._health.watch(data, context):
            yield state


class _Dispatch(grpc.GenericRpcHandler):
    """Looks up a call's handler by path. For None, gRPC returns UNIMPLEMENTED."""

    def __init__(self, handlers: dict[str, Any]) -> None:
        self._handlers = handlers

    def service(self, handler_call_details: Any) -> Any:
        return self._handlers.get(handler_call_details.method)


def _bind(server: Any, address: str, credentials: Any) -> int:
    is_encrypted = not socket_path(address) and credentials is not None
    try:
        port = int(server.add_secure_port(address, credentials) if is_encrypted else server.add_insecure_port(address))
    except RuntimeError as error:
        raise address_in_use(address) from error
    if not port:
        raise address_in_use(address)
    return port
