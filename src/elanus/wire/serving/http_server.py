"""Milvus's gRPC and REST APIs on one port, served by `elanus.http`."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Final

from google.protobuf.message import DecodeError

from elanus import __version__
from elanus.base.errors import ElanusError
from elanus.base.limits import REQUEST_BYTES_MAX
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import Events
from elanus.http.application import GrpcCall, GrpcError, Method, Peer, Resume, Site
from elanus.http.grpc import Status
from elanus.http.limits import HttpLimits
from elanus.http.server import Server
from elanus.model.errors import CallerError
from elanus.nodes.protocols.backup import Backups
from elanus.nodes.protocols.contracts import Frontend
from elanus.wire.auth.authenticate import caller_of
from elanus.wire.auth.read_only import WriteGuard
from elanus.wire.convert.statements import CODECS
from elanus.wire.dispatch import (
    DeferredRead,
    Gate,
    Observe,
    ReadOutcome,
    Report,
    RpcDispatcher,
    is_deferrable,
    too_large,
)
from elanus.wire.proto.messages import SERVICE
from elanus.wire.rest.dispatch import RestDispatcher
from elanus.wire.rpc_table import CALLS
from elanus.wire.serving import reflection
from elanus.wire.serving.addresses import address_in_use, socket_path
from elanus.wire.serving.backup_http import BACKUP_TARGETS, BackupDispatcher
from elanus.wire.serving.certificates import Certificates
from elanus.wire.serving.health import CHECK, WATCH, Health
from elanus.wire.serving.shared_secret import require_token
from elanus.wire.statements import Statement
from elanus.wire.telemetry.audit import AuditLog
from elanus.wire.telemetry.observer import RequestObserver

CONNECTIONS_SHARE: Final = 0.75


def connections_max() -> int:
    """Return a limit on a port's connections that leaves descriptors for data files; 0 if none is needed."""
    return int(CONNECTIONS_SHARE * (SYSTEM.descriptors_max() or 0))


