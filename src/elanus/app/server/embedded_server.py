"""The helper process behind `elanus.connect`: serves one directory on a private socket, and exits when idle.

`app.embedded` starts it as `main(data, socket_dir)`, detached from the first client. `socket_dir` is private to the
user and holds:

    LOCK   held for the helper's life, so there is at most one per directory
    s      the socket for Milvus clients
    p      the presence socket: every client keeps one connection open to it
    log    the helper's output since it began to serve

Until it serves, standard error is a pipe to the client that started it. One line on it reports the startup status:
`READY`, `BUSY` (another helper has the directory, or is about to) or `REFUSED` with the reason.

Races:

1. Two clients start two helpers. LOCK decides; the loser reports `BUSY`, and its client joins the winner.
2. A client connects while the helper is exiting. The listener is closed first, and a client counts only once it is
   greeted; one that only the kernel accepted reads end-of-file and starts over.
3. A killed helper left its sockets behind. They are removed only while holding LOCK.
4. The data directory was deleted or replaced while its helper was idle. The next client is not greeted, the helper
   exits immediately, and the client starts a new one on the current directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator

from elanus.app.config import settings
from elanus.app.config.settings import Settings
from elanus.app.embedded import BUSY, GREETING, PRESENCE_SOCKET, READY, REFUSED, SERVER_SOCKET, UNUSABLE
from elanus.app.server.serve import Companion, ServerAddresses, leave, run
from elanus.app.server.standalone import Standalone
from elanus.base.errors import ElanusError, InUseError
from elanus.base.process.directory_lock import DirectoryLock

LOG_FILE = "log"


def main(data: str, socket_dir: str) -> None:
    """Serve the directory `data` on the sockets in `socket_dir` until idle. Reports its status through `_say`."""
    os.umask(0o077)
    try:
        lock = DirectoryLock.acquire(socket_dir)
    except InUseError:
        _say(BUSY)
        return
    try:
        _run(data, socket_dir)
    except ElanusError as error:
        _say(f"{REFUSED if isinstance(error, InUseError) else UNUSABLE}{error.message}")
    finally:
        lock.release()
    leave(0)


def _run(data: str, socket_dir: str) -> None:
    chosen = settings.load(
        environment=os.environ,
        flags={
            "storage.data": data,
            "server.unix_path": f"{socket_dir}/{SERVER_SOCKET}",
            "server.metrics_port": -1,
            # The socket is private: it needs neither passwords nor certificates meant for a server's port.
            "access.enabled": "false",
            **dict.fromkeys(("server.tls_certificate", "server.tls_key", "server.tls_authority"), ""),
        },
    )
    presence = Presence(chosen, socket_dir)
    run(Standalone.start, chosen, Companion(presence.announce, presence.until_idle))


class Presence:
    """Counts clients by their open connections, and ends the server after `embedded.idle_exit_s` without any."""

    def __init__(self, chosen: Settings, socket_dir: str) -> None:
        self._idle_exit_s = chosen.embedded.idle_exit_s
        self._socket_dir = socket_dir
        self._data = chosen.storage.data
        self._served: tuple[int, int] | None = None
        self._path = f"{socket_dir}/{PRESENCE_SOCKET}"
        self._clients = 0
        self._idle = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None

    def announce(self, _: ServerAddresses) -> None:
        """Do nothing: READY is reported only once clients can be counted."""

    async def until_idle(self) -> None:
        """Serve the presence socket until idle. No client is greeted afterwards."""
        self._served = _identity(self._data)
        async with self._listening():
            self._arm()
            _say(READY)
            _redirect_to_log(f"{self._socket_dir}/{LOG_FILE}")
            await self._idle.wait()

    @contextlib.asynccontextmanager
    async def _listening(self) -> AsyncIterator[None]:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
        server = await asyncio.start_unix_server(self._client, self._path)
        try:
            yield
        finally:
            server.close()
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._path)

    async def _client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._idle.is_set() or _identity(self._data) != self._served:
            self._idle.set()
            writer.close()
            return
        self._clients += 1
        self._disarm()
        try:
            writer.write(GREETING)
            with contextlib.suppress(ConnectionError):
                while await reader.read(64):
                    pass
        finally:
            self._clients -= 1
            if not self._clients:
                self._arm()
            writer.close()

    def _arm(self) -> None:
        self._disarm()
        self._timer = asyncio.get_running_loop().call_later(self._idle_exit_s, self._idle.set)

    def _disarm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _identity(folder: str) -> tuple[int, int] | None:
    """Return the directory's device and inode, which distinguish it from a replacement."""
    try:
        found = os.stat(folder)
    except FileNotFoundError:
        return None
    return found.st_dev, found.st_ino


def _say(verdict: str) -> None:
    """Send the status line to the client that started this helper, ignoring a closed pipe."""
    with contextlib.suppress(OSError):
        os.write(sys.stderr.fileno(), (" ".join(verdict.split()) + "\n").encode())


def _redirect_to_log(path: str) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    os.dup2(descriptor, sys.stderr.fileno())
    os.close(descriptor)
