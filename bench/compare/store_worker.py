"""The process that calls one store of `bench.systems.stores` and times it.

It reads `[method, *arguments]` as JSON lines and writes each result likewise. A time is `[wall, CPU]` in seconds, where
CPU includes the store's server process. It imports only NumPy before the store's library, whose import is timed.
"""

from __future__ import annotations

import gc
import json
import os
import sys
import time
from collections.abc import Callable
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np

from bench.systems.stores import STORES, Rows

BATCH_ROWS = 1000
TURN_S = 0.15
TURN_CALLS_MAX = 400
TURN_CALLS_MIN = 3
WARM_UP_CALLS = 3
RECALL_S_MAX = 2.0
"""A slow store's recall is estimated from the queries that it answers in this time, but from at least 100."""
RECALL_QUERIES_MIN = 100
FIRST_EF = 64


class Worker:
    """The methods that the benchmark calls."""

    def __init__(self, name: str, work: str, directory: str, port: str, server_pid: str) -> None:
        self._work = Path(work)
        self._store = STORES[name](directory, int(port))
        self._store.server_pid = int(server_pid)
        self._queries = np.load(self._work / "queries.npy")
        self._vectors = np.asarray(np.load(self._work / "vectors.npy", mmap_mode="r"))
        self._calls = count()
        self._next_key = 0
        self._ef = 0

    @cached_property
    def _fields(self) -> list[list[Any]]:
        return list(json.loads((self._work / "fields.json").read_text()))

    def _now(self) -> np.ndarray:
        pid = self._store.server_pid
        server_s = time.clock_gettime(~pid << 3 | 2) if pid else 0.0  # Linux's CPU clock of another process
        return np.array([time.perf_counter(), time.process_time() + server_s])

    def _rows(self, row_count: int) -> Rows:
        """Return the next rows, starting over with new keys after the last."""
        start = self._next_key % len(self._vectors)
        vectors = self._vectors[start : start + row_count]
        keys = range(self._next_key, self._next_key + len(vectors))
        self._next_key = keys.stop
        return Rows(keys, self._fields[start : start + row_count], vectors)

    def create(self) -> None:
        """Create an empty collection."""
        self._store.load()
        self._store.create(self._vectors.shape[1])
        _ = self._fields  # read before any clock starts
        gc.freeze()

    def build(self) -> list[float]:
        """Insert all rows, and return the time from the first insert to the first search of the index."""
        start = self._now()
        while self._next_key < len(self._vectors):
            self._store.insert(self._rows(BATCH_ROWS))
        self._store.index()
        self._store.search(self._queries[0], FIRST_EF, None, False)
        return list(self._now() - start)

    def open(self) -> list[float]:
        """Return the time to import the library, open the collection and search once."""
        start = self._now()
        self._store.load()
        self._store.open()
        self._store.search(self._queries[0], FIRST_EF, None, False)
        taken = self._now() - start
        gc.freeze()
        return list(taken)

    def _use(self, ef: int) -> None:
        if ef != self._ef:
            self._store.set_ef(ef)
            self._ef = ef

    def answers(self, ef: int, below: int | None, query_count: int) -> list[list[int]]:
        """Return the keys that the first queries find."""
        self._use(ef)
        found, end_s = [], self._now()[1] + RECALL_S_MAX
        for query in self._queries[:query_count]:
            found.append(self._store.search(query, ef, below, False))
            if len(found) >= RECALL_QUERIES_MIN and self._now()[1] > end_s:
                break
        return found

    def search(self, ef: int, below: int | None, with_fields: bool) -> list[float]:
        """Time searches."""
        self._use(ef)
        queries, search = self._queries, self._store.search
        return self._turn(lambda number: queries[-1 - number % len(queries)], search, ef, below, with_fields)

    def get(self) -> list[float]:
        """Time reads by key."""
        return self._turn(lambda number: number * 7919 % len(self._vectors), self._store.get)

    def insert(self, row_count: int, syncs: bool) -> list[float]:
        """Time inserts, each followed by the store's call for durability if it `syncs`."""

        def insert_and_sync(rows: Rows) -> None:
            self._store.insert(rows)
            self._store.sync()

        return self._turn(lambda _: self._rows(row_count), insert_and_sync if syncs else self._store.insert)

    def _turn(self, argument: Callable[[int], Any], call: Callable[..., Any], *more: Any) -> list[float]:
        """Return the median wall time and the mean CPU time of a call."""
        for _ in range(WARM_UP_CALLS):
            call(argument(next(self._calls)), *more)
        seconds: list[float] = []
        start = self._now()
        while len(seconds) < TURN_CALLS_MAX and (
            len(seconds) < TURN_CALLS_MIN or time.perf_counter() < start[0] + TURN_S
        ):
            first = argument(next(self._calls))
            began_s = time.perf_counter()
            call(first, *more)
            seconds.append(time.perf_counter() - began_s)
        return [float(np.median(seconds)), (self._now() - start)[1] / len(seconds)]

    def close(self) -> int:
        """Close the store, and return its server's process id, or 0."""
        self._store.close()
        return self._store.server_pid


def main() -> None:
    """Serve the benchmark's calls. Whatever a library prints goes to standard error."""
    with os.fdopen(os.dup(1), "w") as results:
        os.dup2(2, 1)
        worker = Worker(*sys.argv[1:])
        for line in sys.stdin:
            method, *arguments = json.loads(line)
            print(json.dumps(getattr(worker, method)(*arguments)), file=results, flush=True)


if __name__ == "__main__":
    main()