class HttpServer:
    """The listener for Milvus clients. Start it once and stop it once."""

    def __init__(
        self,
        frontend: Frontend,
        runtime: Runtime,
        *,
        report: Report,
        observe: Observe,
        gate: Gate | None,
        observer: RequestObserver | None,
        audit: AuditLog | None,
        certificates: Certificates | None,
        token: str,
        reader_token: str,
        is_read_only: bool,
        backups: Backups | None,
        has_console: bool,
        is_grpc_only: bool,
        connection_age_s_max: float,
        web_origins: frozenset[str],
        events: Events,
    ) -> None:
        """Create the server.

        `gate` checks every call. `certificates` require TLS, except on Unix sockets. If `token` is set, every request
        must carry it or `reader_token`. Writes are refused with the latter, and always if `is_read_only`. `backups`
        serves `elanus backup` and `elanus restore`. `is_grpc_only` leaves only Milvus's gRPC methods and the health
        check. A connection older than `connection_age_s_max` (with 10% jitter; 0: never) is closed gracefully, so that
        clients behind a TCP load balancer are redistributed. See `rest.origin_check` for `web_origins`.
        """
        guard = (
            WriteGuard(is_read_only=is_read_only, reader_token=reader_token) if is_read_only or reader_token else None
        )
        self.calls = RpcDispatcher(
            frontend,
            runtime,
            report=report,
            observe=observe,
            gate=gate,
            observer=observer,
            check_write=guard,
            audit=audit,
            events=events,
        )
        self._reader_token = reader_token
        self.certificates = certificates
        self.token = token
        self.backups = backups
        self.has_console = has_console
        self._runtime = runtime
        self._is_grpc_only = is_grpc_only
        self._connection_age_s_max = connection_age_s_max
        self._web_origins = web_origins
        self._health = Health()
        self._server: Server | None = None

    def _build_site(self) -> Site:
        runtime, calls, allowed = self._runtime, self.calls, self._web_origins
        methods = {
            f"/{SERVICE}/{name}".encode(): Method(
                partial(self._handle, name),
                runs_to_end=CALLS[name].mutates,
                prepare=partial(self._prepare, name) if name in CODECS else None,
                defer=partial(self._defer, name) if is_deferrable(name) else None,
            )
            for name in calls.names
        }
        methods[CHECK.encode()] = Method(self._health.check)
        methods[WATCH.encode()] = Method(stream=self._health.watch)
        if self._is_grpc_only:
            return Site(methods, has_direct_protocol=False)
        methods |= dict.fromkeys(reflection.PATHS, Method(handle_each=reflection.respond))
        if self.backups is None:
            return Site(methods, lambda request: self._rest.respond(request))
        backups = BackupDispatcher(runtime, calls, self.backups, allowed)
        return Site(
            methods, lambda request: (backups if request.target in BACKUP_TARGETS else self._rest).respond(request)
        )

    @cached_property
    def _rest(self) -> RestDispatcher:
        """Created on first use, since an embedded store's helper imports the REST API only then."""
        allowed, has_console = self._web_origins, self.has_console
        return RestDispatcher(self._runtime, self.calls, version=__version__, allowed=allowed, has_console=has_console)

    async def start(self, addresses: Sequence[str], *, shares_port: bool = False) -> tuple[int, ...]:
        """Listen on `host:port` and `unix:/path` addresses and return the bound ports (1 for a path).

        With `shares_port`, other processes may listen on the same ports. Raises InUseError if an address cannot be
        bound.
        """
        site = require_token(self._build_site(), self.token, self._reader_token) if self.token else self._build_site()
        site = replace(site, is_backlogged=self._is_backlogged, may_receive=self._runtime.memory.may_receive)
        limits = HttpLimits(request_bytes_max=REQUEST_BYTES_MAX, too_large=too_large, connections_max=connections_max())
        self._server = server = Server(site, report=self.calls.report, limits=limits)
        server.set_clock(lambda: self._runtime.clock.now_ms() / 1000)
        if self._connection_age_s_max:
            server.limit_age(self._connection_age_s_max, self._runtime.random.uniform)
        return tuple([await self._listen(server, address, shares_port) for address in addresses])

    def _is_backlogged(self, peer: Peer) -> bool:
        return self._runtime.calls.is_over_share((peer.address, id(peer)))

    async def _listen(self, server: Server, address: str, shares_port: bool) -> int:
        path, certificates = socket_path(address), self.certificates
        try:
            if path:
                await server.listen_at(path)
                return 1
            host, _, port = address.rpartition(":")
            tls = None if certificates is None else lambda: certificates.current.context
            return await server.listen(host.strip("[]"), int(port), tls=tls, shares_port=shares_port)
        except OSError as error:
            raise address_in_use(address) from error

    def has_calls(self) -> bool:
        """Return whether a client's call is in flight."""
        return self._server is not None and self._server.has_requests()

    def set_shedding(self, is_shedding: bool) -> None:
        """Set whether clients should go elsewhere. If so, close the present connections gracefully."""
        self._health.is_shedding = is_shedding
        if is_shedding and self._server is not None:
            self._server.retire_connections()

    async def stop(self, grace_s: float) -> None:
        """Reject new calls, wait up to `grace_s` for those in flight, and cancel the rest."""
        self._health.stopping.set()
        if self._server is not None:
            await self._server.stop(grace_s)
        if self.calls.audit is not None:
            await self.calls.audit.close()

    def _handle(self, name: str, data: bytes, call: GrpcCall) -> Awaitable[bytes]:
        caller = caller_of(call.headers, call.peer, self._runtime.clock.monotonic_s())
        return _respond(self.calls.handle_bytes(name, data, caller))

    def _defer(self, name: str, call: GrpcCall, size_bytes: int, resume: Resume) -> DeferredRead | None:
        if not self._runtime.calls.is_busy():
            return None
        caller = caller_of(call.headers, call.peer, self._runtime.clock.monotonic_s())
        return self.calls.defer_read(name, caller, size_bytes, partial(_resume_read, resume))

    async def _prepare(self, name: str, message: bytes, call: GrpcCall) -> Method:
        caller = caller_of(call.headers, call.peer, self._runtime.clock.monotonic_s())
        try:
            await self.calls.identify(caller, name)  # Only a known user may make the server store something.
            statement = Statement(self.calls, self._runtime, name, message, caller)
        except (ElanusError, DecodeError) as error:
            raise GrpcError(Status.INVALID_ARGUMENT, f"the call cannot be prepared: {error}") from error
        return Method(
            lambda arguments, _: _respond(statement.run(arguments)),
            runs_to_end=CALLS[name].mutates,
        )


def _resume_read(resume: Resume, outcome: ReadOutcome) -> None:
    if isinstance(outcome, bytes):
        resume(outcome)
    elif isinstance(outcome, CallerError):
        resume(_to_grpc_error(outcome))
    else:
        resume(lambda data, _: _respond(outcome(data)))


def _to_grpc_error(error: CallerError) -> GrpcError:
    return GrpcError(Status[error.grpc_status], error.message)


async def _respond(handling: Awaitable[bytes | None]) -> bytes:
    try:
        response = await handling
    except CallerError as error:
        raise _to_grpc_error(error) from error
    if response is None:
        raise GrpcError(Status.INTERNAL, "the request cannot be parsed")
    return response
