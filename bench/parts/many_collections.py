"""How costs grow with the number of loaded collections: `python -m bench.parts.many_collections [FEW MANY]`.

One server is filled with FEW collections of 50 rows, measured, filled up to MANY, and measured again. Each time it
measures creating one more collection (create, index, load, insert), a flush, a search, and a restart. Costs are the
server's CPU time, so a busy machine changes them little. The exit code is 3 if a ratio exceeds its bound. Linux only.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
from pymilvus import DataType, MilvusClient
from tests.support.launcher import ELANUS, serve_words

from bench.support.results import GOAL_MISSED, print_row, print_table
from bench.support.server_process import Server, free_ports

DIMENSION, ROW_COUNT = 8, 50
SAMPLES = 15
IDLE_SHARE = 0.02
"""The server counts as idle below this share of a core."""
START_S_MAX = 600.0
CALL_RATIO_MAX = 1.5
RESTART_SLACK = 1.2
"""A restart may grow by this much more than the number of collections."""


class Costs(NamedTuple):
    """Milliseconds of the server's CPU time; the last two are counted from the start of the process."""

    create: float
    flush: float
    search: float
    first_search: float
    all_served: float


class Subject:
    """A server on `folder` and its client."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        vectors = np.random.default_rng(0).random((ROW_COUNT, DIMENSION)).tolist()
        self._rows = [{"id": key, "vector": vector} for key, vector in enumerate(vectors)]
        self.count = 0
        self.start()

    def start(self) -> None:
        """Start the server and wait until it listens."""
        (port,) = free_ports(1)
        command = [*ELANUS, *serve_words(self._directory / "data", "--port", str(port))]
        log = self._directory / "server.log"
        self.server = Server(command, log, os.environ, self._directory)
        deadline_s = time.monotonic() + START_S_MAX
        while b" serves " not in log.read_bytes():
            self.server.check_alive()
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"the server did not start: see {log}")
            time.sleep(0.01)
        self._client = MilvusClient(f"http://127.0.0.1:{port}", dedicated=True)

    def cpu_ms(self) -> float:
        """Return the CPU time of all the server's threads, from the process's CPU clock."""
        return 1000 * time.clock_gettime((~self.server.pid << 3) | 2)

    def settle(self) -> None:
        """Wait until the server is idle."""
        while True:
            before_ms = self.cpu_ms()
            time.sleep(1)
            if self.cpu_ms() - before_ms < 1000 * IDLE_SHARE:
                return

    def create(self) -> None:
        """Create, index, load and fill one more collection."""
        name, client = f"c{self.count}", self._client
        schema = client.create_schema().add_field("id", DataType.INT64, is_primary=True)
        client.create_collection(name, schema=schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION))
        indexes = client.prepare_index_params()
        indexes.add_index("vector", index_type="FLAT", metric_type="L2")
        client.create_index(name, indexes, sync=False)
        client.load_collection(name, _async=True)
        client.insert(name, self._rows)
        self.count += 1

    def search(self, number: int) -> None:
        """Search one collection."""
        (hits,) = self._client.search(f"c{number}", [self._rows[7]["vector"]], limit=1, consistency_level="Strong")
        assert hits[0]["id"] == 7

    def _mean_ms(self, call: Callable[[int], object], count: int) -> float:
        """Return the cost of a call, with the background work that it causes."""
        self.settle()
        before_ms = self.cpu_ms()
        for number in range(count):
            call(number)
        time.sleep(0.2)
        return (self.cpu_ms() - before_ms) / count

    def measure(self) -> Costs:
        """Measure everything; this restarts the server."""
        create_ms = self._mean_ms(lambda _: self.create(), 4 * SAMPLES)
        flush_ms = self._mean_ms(lambda number: self._client.flush(f"c{self.count - 1 - number}"), SAMPLES)
        search_ms = self._mean_ms(lambda number: self.search(number % SAMPLES), 40 * SAMPLES)
        self.stop()
        self.start()
        self.search(self.count - 1)
        first_ms = self.cpu_ms()
        self.settle()
        return Costs(create_ms, flush_ms, search_ms, first_ms, self.cpu_ms())

    def stop(self) -> None:
        """Stop the server."""
        self._client.close()
        self.server.stop()


def main() -> int:
    """Measure at both sizes and print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("few", type=int, nargs="?", default=1000)
    parser.add_argument("many", type=int, nargs="?", default=10_000)
    parser.add_argument("--folder", type=Path, help="an empty directory in which to keep the store")
    arguments = parser.parse_args()
    measured = []
    with tempfile.TemporaryDirectory() as temporary:
        subject = Subject(arguments.folder or Path(temporary))
        try:
            for count in (arguments.few, arguments.many):
                while subject.count < count:
                    subject.create()
                measured.append(subject.measure())
        finally:
            subject.stop()
    restart_max = RESTART_SLACK * arguments.many / arguments.few
    bounds = Costs(CALL_RATIO_MAX, CALL_RATIO_MAX, CALL_RATIO_MAX, restart_max, restart_max)
    print_table(["CPU ms", f"{arguments.few:,} collections", f"{arguments.many:,} collections", "Ratio"])
    for name, few, many in zip(Costs._fields, *measured, strict=True):
        print_row(name.replace("_", " "), f"{few:,.1f}", f"{many:,.1f}", f"{many / few:.2f}")
    return GOAL_MISSED if any(many > bound * few for few, many, bound in zip(*measured, bounds, strict=True)) else 0


if __name__ == "__main__":
    sys.exit(main())
