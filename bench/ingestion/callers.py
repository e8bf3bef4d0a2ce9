"""Callers in a process of their own, which cost a few microseconds for each search, and writers on threads."""

from __future__ import annotations

import math
import multiprocessing
import selectors
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Final, Protocol

import numpy as np

from bench.support.environment import import_from
from bench.support.load_client import ConnectionPool
from bench.support.server_process import die_with_parent

CALLERS: Final = 16
WRITERS: Final = 8
"""Writes in flight, so that slow answers do not lower their rate."""
ANSWERS_MAX: Final = 4_000_000
LATE_S_MAX: Final = 0.1
"""At a fixed rate, a search that finds no free caller within this time is not sent."""
POLL_S: Final = 0.1
START_S_MAX: Final = 120.0
_RATE, _ANSWERED, _FAILED = range(3)
_spawn = multiprocessing.get_context("spawn")


class Searches(Protocol):
    """Numbered connections, each of which has one search at a time in flight."""

    def send(self, caller: int, number: int) -> None:
        """Send the search with this number, which wraps around."""

    def poll(self, timeout_s: float) -> list[tuple[int, bool]]:
        """Return the callers whose answers arrive first, and whether each is a success."""


class GrpcSearches:
    """Sends Milvus's search messages."""

    def __init__(self, port: int, messages: Sequence[bytes], caller_count: int) -> None:
        self._pool = ConnectionPool(port, ["default"] * caller_count)
        self._messages = messages

    def send(self, caller: int, number: int) -> None:
        self._pool.connections[caller].send(self._messages[number % len(self._messages)], caller, 0.0)

    def poll(self, timeout_s: float) -> list[tuple[int, bool]]:
        return [(reply.tag, reply.is_ok) for reply in self._pool.poll(timeout_s)]


class PostgresSearches:
    """Executes a prepared `statement` with each of the binary `vectors`, through libpq."""

    def __init__(self, port: int, width: int, statement: str, vectors: Sequence[bytes], caller_count: int) -> None:
        import_from("postgres")
        import psycopg

        self._vectors = vectors
        self._selector = selectors.DefaultSelector()
        self._connections: list[Any] = []
        for caller in range(caller_count):
            connection = psycopg.connect(host="127.0.0.1", port=port, user="bench", dbname="postgres", autocommit=True)
            connection.execute(f"SET hnsw.ef_search = {width}")
            connection.pgconn.prepare(b"search", statement.encode())
            self._selector.register(connection.pgconn.socket, selectors.EVENT_READ, caller)
            self._connections.append(connection)

    def send(self, caller: int, number: int) -> None:
        vector = self._vectors[number % len(self._vectors)]
        self._connections[caller].pgconn.send_query_prepared(b"search", [vector], [1], 1)

    def poll(self, timeout_s: float) -> list[tuple[int, bool]]:
        answers = []
        for key, _ in self._selector.select(timeout_s):
            connection = self._connections[key.data].pgconn
            connection.consume_input()
            if not connection.is_busy():
                results = list(iter(connection.get_result, None))
                answers.append((key.data, results[0].ntuples > 0))
        return answers


class Callers:
    """What the process of callers has done so far."""

    def __init__(self, state: Any, latencies: Any) -> None:
        self._state = state
        self._latencies_s = np.frombuffer(latencies, np.float32)

    def set_rate(self, searches_per_s: float) -> None:
        """Have searches arrive at random at this rate. With infinity, the callers never pause."""
        self._state[_RATE] = searches_per_s

    @property
    def answered(self) -> int:
        return int(self._state[_ANSWERED])

    @property
    def failed(self) -> int:
        return int(self._state[_FAILED])

    def measure_rate(self, seconds: float) -> float:
        """Wait, and return the answers a second meanwhile."""
        before, start_s = self.answered, time.monotonic()
        time.sleep(seconds)
        return (self.answered - before) / (time.monotonic() - start_s)

    def find_p99_ms(self, first: int) -> float:
        """Return the 99th percentile of the answers from this number on."""
        return 1000 * float(np.quantile(self._latencies_s[first : self.answered], 0.99))


@contextmanager
def start_callers(connect: Callable[[int], Searches], caller_count: int) -> Iterator[Callers]:
    """Connect the callers, who wait for a rate. `connect` must be picklable."""
    state, latencies, is_ready = _spawn.RawArray("d", 3), _spawn.RawArray("f", ANSWERS_MAX), _spawn.Event()
    process = _spawn.Process(target=_call, args=(connect, caller_count, state, latencies, is_ready), daemon=True)
    process.start()
    try:
        if not is_ready.wait(START_S_MAX):
            raise TimeoutError("the callers have not connected")
        yield Callers(state, latencies)
        if not process.is_alive():
            raise RuntimeError("the callers have ended early")
    finally:
        process.kill()
        process.join()


def _call(connect: Callable[[int], Searches], caller_count: int, state: Any, latencies: Any, is_ready: Any) -> None:
    die_with_parent()
    searches, random = connect(caller_count), np.random.default_rng(2)
    free, sent_s = list(range(caller_count)), [0.0] * caller_count
    sent_count = answered = 0
    due_s = 0.0
    is_ready.set()
    while answered < ANSWERS_MAX - caller_count:
        rate, now_s = state[_RATE], time.monotonic()
        due_s = max(due_s, now_s - LATE_S_MAX) if rate else now_s + POLL_S / 10
        while free and due_s <= now_s:
            caller = free.pop()
            searches.send(caller, sent_count)
            sent_s[caller] = now_s
            sent_count += 1
            if rate < math.inf:
                due_s += random.exponential(1 / rate)
        for caller, is_ok in searches.poll(min(POLL_S, due_s - now_s) if free else POLL_S):
            free.append(caller)
            latencies[answered] = time.monotonic() - sent_s[caller]
            answered += is_ok
            state[_ANSWERED] = answered
            state[_FAILED] += not is_ok


@contextmanager
def pace_writes(writes: Iterator[Callable[[], None]], writes_per_s: float) -> Iterator[list[Future[float]]]:
    """Make the writes at this rate during the block, as far as the server keeps up. Each future has the seconds."""
    sent: list[Future[float]] = []
    is_stopped, free_writers = threading.Event(), threading.Semaphore(WRITERS)

    def make(write: Callable[[], None]) -> float:
        start_s = time.monotonic()
        try:
            write()
        finally:
            free_writers.release()
        return time.monotonic() - start_s

    def send() -> None:
        due_s = time.monotonic()
        while not is_stopped.wait(max(0.0, due_s - time.monotonic())):
            free_writers.acquire()
            sent.append(pool.submit(make, next(writes)))
            due_s += 1 / writes_per_s

    with ThreadPoolExecutor(1 + WRITERS) as pool:
        sender = pool.submit(send)
        try:
            yield sent
        finally:
            is_stopped.set()
            sender.result()
    for write in sent:
        write.result()
