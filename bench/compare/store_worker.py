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

from bench.systems.stores import STORES, Rows, Sizes

BATCH_ROWS = 1000
TURN_S = 0.15
TURN_CALLS_MAX = 400
TURN_CALLS_MIN = 3
WARM_UP_CALLS = 3
RECALL_S_MAX = 2.0
"""A slow store's recall is estimated from the queries that it answers in this time, but from at least 100."""
RECALL_QUERIES_MIN = 100
FIRST_EF = 64
UNFLUSHED_ROWS = 500
DELETED_ROWS = 50
INGESTED_ROWS = 100
INGEST_PERIOD_S = 0.05


class Worker:
    """The methods that the benchmark calls."""

    def __init__(self, name: str, work: str, directory: str, port: str, server_pid: str, list_count: str) -> None:
        self._work = Path(work)
        self._store = STORES[name](directory, int(port), int(list_count))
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

    def answers(self, ef: int, sizes: Sizes, query_count: int) -> list[list[int]]:
        """Return the keys that the first queries find."""
        self._use(ef)
        found, end_s = [], self._now()[1] + RECALL_S_MAX
        for query in self._queries[:query_count]:
            found.append(self._store.search(query, ef, sizes, False))
            if len(found) >= RECALL_QUERIES_MIN and self._now()[1] > end_s:
                break
        return found

    def search(self, ef: int, sizes: Sizes, with_fields: bool) -> list[float]:
        """Time searches."""
        self._use(ef)
        queries, search = self._queries, self._store.search
        return self._turn(lambda number: queries[-1 - number % len(queries)], search, ef, sizes, with_fields)

    def search_windows(self, ef: int) -> list[float]:
        """Time searches whose filter has other literals each time: a random range of sizes that about 1 % pass."""
        self._use(ef)
        sizes, queries = np.sort([fields[-1] for fields in self._fields]), self._queries
        width = len(sizes) // 100

        def arguments(number: int) -> Any:
            start = len(sizes) // 2 + number * 7919 % (len(sizes) // 2 - width)  # The larger sizes repeat less.
            return queries[-1 - number % len(queries)], ef, [int(sizes[start]), int(sizes[start + width]) + 1], False

        return self._turn(arguments, lambda values: self._store.search(*values))

    def search_tenants(self, ef: int, tenant_count: int) -> list[float]:
        """Time searches that each pass another value of the size."""
        self._use(ef)

        def search(number: int) -> None:
            tenant = number * 7919 % tenant_count
            self._store.search(self._queries[-1 - number % len(self._queries)], ef, [tenant, tenant + 1], False)

        return self._turn(int, search)

    def search_after_deletes(self, ef: int) -> list[float]:
        """Time searches that each follow a delete of two rows. Only the wall time leaves the deletes out."""
        self._use(ef)

        def delete(number: int) -> Any:
            self._store.delete([number * step % len(self._vectors) for step in (7919, 104_729)])
            return self._queries[-1 - number % len(self._queries)]

        return self._turn(delete, self._store.search, ef, None, False)

    def ingest(self, seconds: float) -> None:
        """Insert small batches at a fixed rate."""
        for due_s in time.monotonic() + np.arange(0, seconds, INGEST_PERIOD_S):
            time.sleep(max(0.0, due_s - time.monotonic()))
            self._store.insert(self._rows(INGESTED_ROWS))

    def change(self) -> None:
        """Insert rows that stay unflushed and unindexed, and delete some others."""
        row_count = len(self._vectors)
        vectors = self._queries[:UNFLUSHED_ROWS]
        self._store.insert(Rows(range(row_count, row_count + len(vectors)), self._fields[: len(vectors)], vectors))
        self._store.delete(list(range(7, row_count + len(vectors), row_count // DELETED_ROWS)))

    def join(self, first_key: int) -> None:
        """Connect as one of several writers."""
        self._store.load()
        self._store.connect()
        self._next_key = first_key
        _ = self._fields  # read before any clock starts
        gc.freeze()

    def write_until(self, end_s: float) -> list[float]:
        """Insert single rows until this time of day. Return their number, the server's pid and both CPU times."""
        start, own_s, row_count = self._now(), time.process_time(), 0
        while time.time() < end_s:
            self._store.insert(self._rows(1))
            row_count += 1
        own_s = time.process_time() - own_s
        return [row_count, self._store.server_pid, own_s, (self._now() - start)[1] - own_s]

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
