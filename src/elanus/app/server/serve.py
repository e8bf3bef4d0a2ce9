"""Runs one server in this process, from binding ports to a clean shutdown.

This module owns the startup and shutdown order and the signals. It sees the server only through the `Server` protocol,
so the command line, the embedded helper and tests can each run their own.

Startup: bind the metrics port, so that a conflict fails before anything is opened; start the server; serve the probes;
notify the caller. Shutdown, on SIGTERM, SIGINT, `until` or a failure: the readiness probe fails; unless the server has
failed, it serves for another `server.drain_s`; it finishes its calls within `server.stop_grace_s` and closes its files.
If that takes much longer, the process exits abruptly, which the WAL makes safe. A second signal exits immediately.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, NoReturn, Protocol, TextIO, runtime_checkable

from elanus.app.commands.terminal import escape_lines, write_error
from elanus.app.config.settings import ServerSettings, Settings
from elanus.app.exit_codes import (
    ERROR_PREFIX,
    EXIT_CUT,
    EXIT_FAILED,
    EXIT_REPLACED,
    EXIT_WRONG_SETTINGS,
    exit_code,
    leave,
)
from elanus.app.server.health import STARTING, HealthServer, Probes, bind
from elanus.base.addresses import hide_logins
from elanus.base.addresses import is_loopback as is_loopback  # re-exported
from elanus.base.errors import ElanusError, ReplacedError
from elanus.base.jit import CompileListener
from elanus.base.platform import SYSTEM
from elanus.base.platform.event_loop import new_event_loop
from elanus.base.process.collector import COLLECTOR, IMPORTED_MODULES_MIN

STOP_S_MAX = 9.0
SAME_SIGNAL_S = 0.5  # terminals and supervisors signal both a process and its group
STARTUP_GC_THRESHOLD = 50_000
"""New objects between two garbage collections during start-up, where most of them belong to the catalog and stay."""


class Server(Protocol):
    """A server that has started and is accepting calls."""

    @property
    def address(self) -> str:
        """Where clients connect: `host:port`, or `unix:path`."""
        ...

    def fault(self) -> str:
        """Return why the server cannot serve now, or an empty string."""
        ...

    def metrics(self) -> bytes:
        """Return the metrics as Prometheus text."""
        ...

    def warnings(self) -> Sequence[str]:
        """Return non-fatal warnings for the operator."""
        ...

    async def wait_failed(self) -> None:
        """Wait for a failure that ends the server, and raise it."""
        ...

    async def stop(self, grace_s: float) -> None:
        """Reject new calls, wait up to `grace_s` for in-flight ones, and close everything."""
        ...


@runtime_checkable
class Degradable(Protocol):
    """A server that can be ready while it serves only part of its data."""

    async def degraded(self) -> Sequence[str]:
        """Return one line for each condition that degrades it."""
        ...

    async def collect_metrics(self) -> None:
        """Gather the metrics of the whole store for the next call of `metrics`."""
        ...


@runtime_checkable
class HandingOver(Protocol):
    """A server whose stop may outlast its grace period, as long as it makes progress."""

    def handover_steps(self) -> int:
        """Return a number that rises with the progress. Called from another thread."""
        ...


Start = Callable[[Settings], Awaitable[Server]]


@dataclass(frozen=True)
class ServerAddresses:
    """The addresses of a running server."""

    address: str
    metrics_port: int  # -1: off


@dataclass(frozen=True)
class ServerHooks:
    """The caller's hooks into a running server."""

    ready: Callable[[ServerAddresses], None]  # called once
    until: Callable[[], Coroutine[Any, Any, None]]  # when it returns, the server stops cleanly


async def forever() -> None:
    """Never return: an `until` hook that leaves shutdown to signals."""
    await asyncio.Event().wait()


async def until_end_of_input() -> None:
    """Return when the parent closes standard input or dies: an `until` hook."""
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    try:
        while await reader.read(1024):
            pass
    finally:
        transport.close()


def warn_of_open_port(host: str, *, is_guarded: bool) -> None:
    """Warn if other machines can reach the port without authenticating."""
    if not is_guarded and not is_loopback(host):
        write_error(
            f"elanus: warning: {host} can be reached from other machines, and nothing controls access: "
            "anyone who can reach the port can read and delete everything\n"
        )


def run_and_exit(start: Start, settings: Settings, hooks: ServerHooks, stderr: TextIO | None = None) -> NoReturn:
    """Call `run`, then exit with a matching code. Fatal errors go to `stderr` (default: standard error).

    Any failure after the server has served exits with `EXIT_FAILED`, since a restart may help, except a takeover.
    """
    served = False

    def ready(running: ServerAddresses) -> None:
        nonlocal served
        served = True
        hooks.ready(running)

    try:
        run(start, settings, ServerHooks(ready, hooks.until))
    except ReplacedError as error:
        exit_with_error(error.message, EXIT_REPLACED, stderr)
    except ElanusError as error:
        code, reason = exit_code(error), error.message
    except ModuleNotFoundError as error:
        code, reason = EXIT_WRONG_SETTINGS, f"a library is missing: {error}; pip install 'elanus[cluster]'"
    else:
        leave(0)
    exit_with_error(reason, EXIT_FAILED if served else code, stderr)


def exit_with_error(reason: str, code: int, stderr: TextIO | None = None) -> NoReturn:
    """Write the reason to `stderr` (default: standard error), with control characters written out, and exit."""
    (stderr or sys.stderr).write(escape_lines(f"{ERROR_PREFIX}{hide_logins(reason)}\n"))
    leave(code)


