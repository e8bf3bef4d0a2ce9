"""The writes of a live collection of chunks, and a process that sends them at a steady rate.

The writes follow from a seed. So the benchmark keeps its model of the collection by drawing as many as were sent.
"""

from __future__ import annotations

import copy
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from typing import Any, Final, NamedTuple, Protocol

from numpy.random import Generator, default_rng
from pymilvus import MilvusClient

from bench.documents.corpus import DOCUMENT_CHUNKS, Corpus, Row
from bench.documents.server import CHUNKS

REINGESTED_SHARE: Final = 0.8
"""Of the writes. The others upsert one chunk."""
HOT_DOCUMENTS, HOT_SHARE = 10, 0.1
"""This share of the writes goes to so few documents, which are replaced again and again."""
REINGEST, UPSERT = "delete a document and insert its 20 chunks", "upsert one chunk"


class Write(NamedTuple):
    """An upsert of one `page` of a document, or for None its ingestion under new keys instead of `old_keys`."""

    document: int
    page: int | None
    old_keys: Sequence[str] = ()


class Timing(NamedTuple):
    """A call, by the monotonic clock. Its latency counts from when it was due, so a stall counts for all it delays."""

    name: str
    due_s: float
    start_s: float
    end_s: float

    @property
    def latency_ms(self) -> float:
        return 1000 * (self.end_s - self.due_s)


class Churn:
    """Draws writes, and applies them to `corpus`, its own copy of the collection."""

    def __init__(self, corpus: Corpus) -> None:
        self.corpus = copy.copy(corpus)
        self.corpus.keys, self.corpus.vectors = list(corpus.keys), corpus.vectors.copy()
        self._rng = default_rng(7)

    def draw(self) -> Write:
        """Return the next write. An ingestion gives half of the chunks new vectors."""
        corpus, rng = self.corpus, self._rng
        document = int(rng.integers(HOT_DOCUMENTS if rng.random() < HOT_SHARE else corpus.document_count))
        first = document * DOCUMENT_CHUNKS
        if rng.random() >= REINGESTED_SHARE:
            page = int(rng.integers(DOCUMENT_CHUNKS))
            corpus.vectors[first + page] = corpus.draw_chunk_vectors(rng, document, 1)[0]
            return Write(document, page)
        rows = slice(first, first + DOCUMENT_CHUNKS)
        old_keys = corpus.keys[rows]
        corpus.keys[rows] = [str(uuid.UUID(bytes=rng.bytes(16), version=4)) for _ in range(DOCUMENT_CHUNKS)]
        corpus.vectors[rows][::2] = corpus.draw_chunk_vectors(rng, document, DOCUMENT_CHUNKS // 2)
        return Write(document, None, old_keys)


class Writer(Protocol):
    """A connection that changes chunks."""

    def replace_document(self, old_keys: Sequence[str], rows: Sequence[Row]) -> None:
        """Delete a document's chunks, and insert its new ones."""
        ...

    def upsert(self, row: Row) -> None:
        """Replace the chunk with this key."""
        ...


class MilvusWriter:
    """Writes through pymilvus, or a client with its API."""

    def __init__(self, port: int, connect: Callable[[str], Any] = MilvusClient) -> None:
        self._client = connect(f"http://127.0.0.1:{port}")

    def replace_document(self, old_keys: Sequence[str], rows: Sequence[Row]) -> None:
        # By key, since a Strong delete by a filter waits so long in Milvus that it could not take the same load.
        self._client.delete(CHUNKS, ids=list(old_keys))
        self._client.insert(CHUNKS, list(rows))

    def upsert(self, row: Row) -> None:
        self._client.upsert(CHUNKS, [row])


def pace(per_s: float, start_s: float, stop_s: float, rng: Generator | None = None) -> Iterator[float]:
    """Yield the time at which each call is due: evenly, or at Poisson times. A late caller catches up."""
    due_s = start_s
    while max(due_s, time.monotonic()) < stop_s:
        yield due_s
        due_s += 1 / per_s if rng is None else rng.exponential(1 / per_s)


def sleep_until(due_s: float) -> float:
    """Wait for a time of the monotonic clock, and return the present one."""
    time.sleep(max(0.0, due_s - time.monotonic()))
    return time.monotonic()


_sender: list[tuple[Churn, Writer, Generator]] = []
"""The state of the writing process."""


def _connect(corpus: Corpus, connect: Callable[[], Writer]) -> None:
    _sender.append((Churn(corpus), connect(), default_rng(8)))


def _send(per_s: float, start_s: float, stop_s: float) -> list[Timing]:
    ((churn, writer, rng),) = _sender
    timings = []
    for due_s in pace(per_s, start_s, stop_s, rng):  # Even writes would always meet the same kind of search.
        document, page, old_keys = churn.draw()
        rows = list(churn.corpus.build_document(document))
        began_s = sleep_until(due_s)
        if page is None:
            writer.replace_document(old_keys, rows)
        else:
            writer.upsert(rows[page])
        timings.append(Timing(REINGEST if page is None else UPSERT, due_s, began_s, time.monotonic()))
    return timings


@contextmanager
def writing_process(
    corpus: Corpus, connect: Callable[[], Writer]
) -> Iterator[Callable[[float, float, float], Future[list[Timing]]]]:
    """Yield a function that sends the next writes: so many a second, from one time to another.

    They have a process of their own, so that encoding their rows does not delay the searches.
    """
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        pool.submit(_connect, corpus, connect).result()
        yield lambda per_s, start_s, stop_s: pool.submit(_send, per_s, start_s, stop_s)
