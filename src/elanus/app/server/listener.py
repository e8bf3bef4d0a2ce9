"""Creates the listener for Milvus clients from the settings."""

from __future__ import annotations

from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Final, TypeAlias

from elanus.app.config.settings import ServerSettings
from elanus.app.server.process import Host
from elanus.base.platform import SYSTEM
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.nodes.proxy.proxy import Proxy
from elanus.wire.serving.certificates import CertificateError, CertificateFiles, Certificates
from elanus.wire.serving.http_server import HttpServer

if TYPE_CHECKING:
    from elanus.wire.serving.grpc_server import GrpcServer

ClientServer: TypeAlias = "HttpServer | GrpcServer"

GRPC_SERVER: Final = "elanus.wire.serving.grpc_server"
"""Imported only if the settings select it, so that other servers do not pay for loading gRPC."""
CERTIFICATE_CHECK_S: Final = 2.0
"""Interval between checks for changed certificate files."""


def client_server(proxy: Proxy, host: Host, settings: ServerSettings, *, token: str = "") -> ClientServer:
    """Create the listener without starting it. If `token` is set, every request must carry it.

    The grpcio server has no backup API and cannot demand a token. Raises CertificateError.
    """
    report, observe, age_s_max = host.on_unexpected, host.metrics.observe, settings.connection_age_s_max
    server: ClientServer
    if settings.transport == "grpc" and not token:
        host.events.warning("server.without_rest", transport="grpc")
        kind = import_module(GRPC_SERVER).GrpcServer
        server = kind(proxy, host.runtime, report=report, observe=observe, connection_age_s_max=age_s_max)
    else:
        allowed = frozenset(one.strip() for one in settings.web_origins.split(",") if one.strip())
        server = HttpServer(
            proxy, host.runtime, report=report, observe=observe, connection_age_s_max=age_s_max, web_origins=allowed
        )
        if token:
            server.require_token(token)
        if settings.console:
            server.offer_console()
        if proxy.files is not None:
            server.offer_backups(proxy.files)
    server.observe_with(host.telemetry.observer(proxy.resolve))
    if settings.tls_certificate:
        names = (settings.tls_certificate, settings.tls_key, settings.tls_authority)
        files = CertificateFiles(*(SYSTEM.absolute_path(name) if name else "" for name in names))
        certificates = Certificates(host.runtime, files)
        server.encrypt(certificates)
        Loop(
            host.runtime,
            "certificates",
            partial(_check_certificates, host, certificates),
            LoopSchedule(CERTIFICATE_CHECK_S),
        ).start(at_once=True)
    return server


async def listen(wire: ClientServer, settings: ServerSettings, *, shares_port: bool = False) -> str:
    """Listen on the configured host and port, and return the address. Raises InUseError.

    `shares_port` lets other processes listen there too, which the grpcio server does not support.
    """
    addresses = (f"{settings.host}:{settings.port}",)
    if isinstance(wire, HttpServer):
        ports = await wire.start(addresses, shares_port=shares_port)
    else:
        ports = await wire.start(addresses)
    return f"{settings.host}:{ports[0]}"


def console_line(settings: ServerSettings, address: str) -> str:
    """Return the start-up line with the console's link, or "" if no browser can reach one at this address."""
    if not settings.console or settings.transport != "http" or settings.unix_path:
        return ""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    host = "localhost" if host in ("", "0.0.0.0", "::") else f"[{host}]" if ":" in host else host
    return f"Console: {'https' if settings.tls_certificate else 'http'}://{host}:{port}/ui/\n"


async def _check_certificates(host: Host, certificates: Certificates) -> None:
    """Report the certificate's expiry, and reload its files if they have changed."""
    host.certificate_ends("server.tls_certificate", certificates.current.ends_ms)
    try:
        if await certificates.refresh():
            host.events.info("certificate.changed")
    except CertificateError as error:
        host.events.warning("certificate.refused", reason=error.message, note="the previous certificate stays in use")
