"""Builds the parts of `wire` without access control, telemetry and TLS, unless a test passes them."""

from __future__ import annotations

from typing import Any

from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import QUIET
from elanus.wire.dispatch import RpcDispatcher
from elanus.wire.serving.http_server import HttpServer

_SHARED = {"observe": lambda *_: None, "gate": None, "observer": None, "audit": None, "events": QUIET}


def make_dispatcher(frontend: Any, runtime: Runtime, **named: Any) -> RpcDispatcher:
    return RpcDispatcher(frontend, runtime, **(_SHARED | {"check_write": None} | named))


def make_http_server(frontend: Any, runtime: Runtime, **named: Any) -> HttpServer:
    plain = {
        "certificates": None,
        "token": "",
        "reader_token": "",
        "is_read_only": False,
        "backups": None,
        "has_console": False,
        "is_grpc_only": False,
        "connection_age_s_max": 0.0,
        "web_origins": frozenset(),
    }
    return HttpServer(frontend, runtime, **(_SHARED | plain | named))
