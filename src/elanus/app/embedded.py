"""Embedded mode: `elanus.connect("./demo.db")` returns a Milvus client for a directory, with no server to start.

`elanus.address("./demo.db")` returns a URI for the same store, for libraries that create their own client.

A helper process (`app.server.embedded_server`) serves the directory over a private Unix socket. The first client starts
it, further clients from any process join it, and it exits ten seconds after the last one. This module is the client
side and runs in the user's process: it is synchronous, imports `pymilvus` on first use, and never imports the server.

Each client holds one connection to the helper's presence socket. The helper counts clients by these connections, and a
client uses its own to see, without a call, that the helper is alive. `Reviver` checks it before every call, so the next
call restarts a helper that was killed.

Retries:

1. If the channel never reached a helper, nothing was sent, and any call is resent.
2. If the helper died during the call, reads are resent. A write may or may not have been applied. Neither this module
   nor `pymilvus` retries it; the caller gets a MilvusException that says so.

A client created from an address has no `Reviver`. A thread holds the presence connection instead, and restarts the
helper at the same address as soon as it is gone. Calls in between fail, or are retried by pymilvus's own rules.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import select
import socket
import stat
import subprocess
import sys
import threading
import time
import weakref
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

from elanus.app.server.data_directory import check_folder
from elanus.base.errors import ElanusError, InUseError, OutcomeUnknownError, StorageError, UnavailableError

if TYPE_CHECKING:
    from elanus.client.sync_client import ElanusClient

# --- the protocol between client and helper -------------------------------------------------------------------------
SERVER_SOCKET = "s"
PRESENCE_SOCKET = "p"
GREETING = b"elanus\n"
READY = "elanus-helper: ready"
BUSY = "elanus-helper: busy"
REFUSED = "elanus-helper: refused: "
UNUSABLE = "elanus-helper: unusable: "

# --- bounds ---------------------------------------------------------------------------------------------------------
START_S_MAX = 120.0  # a helper may need to replay a long WAL
ANSWER_S_MAX = 10.0  # a live helper sends its greeting within this time
REPEAT_S_MAX = 30.0  # retry deadline of one call
REPEAT_PAUSE_S = 0.05
BUSY_PAUSE_S_MAX = 0.2
SILENT_DEATHS_MAX = 10  # beyond this, something is killing helpers as they start
VERDICT_BYTES_MAX = 64 * 1024
REVIVAL_PAUSE_S_MAX = 60.0  # between attempts while the directory cannot be served

# gRPC's message when no connection was made, which proves that nothing was sent.
NEVER_SENT = "failed to connect to all addresses"

_SERVER_URL = re.compile(r"(?:https?|tcp)://|unix:/")
# A URL, also after `Path` has collapsed its double slash, or a bare host and port.
_SERVER_ADDRESS = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://|(?:https?|tcp|grpc|unix|s3):/|(?:localhost|[\d.]+):\d+$")

# Read-only and idempotent calls.
REPEATABLE_PREFIXES = ("Search", "HybridSearch", "Query", "Get", "Describe", "Show", "Has", "List", "Check", "Flush")
REPEATABLE = frozenset(
    {"Connect", "AllocTimestamp", "LoadCollection", "LoadPartitions", "ReleaseCollection", "ReleasePartitions"}
)

# Daemonizes the helper as a grandchild in its own session, so that it needs no reaping and does not receive the
# client's Ctrl-C.
LAUNCH = (
    "import os, sys; os.fork() and os._exit(0); os.setsid(); "
    "from elanus.app.server.embedded_server import main; main(*sys.argv[1:])"
)


def connect(path: str | os.PathLike[str], **options: Any) -> ElanusClient:
    """Return a `pymilvus.MilvusClient` for the directory `path`, which is created if missing, or for a server's URL.

    `options` are passed to MilvusClient (`token`, `db_name`, …). Any number of processes may connect to one
    directory, and all see the same data. Close or drop the client to let the helper process exit.

    Raises InUseError if a server other than a helper holds the directory, or StorageError if it is unusable.
    """
    if isinstance(path, str) and _SERVER_URL.match(path):
        return _client_class()(path, **options)
    link = _link(path)
    link.begin()
    # Imported after the launch, because they take longer to load than the helper takes to start.
    import grpc
    import pymilvus

    link.ensure()
    grpc.UnaryUnaryClientInterceptor.register(Reviver)
    raw = grpc.insecure_channel(
        link.address,
        options=[
            ("grpc.max_send_message_length", -1),
            ("grpc.max_receive_message_length", -1),
            ("grpc.initial_reconnect_backoff_ms", 100),
            ("grpc.min_reconnect_backoff_ms", 100),
            ("grpc.max_reconnect_backoff_ms", 100),
            ("grpc.enable_http_proxy", 0),
        ],
    )
    reviver = Reviver(link, pymilvus.MilvusException, grpc.StatusCode.UNAVAILABLE)
    channel = LinkedChannel(grpc.intercept_channel(raw, reviver), link)
    # Without a database name, pymilvus 2.6.7 to 2.6.9 mistake the socket's directory for one.
    options["db_name"] = options.get("db_name") or "default"
    client = _client_class()(uri=link.address, dedicated=True, channel=channel, embedded=link, **options)
    weakref.finalize(client, link.drop)
    return client


def _client_class() -> type[ElanusClient]:
    found: type[ElanusClient] = import_module("elanus.client.sync_client").ElanusClient
    return found


def address(path: str | os.PathLike[str]) -> str:
    """Serve the directory `path`, created if missing, and return a URI for libraries that create their own client.

    The URI is a Unix socket (`unix:/…`) that only this user can open, and is the same in every process. The helper
    process lives at least as long as this one. If killed, it restarts within a second or two; calls in between may fail
    or be retried by pymilvus, including writes. Clients from `connect` wait for it instead, and never retry a write.

    Raises InUseError if a server other than a helper holds the directory, or StorageError if it is unusable.
    """
    link = _link(path)
    with _addressed_lock:
        asking = (os.getpid(), link.address)  # a forked child inherits the sockets, but not the threads
        held = _addressed.get(asking, link)
        held.ensure()
        if held is link:
            _addressed[asking] = link
            threading.Thread(target=_keep_alive, args=(link,), name="elanus-address", daemon=True).start()
    return link.address


_addressed: dict[tuple[int, str], HelperLink] = {}
_addressed_lock = threading.Lock()


def _keep_alive(link: HelperLink) -> None:
    """Restart the helper whenever it exits, for the life of this process."""
    pause_s = REPEAT_PAUSE_S
    while True:
        try:
            link.ensure()
            link.wait_gone()
            pause_s = REPEAT_PAUSE_S
        except ElanusError:
            # The directory is locked by another server or unusable; the library's calls fail meanwhile.
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, REVIVAL_PAUSE_S_MAX)


def _link(path: str | os.PathLike[str]) -> HelperLink:
    folder = store_directory(path)
    check_folder(folder)
    _check_writable(folder)
    return HelperLink(folder, runtime_folder(folder))


def store_directory(path: str | os.PathLike[str]) -> str:
    """Return the absolute directory that `path` names, with `~` expanded. Raises StorageError for a URL or no path."""
    text = os.fspath(path)
    if not text.strip() or text == ":memory:":
        raise StorageError(f"{text!r} is not a directory; pass the path of a store, such as './demo.db'")
    if text.startswith("file:/"):
        text = unquote(urlsplit(text).path)
    elif _SERVER_ADDRESS.match(text):
        raise StorageError(
            "expected a directory, not the address of a server; "
            "to connect to a server, pass its URL as a string: elanus.connect('http://localhost:19530')"
        )
    expanded = os.path.expanduser(text)
    if expanded.startswith("~"):
        raise StorageError(f"cannot find the home directory in {text}; pass a full path")
    return os.path.realpath(expanded)


def _check_writable(folder: str) -> None:
    """Raise StorageError unless this process can write to `folder`, or create it."""
    existing = next(path for path in (Path(folder), *Path(folder).parents) if os.path.exists(path))
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        raise StorageError(
            f"cannot keep a store in {folder}: {existing} is not a directory that this user can write to"
        )


def runtime_folder(folder: str) -> str:
    """Return the helper's private socket directory, which is short enough for socket paths.

    It depends only on the user and `folder`, so that every process derives the same name.
    """
    base = os.environ.get("ELANUS_RUNTIME_DIR") or f"/tmp/elanus-{os.getuid()}"
    name = hashlib.sha256(os.fsencode(folder)).hexdigest()[:16]
    for path in (base, f"{base}/{name}"):
        _make_private(path)
    return f"{base}/{name}"


def _make_private(path: str) -> None:
    with contextlib.suppress(FileExistsError):
        os.mkdir(path, 0o700)
    found = os.lstat(path)
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or stat.S_IMODE(found.st_mode) & 0o077:
        raise StorageError(
            f"{path} is not a private folder of this user; remove it, or name another in ELANUS_RUNTIME_DIR"
        )


class HelperLink:
    """A client's connection to its helper's presence socket. Starts helpers as needed. Thread-safe."""

    def __init__(self, folder: str, socket_dir: str) -> None:
        self._folder = folder
        self._socket_dir = socket_dir
        self._lock = threading.Lock()
        self._presence: socket.socket | None = None
        self._launched: Launch | None = None
        self._closed = False

    @property
    def address(self) -> str:
        """The address of the helper's Milvus service."""
        return f"unix:{self._socket_dir}/{SERVER_SOCKET}"

    def begin(self) -> None:
        """Join the helper if it runs, or start one without waiting for it."""
        with self._lock:
            self._presence = self._greeted()
            if self._presence is None:
                self._launched = Launch(self._folder, self._socket_dir)

    def ensure(self) -> None:
        """Wait until a helper is running, which takes a microsecond if it already is.

        Raises UnavailableError, InUseError or StorageError if none can be started.
        """
        with self._lock:
            if self._closed:
                raise UnavailableError("this client is closed")
            if self._presence is not None and is_open(self._presence):
                return
            self._let_go()
            self._presence = self._join()

    def wait_gone(self) -> None:
        """Wait until the helper that `ensure` found has exited."""
        presence = self._presence
        if presence is not None:
            gone = select.poll()
            gone.register(presence, select.POLLIN)
            gone.poll()

    def drop(self) -> None:
        """Stop counting as a client; a later `ensure` rejoins."""
        with self._lock:
            self._let_go()

    def close(self) -> None:
        """Stop counting as a client, permanently."""
        with self._lock:
            self._closed = True
            self._let_go()

    def _let_go(self) -> None:
        if self._presence is not None:
            self._presence.close()
            self._presence = None

    def _join(self) -> socket.socket:
        deadline = time.monotonic() + START_S_MAX
        pause = 0.01
        silent_deaths = 0
        while time.monotonic() < deadline:
            presence = None if self._launched else self._greeted()
            if presence is not None:
                return presence
            launched, self._launched = self._launched or Launch(self._folder, self._socket_dir), None
            verdict = launched.verdict(deadline)
            if verdict.startswith(REFUSED):
                raise InUseError(verdict.removeprefix(REFUSED))
            if verdict.startswith(UNUSABLE):
                raise StorageError(verdict.removeprefix(UNUSABLE))
            silent_deaths += not verdict
            if verdict not in (READY, BUSY, "") or silent_deaths > SILENT_DEATHS_MAX:
                raise UnavailableError(f"the helper of {self._folder} did not start: {verdict or 'it was killed'}")
            if verdict != READY:
                time.sleep(pause)
                pause = min(2 * pause, BUSY_PAUSE_S_MAX)
        raise UnavailableError(f"the helper of {self._folder} did not start within {START_S_MAX:.0f} s")

    def _greeted(self) -> socket.socket | None:
        """Return a presence connection that the helper has counted, or None if no helper is listening."""
        presence = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        presence.settimeout(ANSWER_S_MAX)
        try:
            presence.connect(f"{self._socket_dir}/{PRESENCE_SOCKET}")
            if presence.recv(len(GREETING)) == GREETING:
                presence.setblocking(False)
                return presence
        except TimeoutError:
            presence.close()
            raise UnavailableError(f"the helper of {self._folder} is alive but does not answer") from None
        except (FileNotFoundError, ConnectionError):
            pass
        presence.close()
        return None


