"""The health port as an ASGI application, for programs that mounted or served it themselves."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from elanus.app.server.health import Probes, respond
from elanus.http.application import HttpRequest, Peer


def application(probes: Probes) -> Any:
    """Return an ASGI application that answers `/livez`, `/healthz` and `/metrics`."""

    async def serve(scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            return
        path = scope["path"].removeprefix(scope.get("root_path", ""))
        response = await respond(probes, HttpRequest(scope["method"], path, tuple(scope["headers"]), b"", Peer("")))
        await send({"type": "http.response.start", "status": response.status, "headers": list(response.headers)})
        await send({"type": "http.response.body", "body": response.body})

    return serve


def http_server(probes: Probes) -> Any:
    """Return a uvicorn server for `application`, not yet started. Raises ModuleNotFoundError without uvicorn."""
    uvicorn = import_module("uvicorn")
    config = uvicorn.Config(application(probes), log_config=None, access_log=False, lifespan="off", ws="none")
    config.load()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)
    return server
