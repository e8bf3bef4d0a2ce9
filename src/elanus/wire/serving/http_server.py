"""Milvus's gRPC and REST APIs on one port, served by `elanus.http`."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from elanus import __version__
from elanus.base.limits import REQUEST_BYTES_MAX
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.http.application import GrpcCall, GrpcError, HttpRequest, HttpResponse, Method, Site
from elanus.http.grpc import Status
from elanus.http.limits import HttpLimits
from elanus.http.server import Server
from elanus.model.errors import CallerError
from elanus.nodes.protocols.backup import Backups
from elanus.nodes.protocols.contracts import Frontend
from elanus.wire.auth.authenticate import caller_of
from elanus.wire.dispatch import Gate, Observe, Report, RpcDispatcher, too_large
from elanus.wire.proto.messages import SERVICE
from elanus.wire.rest.dispatch import RestDispatcher
from elanus.wire.rpc_table import CALLS
from elanus.wire.serving import reflection
from elanus.wire.serving.addresses import address_in_use, socket_path
from elanus.wire.serving.backup_http import BACKUP_TARGETS, BackupDispatcher
from elanus.wire.serving.certificates import Certificates
from elanus.wire.serving.health import CHECK, WATCH, Health
from elanus.wire.serving.shared_secret import require_token
from elanus.wire.telemetry.observer import RequestObserver

CONNECTIONS_SHARE: Final = 0.75


def connections_max() -> int:
    """Return a limit on a port's connections that leaves descriptors for data files; 0 if none is needed."""
    return int(CONNECTIONS_SHARE * (SYSTEM.descriptors_max() or 0))


class HttpServer:
    """Like `GrpcServer`, but also serves REST. Start it once and stop it once."""

    def __init__(
        self,
        frontend: Frontend,
        runtime: Runtime,
        *,
        report: Report,
        observe: Observe,
        connection_age_s_max: float = 0.0,
        web_origins: frozenset[str] = frozenset(),
    ) -> None:
        """Create the server. See `GrpcServer` for `connection_age_s_max` and `rest.origin_check` for `web_origins`."""
        self._runtime = runtime
        self._calls = RpcDispatcher(frontend, runtime, report=report, observe=observe)
        self._connection_age_s_max = connection_age_s_max
        self._health = Health()
        self._tls: Callable[[], ssl.SSLContext] | None = None
        methods = {
            f"/{SERVICE}/{name}".encode(): Method(partial(self._handle, name), runs_to_end=CALLS[name].mutates)
            for name in self._calls.names
        }
        methods[CHECK.encode()] = Method(self._health.check)
        methods[WATCH.encode()] = Method(stream=self._health.watch)
        methods |= dict.fromkeys(reflection.PATHS, Method(handle_each=reflection.respond))
        rest = RestDispatcher(runtime, self._calls, version=__version__, allowed=web_origins)
        limits = HttpLimits(request_bytes_max=REQUEST_BYTES_MAX, too_large=too_large, connections_max=connections_max())
        self._rest = rest
        self._backups: BackupDispatcher | None = None
        self._allowed = web_origins
        self._site = Site(methods, self._respond)
        self._create_server = partial(Server, report=report, limits=limits)
        self._server = self._create_server(self._site)

    def require_token(self, token: str) -> None:
        """Refuse every request that does not carry this token. Call this before `start`."""
        self._server = self._create_server(require_token(self._site, token))

    def encrypt(self, certificates: Certificates) -> None:
        """Require TLS, except on Unix sockets. Call this before `start`."""
        self._tls = lambda: certificates.current.context

    def control_access(self, gate: Gate) -> None:
        """Check every call with this gate. Call this before `start`."""
        self._calls.gate = gate

    def observe_with(self, observer: RequestObserver) -> None:
        """Report every call to this observer. Call this before `start`."""
        self._calls.observer = observer

    def offer_console(self) -> None:
        """Also serve the web console. Call this before `start`."""
        self._rest.offer_console()

    def offer_backups(self, backups: Backups) -> None:
        """Also serve `elanus backup` and `elanus restore`. Call this before `start`."""
        self._backups = BackupDispatcher(self._runtime, self._calls, backups, self._allowed)

    async def _respond(self, request: HttpRequest) -> HttpResponse:
        """Handle a request that is not gRPC."""
        if self._backups is not None and request.target in BACKUP_TARGETS:
            return await self._backups.respond(request)
        return await self._rest.respond(request)

    async def start(self, addresses: Sequence[str], *, shares_port: bool = False) -> tuple[int, ...]:
        """Listen on `host:port` and `unix:/path` addresses and return the bound ports (1 for a path).

        With `shares_port`, other processes may listen on the same ports. Raises InUseError if an address cannot be
        bound.
        """
        self._server.set_clock(lambda: self._runtime.clock.now_ms() / 1000)
        if self._connection_age_s_max:
            self._server.limit_age(self._connection_age_s_max, self._runtime.random.uniform)
        return tuple([await self._listen(address, shares_port) for address in addresses])

    async def _listen(self, address: str, shares_port: bool) -> int:
        path = socket_path(address)
        try:
            if path:
                await self._server.listen_at(path)
                return 1
            host, _, port = address.rpartition(":")
            host = host.strip("[]")
            return await self._server.listen(host, int(port), tls=self._tls, shares_port=shares_port)
        except OSError as error:
            raise address_in_use(address) from error

    async def stop(self, grace_s: float) -> None:
        """Reject new calls, wait up to `grace_s` for those in flight, and cancel the rest."""
        self._health.stopping.set()
        await self._server.stop(grace_s)

    async def _handle(self, name: str, data: bytes, call: GrpcCall) -> bytes:
        caller = caller_of(call.headers, call.peer, self._runtime.clock.monotonic_s())
        try:
            response = await self._calls.handle_bytes(name, data, caller)
        except CallerError as error:
            raise GrpcError(Status[error.grpc_status], error.message) from error
        if response is None:
            raise GrpcError(Status.INTERNAL, "the request cannot be parsed")
        return response
