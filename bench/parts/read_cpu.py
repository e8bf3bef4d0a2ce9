"""The server's CPU time for small reads, over that of the previous release, standalone and in a cluster.

  python -m bench.parts.read_cpu [--rounds N] [--deployments standalone,cluster]

Both releases hold the same rows, indexed by HNSW, and are called in alternating rounds. The inserts before the searches
of the last row are not counted. The cluster needs `etcd` on the PATH.
"""

from __future__ import annotations

import argparse
import socket
import sys
import time
from contextlib import ExitStack, closing
from itertools import count, product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import numpy as np
import psutil  # type: ignore[import-untyped]
from pymilvus import MilvusClient
from tests.support.releases import PACKAGE, previous_release

import elanus
from bench.parts.cluster_cpu import CALLS, SETTLE_S, cpu_s, embeddings
from bench.support.environment import compile_kernel
from bench.support.raw_calls import NAME, ROWS, fill
from bench.support.results import print_row, print_table
from bench.support.server_process import Launch, free_ports

ROUND_CALLS: Final = 100
AFTER_INSERT: Final = "after an insert"
COMMANDS: Final = {
    "standalone": ("serve", "--data", "store", "--metrics-port", "-1"),
    "cluster": ("up", "--coordinators", "1", "--streaming", "1", "--query", "1"),
}


class Release:
    """A filled deployment of the source in `package`, and its clients."""

    def __init__(self, package: Path, deployment: str, stack: ExitStack) -> None:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="elanus-reads-")))
        (port,) = free_ports(1)
        command = (sys.executable, "-m", "elanus", *COMMANDS[deployment], "--port", str(port), "--processes", "1")
        server = stack.enter_context(Launch(command, port, directory, {"PYTHONPATH": str(package.parent)}).start())
        while not is_listening(port):
            server.check_alive()
            time.sleep(0.2)
        fill(port, embeddings(ROWS, 0))
        uri = f"http://127.0.0.1:{port}"
        self.clients = {
            "pymilvus": stack.enter_context(closing(MilvusClient(uri))),
            "elanus": stack.enter_context(closing(elanus.connect(uri))),
        }
        self._server = psutil.Process(server.pid)
        self._numbers = count()
        (self._row,) = self.clients["pymilvus"].get(NAME, [0])

    def measure(self, client_name: str, call: str) -> float:
        """Run one round, and return the median CPU microseconds of a call in all processes together."""
        client = self.clients[client_name]
        pids = [process.pid for process in (self._server, *self._server.children(recursive=True))]
        read = CALLS["search" if call == AFTER_INSERT else call]
        costs_s = []
        for vector in embeddings(ROUND_CALLS, 1).tolist():
            number = next(self._numbers)
            if call == AFTER_INSERT:
                client.insert(NAME, [{**self._row, "id": ROWS + number, "vector": embeddings(1, number)[0]}])
            before_s = sum(map(cpu_s, pids))
            assert read(client, vector, number)
            time.sleep(0.0005)  # A process's clock lags while it runs.
            costs_s.append(sum(map(cpu_s, pids)) - before_s)
        return 1e6 * float(np.median(costs_s))


def is_listening(port: int) -> bool:
    """Return whether the loopback port accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m bench.parts.read_cpu")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--deployments", default=",".join(COMMANDS))
    options = parser.parse_args()
    compile_kernel()
    print_table(["CPU µs per call", "Deployment", "Client", "Previous", "This", "Ratio"])
    for deployment in options.deployments.split(","):
        with ExitStack() as stack:
            previous = previous_release(Path(stack.enter_context(TemporaryDirectory()), "src"))
            releases = [Release(package, deployment, stack) for package in (previous, PACKAGE)]
            time.sleep(SETTLE_S)
            for call, client in product((*CALLS, AFTER_INSERT), releases[0].clients):
                rounds = [[release.measure(client, call) for release in releases] for _ in range(options.rounds)]
                previous_us, this_us = np.median(rounds, axis=0)
                print_row(
                    call, deployment, client, f"{previous_us:.0f}", f"{this_us:.0f}", f"{this_us / previous_us:.2f}"
                )


if __name__ == "__main__":
    main()