def is_open(presence: socket.socket) -> bool:
    """Return whether the peer of a non-blocking socket is still connected."""
    try:
        return presence.recv(1, socket.MSG_PEEK) != b""
    except BlockingIOError:
        return True
    except OSError:
        return False


def start_helper(folder: str, socket_dir: str, verdict: int) -> None:
    """Start a detached helper (see `LAUNCH`) that writes its startup status to the descriptor `verdict`."""
    package_parent = str(Path(__file__).resolve().parents[2])
    path = os.environ.get("PYTHONPATH")
    starter = subprocess.Popen(
        [sys.executable, "-P", "-c", LAUNCH, folder, socket_dir],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=verdict,
        cwd="/",
        env=os.environ | {"PYTHONPATH": f"{path}{os.pathsep}{package_parent}" if path else package_parent},
        start_new_session=True,
    )
    starter.wait()  # it forks and exits immediately


class Launch:
    """A starting helper process, and the pipe on which it reports its startup status."""

    def __init__(self, folder: str, socket_dir: str) -> None:
        self._pipe, theirs = os.pipe()
        try:
            start_helper(folder, socket_dir, theirs)
        finally:
            os.close(theirs)

    def verdict(self, deadline: float) -> str:
        """Return the helper's status line, or all its output if it exited without one (none if it was killed)."""
        said = b""
        readable = select.poll()  # `select.select` fails on descriptors above 1023.
        readable.register(self._pipe, select.POLLIN)
        try:
            while len(said) < VERDICT_BYTES_MAX:
                if not readable.poll(1000 * max(0.0, deadline - time.monotonic())):
                    break
                chunk = os.read(self._pipe, 4096)
                said += chunk
                for line in said.decode(errors="replace").splitlines(keepends=True):
                    if line.endswith("\n") and line.startswith((READY, BUSY, REFUSED, UNUSABLE)):
                        return line.rstrip("\n")
                if not chunk:
                    break
        finally:
            os.close(self._pipe)
        return said.decode(errors="replace").strip()