def run(start: Start, settings: Settings, hooks: ServerHooks) -> None:
    """Run the server until it stops. Raises its startup error or fatal failure."""
    allow_descriptors()
    # Exempt long-lived imports from garbage collection; each full pass over them would stall all calls for 60 ms.
    gc.freeze()
    gc.callbacks.append(ImportFreezer())
    COLLECTOR.take_over()
    CompileListener.loaded = _freeze_numba
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(serve(start, settings, hooks))


class ImportFreezer:
    """A callback of the garbage collector that exempts a library which is imported late, such as numba, piece by piece.

    Otherwise each full collection during and after the import would stall all calls for longer than the one before.
    It freezes only a bounded number of times, since a frozen object that becomes cyclic garbage is never freed.
    """

    MODULES_MIN = IMPORTED_MODULES_MIN

    def __init__(self) -> None:
        self._module_count = len(sys.modules)

    def __call__(self, phase: str, details: dict[str, int]) -> None:
        is_collected = phase == "stop" and details["generation"] == 2
        if is_collected and len(sys.modules) >= self._module_count + self.MODULES_MIN:
            self._module_count = len(sys.modules)
            gc.freeze()


@cache
def _freeze_numba() -> None:
    """Exempt the objects that numba creates with its first kernel from garbage collection.

    This runs only once, since a frozen object that later becomes cyclic garbage is never freed.
    """
    gc.collect()
    gc.freeze()


def allow_descriptors() -> None:
    """Raise the open file limit to the maximum allowed; shells default to about a thousand."""
    SYSTEM.raise_descriptors_max()


async def serve(start: Start, settings: Settings, hooks: ServerHooks) -> None:
    """Like `run`, on the current event loop."""
    stop_requested = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(_watch_signals(stop_requested))
        sock = _bind_metrics(settings)
        health = None if sock is None else HealthServer(sock, STARTING)
        if health is not None:
            stack.push_async_callback(health.stop)
        server = await _start_unless_stopped(start, settings, stop_requested)
        if server is None:
            return
        try:
            await _serve_until(server, health, hooks, stop_requested)
            await asyncio.sleep(settings.server.drain_s)
        finally:
            with _late_stop_cut(settings, server.handover_steps if isinstance(server, HandingOver) else int):
                await server.stop(settings.server.stop_grace_s)


async def _start_unless_stopped(start: Start, settings: Settings, stop_requested: asyncio.Event) -> Server | None:
    """Start and return the server, or return None if a stop is requested first."""
    starting = asyncio.ensure_future(start(settings))
    stop_wait = asyncio.create_task(stop_requested.wait())
    thresholds = gc.get_threshold()
    gc.set_threshold(STARTUP_GC_THRESHOLD)
    try:
        await asyncio.wait((starting, stop_wait), return_when=asyncio.FIRST_COMPLETED)
    finally:
        gc.set_threshold(*thresholds)
    stop_wait.cancel()
    if starting.done():
        return starting.result()
    with _late_stop_cut(settings):
        starting.cancel()
        await asyncio.gather(starting, return_exceptions=True)
    return None


async def _serve_until(
    server: Server, health: HealthServer | None, hooks: ServerHooks, stop_requested: asyncio.Event
) -> None:
    if health is not None:
        of_store = (server.degraded, server.collect_metrics) if isinstance(server, Degradable) else ()
        health.probes = Probes(server.fault, server.metrics, server.warnings, *of_store)
    hooks.ready(ServerAddresses(server.address, health.port if health else -1))
    ends = [asyncio.create_task(end) for end in (stop_requested.wait(), server.wait_failed(), hooks.until())]
    try:
        done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        for end in done:
            end.result()
    finally:
        for end in ends:
            end.cancel()
        await asyncio.gather(*ends, return_exceptions=True)
        if health is not None:
            health.probes = Probes(lambda: server.fault() or "stopping", server.metrics)


def _bind_metrics(settings: Settings) -> socket.socket | None:
    port = settings.server.metrics_port
    return bind(settings.server.host, port, "server.metrics_port (--metrics-port; -1 is off)") if port >= 0 else None


def _watch_signals(stop_requested: asyncio.Event) -> Callable[[], None]:
    """Set `stop_requested` on the first stop signal, and exit on the second. Return a function that undoes this."""
    loop = asyncio.get_running_loop()
    first_s = 0.0

    def call() -> None:
        nonlocal first_s
        if not stop_requested.is_set():
            stop_requested.set()
            first_s = loop.time()
        elif loop.time() - first_s > SAME_SIGNAL_S:
            os._exit(EXIT_CUT)

    return SYSTEM.watch_stop_signals(loop, call)


@contextlib.contextmanager
def _late_stop_cut(settings: Settings, progress: Callable[[], int] = int) -> Iterator[None]:
    """Exit if the shutdown in this block makes no progress for too long. Uses a thread, as the loop may be stuck."""
    seconds = settings.server.stop_grace_s + STOP_S_MAX - ServerSettings().stop_grace_s

    ended = threading.Event()

    def watch(seen: int) -> None:
        while not ended.wait(seconds):
            before, seen = seen, progress()
            if seen == before:
                sys.stderr.write(f"elanus: the stop took longer than {seconds} s and was cut\n")
                os._exit(EXIT_CUT)

    threading.Thread(target=watch, args=(progress(),), daemon=True).start()
    try:
        yield
    finally:
        ended.set()
