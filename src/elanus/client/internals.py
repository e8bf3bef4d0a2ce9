"""Reads the private state of a pymilvus client, which the releases since 2.6.6 keep in different places."""

from __future__ import annotations

from operator import attrgetter, methodcaller
from types import SimpleNamespace
from typing import Any

from elanus.client.endpoint import Endpoint, TlsSettings

handler_of = methodcaller("_get_connection")
_context_of = methodcaller("_generate_call_context")


def endpoint_of(client: Any) -> Endpoint:
    """Return the endpoint that the client's gRPC calls use now."""
    state = vars(handler_of(client))
    sent = _headers_of(state.get("_db_interceptor")) | _headers_of(state.get("_authorization_interceptor"))
    if hasattr(client, "_generate_call_context"):
        sent["dbname"] = _context_of(client).get_db_name()
    return Endpoint(
        state["_address"],
        sent.get("dbname", ""),
        sent.get("authorization", ""),
        _tls_of(*_tls_state(handler_of(client))) if state["_secure"] else None,
        bool((state.get("_grpc_options") or {}).get("grpc.enable_http_proxy", True)),
    )


_tls_state = attrgetter("_server_pem_path", "_ca_pem_path", "_client_pem_path", "_client_key_path", "_server_name")


def _tls_of(server: str, authority: str, certificate: str, key: str, server_name: str) -> TlsSettings:
    """Choose among the files as pymilvus does."""
    if not server and authority and certificate and key:
        return TlsSettings(authority, certificate, key, server_name)
    return TlsSettings(server, server_name=server_name)


def _headers_of(interceptor: Any) -> dict[str, str]:
    """Return the headers that one of pymilvus's interceptors adds to a call."""
    if interceptor is None:
        return {}
    details = SimpleNamespace(method="", timeout=None, metadata=None, credentials=None)
    added = interceptor.intercept_unary_unary(lambda changed, _: changed.metadata, details, None)
    return {name: value.decode() if isinstance(value, bytes) else value for name, value in added}
