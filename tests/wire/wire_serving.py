"""Runs either server transport over a `MemoryFrontend` in a background thread, for blocking clients."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

from elanus.base.runtime.system import real_runtime
from elanus.wire.serving.certificates import Certificates
from tests.support.plain_wire import make_http_server
from tests.support.waiting import WAIT_S_MAX
from tests.wire.grpc_reference import GrpcServer
from tests.wire.wire_memory_frontend import MemoryFrontend

SERVERS = {"http": make_http_server, "grpc": GrpcServer}


class Serving:
    """The server, its frontend, and what its callbacks received."""

    def __init__(self, kind: str, connection_age_s_max: float, certificates: Certificates | None) -> None:
        self.frontend = MemoryFrontend()
        self.reports: list[BaseException] = []
        self.observed: list[tuple[str, int, float]] = []
        self.port = 0
        self.loop = asyncio.new_event_loop()
        self.runtime = real_runtime(lambda name, error: self.reports.append(error))
        self.server = SERVERS[kind](
            self.frontend,
            self.runtime,
            report=self.reports.append,
            observe=lambda name, code, seconds: self.observed.append((name, code, seconds)),
            connection_age_s_max=connection_age_s_max,
            certificates=certificates,
        )

    @property
    def uri(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run on the server's loop and wait."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(WAIT_S_MAX)


@contextmanager
def serving(
    *addresses: str, kind: str = "http", connection_age_s_max: float = 0.0, certificates: Certificates | None = None
) -> Iterator[Serving]:
    """Run a server on a free port of 127.0.0.1, or on the given addresses."""
    holder: list[Serving] = []
    ready = threading.Event()

    def main() -> None:
        loop = asyncio.new_event_loop()
        asyncio.set_event_loop(loop)

        async def make() -> None:
            made = Serving(kind, connection_age_s_max, certificates)
            made.loop = loop
            holder.append(made)

        loop.run_until_complete(make())
        ready.set()
        loop.run_forever()

    thread = threading.Thread(target=main, daemon=True)
    thread.start()
    assert ready.wait(WAIT_S_MAX)
    served = holder[0]
    try:
        served.port = served.run(served.server.start(addresses or ("127.0.0.1:0",)))[0]
        yield served
        served.run(served.server.stop(1.0))
    finally:
        served.loop.call_soon_threadsafe(served.loop.stop)
        thread.join(WAIT_S_MAX)
        served.runtime.close()
