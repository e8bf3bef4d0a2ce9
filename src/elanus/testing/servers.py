"""A helper process that hosts real servers for tests. Once it runs, a fresh server is ready in milliseconds.

    python -m elanus.testing.servers

It reads one JSON command per line from standard input and answers each with one line: `start` {folder} → {address};
`meet` {address, outage}; `restart` {address}; `stop` {address}. It exits when its input is closed.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import msgspec

from elanus.app.config.settings import LoggingSettings, ServerSettings, Settings, StorageSettings
from elanus.app.server.standalone import Standalone
from elanus.base.errors import ElanusError
from elanus.base.platform import SYSTEM
from elanus.testing.fault_proxy import CALM, FaultProxy, Outage


class Command(msgspec.Struct, frozen=True):
    """One line of input."""

    do: str
    folder: str = ""
    address: str = ""
    outage: Outage = CALM


class Reply(msgspec.Struct, frozen=True):
    """One line of output; `error` is empty on success."""

    address: str = ""
    error: str = ""


class ManagedServer:
    """A server on a data directory, behind a fault proxy whose address survives restarts."""

    def __init__(self, directory: str) -> None:
        self.front = FaultProxy()
        self._settings = Settings(
            server=ServerSettings(host="127.0.0.1", port=0, metrics_port=-1),
            storage=StorageSettings(data=directory),
            logging=LoggingSettings(level="error"),
        )
        self._server: Standalone | None = None
        self._restarting: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()

    async def start(self) -> None:
        """Start the server and wait until it is ready."""
        self._server = await Standalone.start(self._settings)
        host, _, port = self._server.address.rpartition(":")
        self.front.behind = (host, int(port))

    async def restart(self) -> None:
        """Restart the server on the same data, breaking open connections."""
        async with self._lock:
            await self._stop_server()
            await self.start()

    async def meet(self, outage: Outage) -> None:
        """Replace the injected faults."""
        self.front.meet(outage)
        if self._restarting is not None:
            self._restarting.cancel()
            self._restarting = None
        if outage.restart_every_s:
            self._restarting = asyncio.create_task(self._restart_for_ever(outage.restart_every_s))

    async def _restart_for_ever(self, every_s: float) -> None:
        while True:
            await asyncio.sleep(every_s)
            await asyncio.shield(self.restart())

    async def _stop_server(self) -> None:
        self.front.behind = None
        self.front.cut()
        if self._server is not None:
            server, self._server = self._server, None
            await server.stop(0.0)

    async def stop(self) -> None:
        """Stop the server and its fault proxy."""
        await self.meet(CALM)
        async with self._lock:
            await self._stop_server()
            await self.front.close()


class ServerPool:
    """All servers of this process."""

    def __init__(self) -> None:
        self._servers: dict[str, ManagedServer] = {}

    async def obey(self, command: Command) -> Reply:
        """Execute a command."""
        match command.do:
            case "start":
                managed = ManagedServer(command.folder)
                await managed.front.start()
                await managed.start()
                self._servers[managed.front.address] = managed
                return Reply(managed.front.address)
            case "restart":
                await self._servers[command.address].restart()
            case "meet":
                await self._servers[command.address].meet(command.outage)
            case "stop":
                await self._servers.pop(command.address).stop()
            case _:
                return Reply(error=f"unknown command {command.do!r}")
        return Reply(command.address)

    async def close(self) -> None:
        """Stop all servers."""
        for managed in self._servers.values():
            await managed.stop()


def _next_command() -> bytes:
    """Return the next line of standard input, or nothing at its end. The parent sends one line at a time."""
    SYSTEM.wait_readable(sys.stdin.fileno())
    return sys.stdin.buffer.readline()


async def main() -> None:
    """Execute commands until standard input is closed."""
    pool = ServerPool()
    try:
        while line := await asyncio.to_thread(_next_command):
            try:
                response: Any = await pool.obey(msgspec.json.decode(line, type=Command))
            except ElanusError as error:
                response = Reply(error=error.message)
            sys.stdout.buffer.write(msgspec.json.encode(response) + b"\n")
            sys.stdout.buffer.flush()
    finally:
        await pool.close()


if __name__ == "__main__":
    asyncio.run(main())
