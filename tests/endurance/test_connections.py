"""With 10,000 idle and 500 busy connections, half of them slow or silent, no search waits for a slow client, CPU time
and memory stay bounded, and no descriptor leaks.
"""

from __future__ import annotations

import asyncio
import json
import random
import resource
import time
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil
import pytest
from pymilvus import MilvusClient

from elanus.http import frames
from elanus.http.frames import frame
from tests.support.servers import LocalServer

IDLE, BUSY, SLOW = 10_000, 250, 250
SPARE_DESCRIPTORS = 500
"""Descriptors that the client and the server need for other things than connections."""
AT_ONCE = 100
"""The number of connections opened concurrently."""
MEASURED_S = 7.0
PAUSE_S = 2.0
"""The pause between a connection's searches."""
SLOW_PAUSE_S = 0.5
"""The pause between the chunks that a slow client sends."""
CPU_RATIO_MAX = 3.0
"""For the server's CPU time per search. It includes the slow clients' requests, which add about a third."""
IDLE_BYTES_MAX = 24 * 1024
"""Server memory per idle connection."""
CROWD_BYTES_MAX = 512 * 2**20
GIVEN_BACK_S_MAX = 5.0
GREETING = frames.PREFACE + frame(frames.SETTINGS, 0, 0)
SEARCH = json.dumps({"collectionName": "rows", "data": [[0.5] * 8], "limit": 10}).encode()
SEARCH_HEAD = b"POST /v2/vectordb/entities/search HTTP/1.1\r\nhost: localhost\r\ncontent-length: %d\r\n\r\n"

Connected = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Taken(NamedTuple):
    """Median latency, p99 latency and server CPU time per search.

    The p99 is the median over one-second windows, so that a machine stall affects only one or two.
    """

    middle_s: float
    high_s: float
    processor_s: float

    def __str__(self) -> str:
        return " / ".join(f"{1000 * seconds:.2f}" for seconds in self)


class Crowd:
    """Clients of one server."""

    def __init__(self, port: int, server: psutil.Process) -> None:
        self._port = port
        self._server = server
        self._gate = asyncio.Semaphore(AT_ONCE)
        self.open: list[asyncio.StreamWriter] = []

    async def connect(self) -> Connected:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port, limit=1024)
        self.open.append(writer)
        return reader, writer

    async def idle(self, number: int) -> None:
        """Send a preface or one request, then stay idle."""
        async with self._gate:
            reader, writer = await self.connect()
            if number % 2:
                writer.write(GREETING)
                await reader.readexactly(frames.HEAD_BYTES)
            else:
                await search(reader, writer)

    async def slow(self, number: int) -> None:
        """Send nothing, never finish the request, or never read the response."""
        await asyncio.sleep(random.random() * SLOW_PAUSE_S)
        _, writer = await self.connect()
        kind = number % 4
        if kind == 0:
            return
        writer.transport.pause_reading()
        while not writer.is_closing():
            if kind == 1:
                writer.write(GREETING if not number else frame(frames.PING, 0, 0, bytes(8)))
                number = 1
            elif kind == 2:
                writer.write(SEARCH_HEAD % 100_000 if number else b" ")
                number = 0
            else:
                writer.write(b"GET /openapi.json HTTP/1.1\r\nhost: localhost\r\n\r\n")
            await asyncio.sleep(SLOW_PAUSE_S)

    async def busy(self, end_s: float, taken_s: dict[int, list[float]]) -> None:
        """Search repeatedly."""
        reader, writer = await self.connect()
        await asyncio.sleep(random.random() * PAUSE_S)
        while time.monotonic() < end_s:
            begun_s = time.monotonic()
            await search(reader, writer)
            taken_s[int(begun_s)].append(time.monotonic() - begun_s)
            await asyncio.sleep(PAUSE_S)

    async def measure(self) -> Taken:
        """Measure the searches of the busy clients."""
        taken_s: dict[int, list[float]] = defaultdict(list)
        before = self._server.cpu_times()
        await asyncio.gather(*(self.busy(time.monotonic() + MEASURED_S, taken_s) for _ in range(BUSY)))
        after = self._server.cpu_times()
        processor_s = after.user + after.system - before.user - before.system
        every_s = np.concatenate(list(taken_s.values()))
        high_s = np.median([np.quantile(of_second, 0.99) for of_second in taken_s.values()])
        return Taken(float(np.median(every_s)), float(high_s), processor_s / len(every_s))

    def leave(self) -> None:
        """Close all connections."""
        for writer in self.open:
            writer.transport.abort()
        self.open.clear()


