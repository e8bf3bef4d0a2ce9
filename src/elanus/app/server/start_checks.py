"""What a start verifies before it opens a store, since on a bucket that ends the running server."""

from __future__ import annotations

import errno
import os
from operator import attrgetter
from typing import Final
from urllib.parse import urlsplit

from elanus.app.config.import_sources import parse_import_sources
from elanus.app.config.object_store_urls import StoreUrlError, parse_locations
from elanus.app.config.settings import ServerSettings, Settings, SettingsError
from elanus.app.server.access import read_root_password
from elanus.app.server.audit import check_audit_settings
from elanus.app.server.health import bind
from elanus.app.server.listener import check_oidc_has_access, load_certificates
from elanus.app.server.oidc import read_oidc_settings
from elanus.app.server.telemetry import import_tracer
from elanus.base.addresses import is_http_url, parse_origins
from elanus.base.errors import InUseError
from elanus.base.runtime.interfaces import Runtime
from elanus.objects import paths
from elanus.objects.store import ObjectStore
from elanus.wire.serving.addresses import address_in_use

_FILE_SETTINGS: Final = (
    *("access.root_password_file", "access.oidc_keys_file"),
    *("cluster.tls_certificate", "cluster.tls_key", "cluster.tls_authority"),
)
_URL_SETTINGS: Final = ("cluster.meta", "cluster.store")


def check_role_settings(settings: Settings) -> None:
    """Read and validate what every role needs. Raises SettingsError."""
    try:
        parse_origins(settings.models.tokenizers)
        settings.models.allowance(os.environ)
    except ValueError as error:
        raise SettingsError(f"a setting under models is invalid: {error}") from error
    try:
        parse_locations(settings.storage.places)
    except StoreUrlError as error:
        raise SettingsError(f"the setting storage.places is invalid: {error.message}") from error
    parse_import_sources(settings)


def check_listener_settings(runtime: Runtime, settings: Settings) -> None:
    """Read and validate what `open_listener` needs, apart from the store. Raises SettingsError or CertificateError."""
    check_oidc_has_access(settings.access)
    if settings.access.enabled:
        read_root_password(settings.access)
        read_oidc_settings(settings.access)
    if settings.server.tls_certificate:
        load_certificates(runtime, settings.server)
    if settings.monitoring.trace_endpoint:
        import_tracer()
    if settings.server.unix_path:
        _check_socket_directory("server.unix_path", settings.server.unix_path)
    check_audit_settings(settings)


def check_port_is_free(server: ServerSettings) -> None:
    """Raise InUseError if the listener's port is taken. Other faults of its address are left to the listener."""
    if server.unix_path or not server.port:
        return
    try:
        bind(server.host.strip("[]"), server.port, "server.port (--port)").close()
    except InUseError as error:
        if getattr(error.__cause__, "errno", None) == errno.EADDRINUSE:
            raise address_in_use(f"{server.host}:{server.port}") from error


def check_named_resources(settings: Settings) -> None:
    """Raise SettingsError for a missing file or a malformed URL that a standalone server would serve without.

    Such a start is a mistake, and must not replace a healthy server.
    """
    for name in _FILE_SETTINGS:
        if (path := attrgetter(name)(settings)) and not os.path.exists(path):
            raise SettingsError(f"{name} = {path} does not exist")
    for name in _URL_SETTINGS:
        if (url := attrgetter(name)(settings)) and not _is_url(url):
            raise SettingsError(f"{name} is not a URL; a standalone server does not need it")
    if settings.cluster.unix_path:
        _check_socket_directory("cluster.unix_path", settings.cluster.unix_path)
    if settings.monitoring.trace_endpoint and not is_http_url(settings.monitoring.trace_endpoint):
        raise SettingsError("monitoring.trace_endpoint is not a URL, such as http://collector:4318")
    for origin in filter(None, map(str.strip, settings.server.web_origins.split(","))):
        if not _is_url(origin if "://" in origin else f"host://{origin}"):
            raise SettingsError(f"server.web_origins: {origin!r} is neither an origin nor a host name")


def _is_url(text: str) -> bool:
    try:
        parts = urlsplit(text)
    except ValueError:
        return False
    has_place = bool(parts.netloc) or (parts.scheme == "file" and bool(parts.path))
    return bool(parts.scheme) and has_place and " " not in parts.netloc


def _check_socket_directory(name: str, path: str) -> None:
    directory = os.path.dirname(path) or "."
    if not os.access(directory, os.W_OK | os.X_OK) or not os.path.isdir(directory):
        raise SettingsError(f"{name}: the directory {directory} does not exist, or cannot be written")


async def check_not_secured(objects: ObjectStore, settings: Settings) -> None:
    """Raise SettingsError if this start would open a store to everyone that has been served with access control."""
    access = settings.access
    if not access.enabled and not access.may_be_off and await objects.stat(paths.SECURED) is not None:
        raise SettingsError(
            "this store has been served with access control, and this start has none. Add --access or the usual "
            "--config; to let everyone in, say so with --access false"
        )


async def record_secured(objects: ObjectStore, settings: Settings) -> None:
    """Record in the store that it is served with access control, if it is. The record is never removed."""
    if settings.access.enabled and not settings.storage.read_only and await objects.stat(paths.SECURED) is None:
        await objects.put(paths.SECURED, b"access control")
