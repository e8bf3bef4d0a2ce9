"""Server startup, the ready announcement, and every way to shut down."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import signal
import socket
import sys

import msgspec
import pytest

from elanus.app.config.settings import ServerSettings, Settings, SettingsError
from elanus.app.server.health import bind
from elanus.app.server.serve import (
    EXIT_FAILED,
    EXIT_WRONG_SETTINGS,
    ServerAddresses,
    ServerHooks,
    forever,
    run,
    run_and_exit,
)
from elanus.base.errors import InUseError, StorageError
from tests.app.server.test_health import get
from tests.support.services import free_port

QUIET = Settings(server=ServerSettings(metrics_port=-1))


class MemoryServer:
    """A stub that serves nothing but starts, fails and stops like a real server."""

    def __init__(self, settings: Settings, fails: Exception | None = None) -> None:
        self.address = f"{settings.server.host}:{settings.server.port}"
        self.fails = fails
        self.stopped_with: list[float] = []

    def fault(self) -> str:
        return ""

    def metrics(self) -> bytes:
        return b""

    def warnings(self) -> tuple[str, ...]:
        return ()

    async def wait_failed(self) -> None:
        if self.fails is not None:
            raise self.fails
        await asyncio.Event().wait()

    async def stop(self, grace_s: float) -> None:
        self.stopped_with.append(grace_s)


def play(server: MemoryServer, settings: Settings, hooks: ServerHooks) -> None:
    async def start(provided: Settings) -> MemoryServer:
        assert provided is settings
        return server

    run(start, settings, hooks)


async def at_once() -> None:
    """Return immediately, which requests shutdown."""


def test_stops_cleanly_when_companion_finishes() -> None:
    server, message = MemoryServer(QUIET), list[ServerAddresses]()
    play(server, QUIET, ServerHooks(message.append, at_once))
    assert message == [ServerAddresses("127.0.0.1:19530", -1)]
    assert server.stopped_with == [QUIET.server.stop_grace_s]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_stops_cleanly_on_signal(number: signal.Signals) -> None:
    before = signal.getsignal(number)
    server = MemoryServer(QUIET)
    play(server, QUIET, ServerHooks(lambda _: os.kill(os.getpid(), number), forever))
    assert server.stopped_with == [QUIET.server.stop_grace_s]
    assert signal.getsignal(number) == before


@pytest.mark.parametrize("serves", [False, True])
def test_settings_error_is_permanent_only_during_startup(serves: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same error in a server that has already served may be transient."""

    async def start(_: Settings) -> MemoryServer:
        if not serves:
            raise SettingsError("the bucket is gone")
        return MemoryServer(QUIET, fails=SettingsError("the bucket is gone"))

    monkeypatch.setattr("elanus.app.server.serve.leave", sys.exit)  # exiting would also end the test run
    message = io.StringIO()
    with pytest.raises(SystemExit) as ended:
        run_and_exit(start, QUIET, ServerHooks(lambda _: None, forever), message)
    assert ended.value.code == (EXIT_FAILED if serves else EXIT_WRONG_SETTINGS)
    assert message.getvalue() == "elanus: the bucket is gone\n"


def test_signal_interrupts_slow_startup() -> None:
    begun = []

    async def start(_: Settings) -> MemoryServer:
        begun.append(True)
        os.kill(os.getpid(), signal.SIGTERM)
        await forever()
        raise AssertionError

    run(start, QUIET, ServerHooks(lambda _: None, forever))
    assert begun


def test_failure_is_raised_after_shutdown() -> None:
    server = MemoryServer(QUIET, fails=StorageError("the disk is gone"))
    with pytest.raises(StorageError, match="the disk is gone"):
        play(server, QUIET, ServerHooks(lambda _: None, forever))
    assert len(server.stopped_with) == 1


def test_metrics_port_in_use_fails_before_startup() -> None:
    with contextlib.closing(bind("127.0.0.1", 0, "x")) as holder:
        settings = msgspec.structs.replace(QUIET, server=ServerSettings(metrics_port=holder.getsockname()[1]))
        server = MemoryServer(settings)
        with pytest.raises(InUseError, match="--metrics-port"):
            play(server, settings, ServerHooks(lambda _: None, at_once))
    assert server.stopped_with == []


def test_metrics_port_is_released_on_shutdown() -> None:
    settings = msgspec.structs.replace(QUIET, server=ServerSettings(metrics_port=0))
    message: list[ServerAddresses] = []
    play(MemoryServer(settings), settings, ServerHooks(message.append, at_once))
    assert message[0].metrics_port > 0
    with contextlib.closing(socket.create_server(("127.0.0.1", message[0].metrics_port))):
        pass


def test_server_is_live_but_not_ready_while_it_starts() -> None:
    port = free_port()
    settings = Settings(server=ServerSettings(host="127.0.0.1", metrics_port=port))
    seen: list[tuple[int, bytes]] = []

    async def probe() -> None:
        seen.extend([await asyncio.to_thread(get, port, path) for path in ("/livez", "/healthz")])

    async def start(_: Settings) -> MemoryServer:
        await probe()
        return MemoryServer(settings)

    run(start, settings, ServerHooks(lambda _: None, probe))
    assert seen == [(200, b"OK"), (503, b"starting"), (200, b"OK"), (200, b"OK")]


def test_server_is_unready_but_still_serves_while_it_drains(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = Settings(server=ServerSettings(metrics_port=0, drain_s=123.0))
    server, message, seen, sleep = MemoryServer(settings), list[ServerAddresses](), list[object](), asyncio.sleep

    async def probe_instead(seconds: float) -> None:
        if seconds == settings.server.drain_s:
            seen.extend([await asyncio.to_thread(get, message[0].metrics_port, "/healthz"), len(server.stopped_with)])
        else:
            await sleep(seconds)

    monkeypatch.setattr(asyncio, "sleep", probe_instead)
    play(server, settings, ServerHooks(message.append, at_once))
    assert seen == [(503, b"stopping"), 0] and len(server.stopped_with) == 1
