"""TLS credentials for the grpcio server."""

from __future__ import annotations

from typing import Any

import grpc

from elanus.wire.serving.certificates import Certificates, Loaded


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


def _configuration(loaded: Loaded) -> Any:
    return grpc.ssl_server_certificate_configuration([(loaded.key, loaded.certificate)], loaded.authority or None)