class Reviver:
    """A gRPC unary interceptor that restarts the helper if needed and applies the module's retry rules."""

    def __init__(self, link: HelperLink, error_type: Any, unavailable: Any) -> None:
        self._link = link
        self._error_type = error_type
        self._unavailable = unavailable

    def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        """Make the call and wait for its outcome, even if the caller asked for a future."""
        method = details.method.rpartition("/")[2]
        deadline = time.monotonic() + REPEAT_S_MAX
        while True:
            self._ensure()
            outcome = continuation(details, request)
            if outcome.code() is not self._unavailable:
                return outcome
            said = outcome.details() or ""
            if NEVER_SENT not in said and not is_repeatable(method):
                raise self._error_type(
                    code=OutcomeUnknownError.code,
                    message=f"the outcome of {method} is unknown: the server went away before it answered ({said}). "
                    "It may have been done or not; read before writing again",
                )
            if time.monotonic() > deadline:
                raise self._error_type(code=UnavailableError.code, message=f"{method}: no server answers ({said})")
            time.sleep(REPEAT_PAUSE_S)

    def _ensure(self) -> None:
        try:
            self._link.ensure()
        except ElanusError as error:
            raise self._error_type(code=error.code, message=error.message) from error


def is_repeatable(method: str) -> bool:
    """Return whether the call is safe to resend."""
    return method in REPEATABLE or method.startswith(REPEATABLE_PREFIXES)


class LinkedChannel:
    """A gRPC channel that also closes its `HelperLink` when `MilvusClient.close` closes it."""

    def __init__(self, channel: Any, link: HelperLink) -> None:
        self._channel = channel
        self._link = link

    def __deepcopy__(self, memo: dict[int, Any]) -> LinkedChannel:
        """Return self: pymilvus before 2.6.10 deep-copies its arguments, and a connection cannot be copied."""
        return self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    def close(self) -> None:
        self._channel.close()
        self._link.close()
