"""Client processes: a single one per system, and groups that start together at a barrier.

They are spawned, not forked, so that none inherits a gRPC channel or a thread. They die with the benchmark.
"""

from __future__ import annotations

import multiprocessing
import signal
import traceback
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier
from pathlib import Path
from types import TracebackType
from typing import Any

from bench.support.server_process import Server, ServerDied, die_with_parent
from bench.systems import client

ALIVE_POLL_S = 1.0


_spawn = multiprocessing.get_context("spawn")


class ClientFailed(RuntimeError):
    """A client process raised an exception or exited. The message has its traceback."""


def _serve(orders: Connection, gates: Mapping[int, Barrier]) -> None:
    """Run each function that arrives and reply with (success, value or traceback), until the pipe closes."""
    die_with_parent()
    client.gates.update(gates)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    while True:
        try:
            function, args = orders.recv()
        except EOFError:
            return
        try:
            response = (True, function(*args))
        except Exception:
            response = (False, traceback.format_exc())
        orders.send(response)


class ClientProcess:
    """One client process, which runs one function at a time.

    Each `begin` must be followed by one `result`. Leaving the context kills the process.
    """

    def __init__(self, gates: Mapping[int, Barrier] | None = None) -> None:
        self._orders, theirs = _spawn.Pipe()
        self._process = _spawn.Process(target=_serve, args=(theirs, gates or {}), daemon=True)
        self._process.start()
        theirs.close()
        self.run(None, client.prepare)

    def __enter__(self) -> ClientProcess:
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, at: TracebackType | None) -> None:
        self._process.kill()
        self._process.join()
        self._orders.close()

    def begin[**P](self, function: Callable[P, Any], *args: P.args, **_none: P.kwargs) -> None:
        """Start `function` in the client process."""
        self._orders.send((function, args))

    def result(self, server: Server | None) -> Any:
        """Wait for the function's result. Raises `ServerDied` as soon as `server` exits."""
        while not self._orders.poll(ALIVE_POLL_S):
            if server is not None:
                server.check_alive()
        try:
            done, value = self._orders.recv()
        except EOFError as gone:
            raise ClientFailed("the client process is gone") from gone
        if not done:
            if server is not None:
                server.check_alive()
            raise ClientFailed(value)
        return value

    def run[**P, T](self, server: Server | None, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function` in the client process and return its value."""
        self.begin(function, *args, **kwargs)
        value: T = self.result(server)
        return value


class Crowd:
    """A pool of concurrent client processes. They are reused, because starting them takes longer than a measurement."""

    def __init__(self) -> None:
        self._start()

    def _start(self) -> None:
        gates = {clients: _spawn.Barrier(clients) for clients in client.GROUPS}
        self._stack = ExitStack()
        self._askers = [self._stack.enter_context(ClientProcess(gates)) for _ in range(max(client.GROUPS))]

    def __enter__(self) -> Crowd:
        return self

    def __exit__(self, *fault: object) -> None:
        self._stack.close()

    def rate(self, server: Server, ask: client.Ask, queries_file: Path, clients: int, span_s: float) -> float:
        """Return the queries per second of `clients` clients that send single queries for `span_s` seconds."""
        askers = self._askers[:clients]
        for position, asker in enumerate(askers):
            asker.begin(client.search_for, ask, queries_file, position * 100, span_s, clients)
        try:
            return sum(asker.result(server) for asker in askers)
        except ClientFailed, ServerDied:
            # Some may still be waiting for a response, so the next server gets new ones.
            self._stack.close()
            self._start()
            raise