async def search(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(SEARCH_HEAD % len(SEARCH) + SEARCH)
    head = await reader.readuntil(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200"), head
    size = int(head.lower().partition(b"content-length: ")[2].partition(b"\r\n")[0])
    assert b'"code":0' in await reader.readexactly(size)


@pytest.mark.extended
@pytest.mark.timed
def test_many_idle_and_slow_connections_do_not_affect_others(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    idle = allowed(IDLE, capsys)
    # Start with a shell's usual limit of 1,024 descriptors, which the server must raise.
    server = LocalServer(tmp_path / "data", prefix=("sh", "-c", 'ulimit -Sn 1024; exec "$@"', "sh")).wait_ready()
    try:
        fill(server)
        message = asyncio.run(drill(server, idle))
    finally:
        server.kill()
    with capsys.disabled():
        print(f"\n{message}")


def allowed(requested: int, capsys: pytest.CaptureFixture[str]) -> int:
    """Return the number of idle connections that the descriptor limit allows besides the busy ones."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        # The server reserves a quarter of its descriptors for files.
        free = int(0.75 * hard) - BUSY - SLOW - SPARE_DESCRIPTORS
        if free < requested:
            with capsys.disabled():
                print(f"\n{free} idle connections, not {requested}: the system allows {hard} descriptors")
            return free
    return requested


def fill(server: LocalServer) -> None:
    client = MilvusClient(server.uri)
    client.create_collection("rows", 8, consistency_level="Strong")
    vectors = np.random.default_rng(1).random((1000, 8))
    client.insert("rows", [{"id": key, "vector": vector} for key, vector in enumerate(vectors)])
    client.close()


async def drill(server: LocalServer, idle: int) -> str:
    process = psutil.Process(server.process.pid)
    crowd = Crowd(int(server.address.rpartition(":")[2]), process)
    before = await crowd.measure()
    crowd.leave()
    descriptors, memory_bytes = process.num_fds(), process.memory_info().rss
    await asyncio.gather(*(crowd.idle(number) for number in range(idle)))
    each_bytes = (process.memory_info().rss - memory_bytes) / idle
    slow = [asyncio.create_task(crowd.slow(number)) for number in range(SLOW)]
    during = await crowd.measure()
    assert process.num_fds() > idle, "the idle ones are still there"
    crowd_bytes = process.memory_info().rss - memory_bytes
    for task in slow:
        task.cancel()
    crowd.leave()
    begun_s = time.monotonic()
    while process.num_fds() > descriptors:
        assert time.monotonic() - begun_s < GIVEN_BACK_S_MAX, f"{process.num_fds()} descriptors, {descriptors} before"
        await asyncio.sleep(0.05)
    given_back_s = time.monotonic() - begun_s
    after = await crowd.measure()
    crowd.leave()
    message = (
        f"{idle} idle, {BUSY} busy and {SLOW} slow or silent connections: searches took {before} ms, {during} beside "
        f"them, {after} after them (median / 99th percentile / processor); {each_bytes / 1024:.1f} KiB for each idle "
        f"connection, {crowd_bytes / 2**20:.0f} MiB for all; descriptors back after {given_back_s:.2f} s"
    )
    assert each_bytes < IDLE_BYTES_MAX, message
    assert crowd_bytes < CROWD_BYTES_MAX, message
    assert during.processor_s < CPU_RATIO_MAX * max(before.processor_s, after.processor_s), message
    assert during.high_s < SLOW_PAUSE_S, message
    return message
