"""The client side of every system: calls through its usual client library, timed where they are made.

Every function here runs in a client process, on one thread. Rows and vectors are converted to Python lists before the
clock starts. This module imports no system's library, so that each can bring its own.
"""

from __future__ import annotations

import gc
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any, ClassVar, Protocol

import numpy as np

from bench.support.workload import Dataset, Floats, Ints, K, below

COLLECTION = "bench"
FIELDS = ("section", "priority", "installed_size_kb")
"""The scalar fields, which searches with output fields return."""
BATCH_ROWS = 1000
CALL_S_MAX = 900.0
POLL_S = 0.02
START_POLL_S = 0.005
M = 16
EF_CONSTRUCTION = 200
GROUPS = (1, 2, 8)
"""The numbers of concurrent clients to measure."""
gates: dict[int, Barrier] = {}
"""In a process of a `Crowd`, the start barrier for each number of clients."""


class Client(Protocol):
    """A system's usual client. It is pickled to the client processes, and is connected while it is entered."""

    takes_many: ClassVar[bool]
    """Whether one call takes many queries."""

    def __enter__(self) -> Any: ...

    def __exit__(self, *fault: object) -> None: ...

    def answers(self) -> bool:
        """Return whether the server responds successfully. Called before the client is entered."""

    def create(self, dim: int) -> None:
        """Create the collection: an int64 key, `FIELDS` (two texts, one int64), one vector compared by cosine."""

    def insert(self, rows: list[dict[str, Any]]) -> None:
        """Insert the rows in one call."""

    def make_ready(self) -> None:
        """Return when all rows are on disk, in an HNSW index of `M` and `EF_CONSTRUCTION`, and loaded."""

    def count(self) -> int:
        """Return the number of rows."""

    def shared_mib(self) -> float:
        """Return the shared memory that the server has filled, in MiB."""

    def expect(self, ask: Ask) -> None:
        """Prepare for searches with these options."""

    def search(self, vectors: list[list[float]]) -> Any:
        """Find the nearest `K` rows of each vector in one call. This is what is timed."""

    def keys(self, answer: Any) -> list[list[int]]:
        """Return the keys in a result of `search`, by query."""


@dataclass(frozen=True)
class Ask:
    """Search options: the client, HNSW's ef, an optional bound on the size, and whether to return `FIELDS`."""

    client: Client
    ef: int
    size_below: int | None = None
    with_fields: bool = False

    @property
    def expression(self) -> str:
        """The filter, valid in both Milvus and SQL; empty if there is none."""
        return "" if self.size_below is None else below(self.size_below)


@dataclass(frozen=True)
class Timed:
    """The seconds of each call, and the returned keys (q, K), padded with -1."""

    seconds: Floats
    answers: Ints


def prepare() -> None:
    """Disable garbage collection in a new client process, so that none falls into a timed call."""
    gc.freeze()
    gc.disable()


def first_answer(client: Client, wait_s: float) -> float:
    """Return the `time.perf_counter` reading at which the server first responded successfully.

    On Linux all processes share that clock, so the reading is comparable with the server's start.
    """
    deadline_s = time.perf_counter() + wait_s
    while time.perf_counter() < deadline_s:
        if client.answers():
            return time.perf_counter()
        time.sleep(START_POLL_S)
    raise TimeoutError(f"nothing answered {client} within {wait_s:.0f} s")


def create(client: Client, dim: int) -> None:
    """Create the collection."""
    with client:
        client.create(dim)


def _batches(data: Dataset) -> Iterator[list[dict[str, Any]]]:
    for at in range(0, len(data.vectors), BATCH_ROWS):
        part = slice(at, at + BATCH_ROWS)
        columns = (
            range(at, at + BATCH_ROWS),
            data.section[part],
            data.priority[part],
            data.size_kb[part].tolist(),
            data.vectors[part].tolist(),
        )
        names = ("id", *FIELDS, "vector")
        yield [dict(zip(names, row, strict=True)) for row in zip(*columns, strict=False)]


def insert(client: Client, data: Dataset) -> float:
    """Insert all rows in batches of `BATCH_ROWS`. Return the seconds spent in the insert calls."""
    spent_s = 0.0
    with client:
        for batch in _batches(data):
            began_s = time.perf_counter()
            client.insert(batch)
            spent_s += time.perf_counter() - began_s
    return spent_s


def make_ready(client: Client) -> float:
    """Return the seconds until all rows are indexed and loaded."""
    with client:
        began_s = time.perf_counter()
        client.make_ready()
        return time.perf_counter() - began_s


def wait_for(condition: Callable[[], bool], what: str) -> None:
    """Poll until the condition holds. Raises TimeoutError after `CALL_S_MAX`."""
    deadline_s = time.perf_counter() + CALL_S_MAX
    while not condition():
        if time.perf_counter() > deadline_s:
            raise TimeoutError(f"{what} was not done within {CALL_S_MAX:.0f} s")
        time.sleep(POLL_S)


def count(client: Client) -> int:
    """Return the number of rows."""
    with client:
        return client.count()


def shared_mib(client: Client) -> float:
    """Return the shared memory that the server has filled, in MiB."""
    with client:
        return client.shared_mib()


def _keys(client: Client, answer: Any) -> Ints:
    """Return a result's keys with shape (queries, K), padded with -1."""
    found = client.keys(answer)
    keys = np.full((len(found), K), -1, dtype=np.int64)
    for row, hits in enumerate(found):
        keys[row, : len(hits)] = hits
    return keys


def search_singly(ask: Ask, queries: Floats) -> Timed:
    """Run each of the queries (q, d) once, in its own call."""
    return search_in_calls(ask, queries, 1, len(queries))


def search_in_calls(ask: Ask, queries: Floats, per_call: int, calls: int) -> Timed:
    """Make `calls` calls of `per_call` queries, cycling through the queries. Keep each query's last result."""
    starts = range(0, len(queries) - per_call + 1, per_call)
    blocks = [queries[at : at + per_call].tolist() for at in starts]
    seconds = np.empty(calls, dtype=np.float32)
    responses = np.full((len(blocks) * per_call, K), -1, dtype=np.int64)
    with ask.client as client:
        client.expect(ask)
        for call in range(calls):
            block = call % len(blocks)
            began_s = time.perf_counter()
            response = client.search(blocks[block])
            seconds[call] = time.perf_counter() - began_s
            responses[block * per_call : (block + 1) * per_call] = _keys(client, response)
    return Timed(seconds, responses)


def search_for(ask: Ask, queries_file: Path, first: int, span_s: float, clients: int) -> float:
    """Return the rate of single queries over `span_s` seconds, starting at query `first` once all `clients` are ready.

    A client that fails prints its traceback and releases the others from the barrier.
    """
    vectors = np.load(queries_file).tolist()
    try:
        with ask.client as client:
            client.expect(ask)
            for vector in vectors[:20]:
                client.search([vector])
            gates[clients].wait(timeout=CALL_S_MAX)
            began_s = time.perf_counter()
            request = 0
            while time.perf_counter() - began_s < span_s:
                client.search([vectors[(first + request) % len(vectors)]])
                request += 1
            return request / (time.perf_counter() - began_s)
    except Exception:
        traceback.print_exc()
        gates[clients].abort()
        raise
