"""The one way in which commands reach a server or an embedded store, by the flags of `connection_args`."""

from __future__ import annotations

import argparse
import logging
import os
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from elanus.app.config.client_variables import TLS_VARIABLES
from elanus.app.embedded import connect
from elanus.app.embedded_link import is_closed_to_writers, store_directory
from elanus.app.server.data_directory import META_NAME, check_directory, is_of_milvus_lite
from elanus.app.server_location import RETRY_DEADLINE_S, PlaceError, parse_endpoint
from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.platform.authorities import find_fallback_authorities
from elanus.client.endpoint import TlsSettings
from elanus.client.route_client import RouteClient

if TYPE_CHECKING:
    from elanus.app.admin.backup_client import BackupClient
    from elanus.base.runtime.interfaces import Runtime

CONNECT_S_MAX: Final = 30.0
PROBE_S_MAX: Final = 3.0
_TLS_ONLY: Final = b"this port takes TLS"


@dataclass(frozen=True)
class Connection:
    """A server's URL or a data directory, and the credentials for it."""

    location: str
    token: str = field(default="", repr=False)
    tls: TlsSettings | None = None

    @classmethod
    def from_args(cls, args: argparse.Namespace, location: str, *, is_source: bool = False) -> Connection:
        """Read the options, or with `is_source` those of `add_source_connection`. Raises PlaceError if TLS fails."""
        prefix = "from_" if is_source else ""
        tls = {name: getattr(args, f"{prefix}tls_{name}", "") for name in TLS_VARIABLES}
        option_prefix = "--from-tls" if is_source else "--tls"
        settings = None
        if location.startswith("https://"):
            if not is_source:
                tls = {name: value or os.environ.get(TLS_VARIABLES[name], "") for name, value in tls.items()}
            settings = _tls_settings(tls, option_prefix)
        elif any(tls.values()):
            raise PlaceError(f"the {option_prefix} options need an address that starts with https://")
        connection = cls(location, getattr(args, f"{prefix}token"), settings)
        if location.startswith(("http://", "https://")) and (fault := connection._probe_tls(option_prefix)):
            raise PlaceError(f"{location}: {fault}")
        return connection

    @property
    def is_server(self) -> bool:
        return "://" in self.location or self.location.startswith("unix:")

    def require_store(self) -> Connection:
        """Return self. Raises ElanusError for a directory without a store, where connecting would create one."""
        if not self.is_server:
            directory = store_directory(self.location)
            check_directory(directory)
            if not os.path.isdir(directory):
                raise ElanusError(f"{self.location}: there is no such directory")
            if not os.path.exists(f"{directory}/{META_NAME}"):
                raise ElanusError(f"{self.location} holds no Elanus store")
        return self

    def backup_client(self, runtime: Runtime, retry_timeout_s: float = RETRY_DEADLINE_S) -> BackupClient:
        """Return a client of the backup routes."""
        client_class: type[BackupClient] = import_module("elanus.app.admin.backup_client").BackupClient
        return client_class(runtime, self.location, self.token, retry_timeout_s, tls=self.tls)

    @contextmanager
    def client(self, database: str | None = "", *, opens_milvus_lite: bool = False) -> Iterator[Any]:
        """Yield a client, which is read-only if the directory is. Raises ElanusError for its errors."""
        import pymilvus

        logging.getLogger("pymilvus").setLevel(logging.CRITICAL)  # It would report each error twice.
        database = database or ""
        try:
            if self.is_server:
                options = self._tls_options()
                client = connect(self.location, db_name=database, token=self.token, timeout=CONNECT_S_MAX, **options)
            elif opens_milvus_lite and is_of_milvus_lite(self.location):
                client = pymilvus.MilvusClient(self.location, db_name=database, timeout=CONNECT_S_MAX)
            else:
                client = connect(self.location, db_name=database, read_only=is_closed_to_writers(self.location))
            with closing(client):
                yield client
        except pymilvus.MilvusException as error:
            raise ElanusError(error.message) from error

    def _tls_options(self) -> dict[str, Any]:
        tls = self.tls
        if tls is None:
            return {}
        options = {"secure": True, "server_name": tls.server_name}
        if not tls.certificate:
            return options | {"server_pem_path": tls.authority}
        return options | {"ca_pem_path": tls.authority, "client_pem_path": tls.certificate, "client_key_path": tls.key}

    def _probe_tls(self, option_prefix: str) -> str:
        """Return the TLS fault that a request meets, if any. gRPC would not name it, and no retry would mend it."""
        try:
            with closing(RouteClient(parse_endpoint(self.location, "", self.tls), PROBE_S_MAX)) as routes:
                response = routes.post("/", b"", {})
        except UnavailableError as error:  # The command itself retries or reports other faults.
            return self._explain(error.__cause__, option_prefix)
        return "the server takes only TLS; write https://" if response.body.startswith(_TLS_ONLY) else ""

    def _explain(self, error: BaseException | None, option_prefix: str) -> str:
        if self.tls is None or not isinstance(error, ssl.SSLError):
            return ""
        if isinstance(error, ssl.SSLCertVerificationError):
            if not self.tls.context.cert_store_stats()["x509"]:
                return ""  # This Python has no trusted CAs, but gRPC brings its own.
            advice = f"check {option_prefix}-authority and {option_prefix}-server-name"
            return f"the server's certificate is not trusted ({error.verify_message}); {advice}"
        reason = error.reason or ""
        if "CERTIFICATE" in reason or "UNKNOWN_CA" in reason:
            return f"the server needs a client certificate of its CA; pass {option_prefix}-certificate and its key"
        if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
            return "the server does not use TLS; write http://"
        return ""


@contextmanager
def connected(args: argparse.Namespace) -> Iterator[Any]:
    """Yield a client for the server or existing directory of `--from`. Raises ElanusError if a call fails."""
    with Connection.from_args(args, args.place).require_store().client(args.database) as client:
        yield client


def _tls_settings(options: dict[str, str], option_prefix: str) -> TlsSettings:
    """Complete and check the TLS options. Raises PlaceError."""
    if bool(options["certificate"]) != bool(options["key"]):
        raise PlaceError(f"pass both {option_prefix}-certificate and {option_prefix}-key")
    authority = options["authority"]
    for variable in ("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", "SSL_CERT_FILE"):
        authority = authority or os.environ.get(variable, "")
    if options["certificate"] and not authority:  # pymilvus presents a certificate only if it is given a CA.
        authority = ssl.get_default_verify_paths().cafile or find_fallback_authorities() or ""
        if not authority:
            raise PlaceError(f"{option_prefix}-certificate needs {option_prefix}-authority")
    settings = TlsSettings(**options | {"authority": authority})
    try:
        _ = settings.context
    except OSError as error:
        files = ", ".join(filter(None, (authority, settings.certificate, settings.key)))
        raise PlaceError(f"cannot load the TLS files ({files}): {error.strerror}") from None
    return settings
