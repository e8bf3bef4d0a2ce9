"""Opens the listener for Milvus clients from the settings."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from operator import call
from typing import Final, NamedTuple

from elanus.app.config.settings import AccessSettings, ServerSettings, Settings, SettingsError
from elanus.app.server.access import create_gate
from elanus.app.server.audit import open_audit_log
from elanus.app.server.process import Host
from elanus.base.platform import SYSTEM
from elanus.base.platform.ports import check_unanswered
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.nodes.proxy.proxy import Proxy
from elanus.wire.dispatch import Gate
from elanus.wire.serving.addresses import address_in_use
from elanus.wire.serving.certificates import CertificateError, CertificateFiles, Certificates
from elanus.wire.serving.http_server import HttpServer
from elanus.wire.telemetry.audit import AuditLog

CERTIFICATE_CHECK_S: Final = 2.0
"""Interval between checks for changed certificate files."""


class Listener(NamedTuple):
    """A server that accepts clients, and its address: `host:port` or `unix:path`."""

    server: HttpServer
    address: str


async def open_listener(
    proxy: Proxy,
    host: Host,
    settings: Settings,
    *,
    node_id: int,
    token: str = "",
    reader_token: str = "",
    shares_port: bool = False,
    run_step: Callable[[Callable[[], Awaitable[Gate]]], Awaitable[Gate]] = call,
) -> Listener:
    """Serve the proxy to clients, with all the access control and encryption that the settings require.

    If `token` is set, every request must carry it or `reader_token`, with which writes are refused.
    `shares_port` lets other processes listen on the port too.
    `run_step` runs the step that needs the coordinator, and may retry it. Raises SettingsError, CertificateError or
    InUseError.
    """
    chosen, gate = settings.server, None
    check_oidc_has_access(settings.access)
    if settings.access.enabled:
        gate = await run_step(partial(create_gate, proxy, node_id, host, settings))
    server = create_server(
        proxy,
        host,
        chosen,
        gate=gate,
        token=token,
        reader_token=reader_token,
        is_read_only=settings.storage.read_only,
        audit=open_audit_log(host.runtime, host.events, settings),
    )
    if chosen.unix_path:
        await server.start((f"unix:{chosen.unix_path}",))
        return Listener(server, f"unix:{chosen.unix_path}")
    address = f"{chosen.host}:{chosen.port}"
    if not shares_port:  # Otherwise the parent process has checked, and this server's other processes answer.
        try:
            check_unanswered(chosen.host, chosen.port)
        except OSError as error:
            raise address_in_use(address) from error
    (port,) = await server.start((address,), shares_port=shares_port)
    return Listener(server, f"{chosen.host}:{port}")


def check_oidc_has_access(access: AccessSettings) -> None:
    """Raise SettingsError if OIDC is set up without access control."""
    if access.oidc_issuer and not access.enabled:
        raise SettingsError("access.oidc_issuer has no effect without access control: add --access")


def create_server(
    proxy: Proxy,
    host: Host,
    settings: ServerSettings,
    *,
    gate: Gate | None,
    token: str,
    reader_token: str = "",
    is_read_only: bool = False,
    audit: AuditLog | None = None,
) -> HttpServer:
    """Create the server of `open_listener`, not yet started. Raises CertificateError."""
    is_grpc_only = settings.transport == "grpc" and not token
    if is_grpc_only:
        host.events.warning("server.without_rest", transport="grpc")
    return HttpServer(
        proxy,
        host.runtime,
        report=host.on_unexpected,
        observe=host.metrics.observe,
        gate=gate,
        observer=host.telemetry.observer(proxy.resolve),
        audit=audit,
        events=host.events,
        certificates=_watch_certificates(host, settings) if settings.tls_certificate else None,
        token=token,
        reader_token=reader_token,
        is_read_only=is_read_only,
        backups=proxy.files,
        has_console=settings.console,
        is_grpc_only=is_grpc_only,
        connection_age_s_max=settings.connection_age_s_max,
        web_origins=frozenset(one.strip() for one in settings.web_origins.split(",") if one.strip()),
    )


def console_line(settings: ServerSettings, address: str) -> str:
    """Return the start-up line with the console's link, or "" if no browser can reach one at this address."""
    if not settings.console or settings.transport != "http" or settings.unix_path:
        return ""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    host = "localhost" if host in ("", "0.0.0.0", "::") else f"[{host}]" if ":" in host else host
    return f"Console: {'https' if settings.tls_certificate else 'http'}://{host}:{port}/ui/\n"


def load_certificates(runtime: Runtime, settings: ServerSettings) -> Certificates:
    """Load the listener's certificates. Raises CertificateError."""
    names = (settings.tls_certificate, settings.tls_key, settings.tls_authority)
    return Certificates(runtime, CertificateFiles(*(SYSTEM.absolute_path(name) if name else "" for name in names)))


def _watch_certificates(host: Host, settings: ServerSettings) -> Certificates:
    """Load the certificates, and reload them whenever their files change."""
    certificates = load_certificates(host.runtime, settings)
    check = partial(_check_certificates, host, certificates)
    Loop(host.runtime, "certificates", check, LoopSchedule(CERTIFICATE_CHECK_S)).start(at_once=True)
    return certificates


async def _check_certificates(host: Host, certificates: Certificates) -> None:
    """Report the certificate's expiry, and reload its files if they have changed."""
    host.certificate_ends("server.tls_certificate", certificates.current.ends_ms)
    try:
        if await certificates.refresh():
            host.events.info("certificate.changed")
    except CertificateError as error:
        host.events.warning("certificate.refused", reason=error.message, note="the previous certificate stays in use")
