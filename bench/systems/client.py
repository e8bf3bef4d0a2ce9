"""What a client process does, whatever the system: calls of that system's usual client, timed where they are made.

Every function here runs in a process of its own, never in the server's nor in the bench's. One client uses one thread.
Rows and vectors are passed to it as Python lists built before the clock starts. Nothing here imports the library of a
system, so that each can bring its own.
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
"""What rows have beside a key and a vector, and what searches with fields return."""
BATCH_ROWS = 1000
CALL_S_MAX = 900.0
POLL_S = 0.02
START_POLL_S = 0.005
M = 16
EF_CONSTRUCTION = 200
GROUPS = (1, 2, 8)
"""Sizes of the groups of clients that ask at once."""
gates: dict[int, Barrier] = {}
"""In a client process of a crowd: where a group of so many waits for all of its clients."""


class Client(Protocol):
    """The usual client of one kind of system: connected while it is entered, sent to client processes before that."""

    takes_many: ClassVar[bool]
    """Whether one call takes many queries."""

    def __enter__(self) -> Any: ...

    def __exit__(self, *fault: object) -> None: ...

    def answers(self) -> bool:
        """Whether the server answers a call with success; asked before the client is entered."""

    def create(self, dim: int) -> None:
        """Create the collection: an int64 key, `FIELDS` (two texts, one int64), one vector compared by cosine."""

    def insert(self, rows: list[dict[str, Any]]) -> None:
        """Insert the rows in one call."""

    def make_ready(self) -> None:
        """Return when all rows are on disk, in an HNSW index of `M` and `EF_CONSTRUCTION`, and loaded."""

    def count(self) -> int:
        """All rows that were inserted before."""

    def shared_mib(self) -> float:
        """Shared memory that the server has filled for all of its processes."""

    def expect(self, ask: Ask) -> None:
        """Prepare what the searches that follow have in common."""

    def search(self, vectors: list[list[float]]) -> Any:
        """The nearest `K` of each vector, in one call: this is what is timed."""

    def keys(self, answer: Any) -> list[list[int]]:
        """The keys in what `search` returned, by query."""


@dataclass(frozen=True)
class Ask:
    """How to search: through which client, the width of the HNSW search, the size below which rows are wanted or none,
    and whether `FIELDS` are returned."""

    client: Client
    ef: int
    size_below: int | None = None
    with_fields: bool = False

    @property
    def expression(self) -> str:
        """The filter in words that Milvus and SQL share; empty without one."""
        return "" if self.size_below is None else below(self.size_below)


@dataclass(frozen=True)
class Timed:
    """Seconds by call, and the keys answered (q, K), -1 where fewer came back."""

    seconds: Floats
    answers: Ints


def prepare() -> None:
    """Called first in each client process: imports are done then, and no garbage collection falls into a timed call."""
    gc.freeze()
    gc.disable()


def first_answer(client: Client, wait_s: float) -> float:
    """The `time.perf_counter` reading at which the server first answered a call with success.

    That clock is one for all processes of a Linux machine, so the reading compares with the server's spawn.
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
    """Insert every row in batches of `BATCH_ROWS`; the seconds spent inside the insert calls."""
    spent_s = 0.0
    with client:
        for batch in _batches(data):
            began_s = time.perf_counter()
            client.insert(batch)
            spent_s += time.perf_counter() - began_s
    return spent_s


def make_ready(client: Client) -> float:
    """Seconds until all rows are indexed and loaded."""
    with client:
        began_s = time.perf_counter()
        client.make_ready()
        return time.perf_counter() - began_s


def wait_for(condition: Callable[[], bool], what: str) -> None:
    """Ask again and again until the condition holds."""
    deadline_s = time.perf_counter() + CALL_S_MAX
    while not condition():
        if time.perf_counter() > deadline_s:
            raise TimeoutError(f"{what} was not done within {CALL_S_MAX:.0f} s")
        time.sleep(POLL_S)


def count(client: Client) -> int:
    """Rows of the collection."""
    with client:
        return client.count()


def shared_mib(client: Client) -> float:
    """Shared memory that the server has filled."""
    with client:
        return client.shared_mib()


def _keys(client: Client, answer: Any) -> Ints:
    """Keys of an answer, (queries, K), -1 where fewer came back."""
    found = client.keys(answer)
    keys = np.full((len(found), K), -1, dtype=np.int64)
    for row, hits in enumerate(found):
        keys[row, : len(hits)] = hits
    return keys


def search_singly(ask: Ask, queries: Floats) -> Timed:
    """Ask the queries (q, d) one by one, each once."""
    return search_in_calls(ask, queries, 1, len(queries))


def search_in_calls(ask: Ask, queries: Floats, per_call: int, calls: int) -> Timed:
    """Make `calls` calls of `per_call` queries each, going round the queries; answers of the last round only."""
    starts = range(0, len(queries) - per_call + 1, per_call)
    blocks = [queries[at : at + per_call].tolist() for at in starts]
    seconds = np.empty(calls, dtype=np.float32)
    answers = np.full((len(blocks) * per_call, K), -1, dtype=np.int64)
    with ask.client as client:
        client.expect(ask)
        for call in range(calls):
            block = call % len(blocks)
            began_s = time.perf_counter()
            answer = client.search(blocks[block])
            seconds[call] = time.perf_counter() - began_s
            answers[block * per_call : (block + 1) * per_call] = _keys(client, answer)
    return Timed(seconds, answers)


def search_for(ask: Ask, queries_file: Path, first: int, span_s: float, clients: int) -> float:
    """Queries a second when asking single queries for `span_s` seconds, beginning with query `first` as soon as so many
    clients are ready. One that fails says why, and ends the waiting of the others."""
    vectors = np.load(queries_file).tolist()
    try:
        with ask.client as client:
            client.expect(ask)
            for vector in vectors[:20]:
                client.search([vector])
            gates[clients].wait(timeout=CALL_S_MAX)
            began_s = time.perf_counter()
            asked = 0
            while time.perf_counter() - began_s < span_s:
                client.search([vectors[(first + asked) % len(vectors)]])
                asked += 1
            return asked / (time.perf_counter() - began_s)
    except Exception:
        traceback.print_exc()
        gates[clients].abort()
        raise
