"""Through an overload, a restart and a crash, every call of an SDK gives the right answer or an error that it reports.

Each language's program repeats four calls, and prints `outcome CALL VALUE` for each. Reads have a timeout of 500 ms.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from bench.support.load_client import ConnectionPool
from pymilvus import MilvusClient

import elanus
from elanus.wire.proto.messages import messages
from tests.clients.other_languages.test_other_languages import HERE, RUN_S_MAX, go, java, node
from tests.support.servers import LocalServer
from tests.support.services import free_port, pause_process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.soak, pytest.mark.apart]
ROW_COUNT = 200
ANSWERS = {"has": "true", "search": "10", "iterate": str(ROW_COUNT)}
PAUSE_S = 0.33
"""Long enough that a waiting read is late, and too short for it to expire."""
REFUSALS_MIN = 50
RIVAL_COUNT = 200
"""So many connections make a round of the queue long, and a stall then finds most of the SDK's calls waiting."""


def python(directory: Path, program: str) -> list[str]:
    return [sys.executable, str(directory / f"{program.lower()}.py")]


def read_outcomes(output: Path) -> list[tuple[str, str]]:
    return re.findall(r"^outcome (\w+) (.*)\n", output.read_text(), re.MULTILINE)


def wait_for_answers(output: Path) -> None:
    """Wait until each kind of call succeeds again, more often than those in flight could."""
    start = len(read_outcomes(output))

    def are_all_answered() -> bool:
        counts = Counter(call for call, value in read_outcomes(output)[start:] if value != "error")
        return all(counts[call] > 4 for call in (*ANSWERS, "insert"))

    wait_until(are_all_answered, "answers to all calls", within_s=RUN_S_MAX, pause_s=0.2)


def count_refusals(metrics_port: int) -> float:
    with urllib.request.urlopen(f"http://127.0.0.1:{metrics_port}/metrics") as response:
        return sum(map(float, re.findall(rb"^elanus_queue_refusals_total\S* (\S+)", response.read(), re.MULTILINE)))


def overload(server: LocalServer, port: int, metrics_port: int) -> None:
    """Keep the queue full of queries without a timeout, so that all refusals are the SDK's, and stall the server."""
    query = messages().QueryRequest(collection_name="items", expr="id >= 0", output_fields=["*"]).SerializeToString()
    with closing(ConnectionPool(port, [""] * RIVAL_COUNT, "Query")) as pool:

        def stall() -> bool:
            for connection in pool.connections * 4:
                connection.send(query, None, 0.0)
            while len(pool.connections[-1].streams) > 2:
                pool.poll()
            pause_process(server.process.pid)
            time.sleep(PAUSE_S)
            os.kill(server.process.pid, signal.SIGCONT)
            while any(connection.streams for connection in pool.connections):
                pool.poll()
            return count_refusals(metrics_port) >= REFUSALS_MIN

        wait_until(stall, "refused reads", within_s=RUN_S_MAX)


@pytest.mark.parametrize("language", [python, node, go, java])
def test_every_call_is_right_or_fails_visibly(
    language: Callable[[Path, str], list[str]], serve: Callable[..., LocalServer], tmp_path: Path
) -> None:
    program = language(shutil.copytree(HERE / language.__name__, tmp_path / "program"), "Overload")
    port, metrics_port, output = free_port(), free_port(), tmp_path / "outcomes"
    flags = "--port", str(port), "--metrics-port", str(metrics_port)
    server = serve(*flags, directory=tmp_path / "data")
    with closing(MilvusClient(server.uri)) as client:
        for name in ("items", "written"):
            client.create_collection(name, dimension=2, consistency_level="Strong")
        client.insert("items", [{"id": key, "vector": [key, 1]} for key in range(ROW_COUNT)])
    with output.open("w") as file, subprocess.Popen([*program, server.address], stdout=file) as process:
        try:
            wait_for_answers(output)
            overload(server, port, metrics_port)
            for end in (LocalServer.stop, LocalServer.kill):
                wait_for_answers(output)
                end(server)
                server = serve(*flags, directory=tmp_path / "data")
            wait_for_answers(output)
        finally:
            process.kill()

    answers = Counter(outcome for outcome in read_outcomes(output) if outcome[1] != "error")
    assert {outcome for outcome in answers if outcome[0] != "insert"} == set(ANSWERS.items())
    with closing(MilvusClient(server.uri)) as client:
        stored_keys = elanus.read(client, "written", columns=["id"]).read_all()["id"].to_pylist()
    # A write that failed may have been applied, and one that the SDK has resent may have been applied twice.
    assert {int(value) for call, value in answers if call == "insert"} <= set(stored_keys)
