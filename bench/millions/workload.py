"""The rows, queries and true hits of the benchmark, and the directory in which a run keeps its progress."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import faiss
import numpy as np

from bench.parts.beyond_memory import Blends
from bench.support.workload import Floats, Ints

DIMENSION: Final = 768
BATCH_ROWS: Final = 1000
QUERIES: Final = 600
WARM_UP_QUERIES: Final = 100
K_MAX: Final = 1000
BUCKETS, PASSING_BUCKETS = 100, 10
FILTER: Final = f"bucket < {PASSING_BUCKETS}"
"""Valid in Milvus and in SQL. A row's bucket is its key modulo `BUCKETS`."""
_SCORED_BATCHES: Final = 20


class Progress:
    """The results of the steps that have finished, which a later run takes instead of repeating them."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory

    def run_once(self, name: str, step: Callable[[], Any]) -> Any:
        """Return the step's result, which must be plain JSON."""
        file = self.directory / f"{name}.json"
        if not file.exists():
            file.with_suffix(".new").write_text(json.dumps(step()))
            file.with_suffix(".new").replace(file)
        return json.loads(file.read_text())


class Workload:
    """`row_count` blends of real embeddings. With `topic_rows`, each run of so many rows is unrelated to the others."""

    def __init__(self, blends: Blends, progress: Progress, row_count: int, topic_rows: int = 0) -> None:
        self._blends = blends
        self._progress = progress
        self._topic_rows = topic_rows or row_count
        self.row_count = row_count
        self.name = f"{row_count}-by-topic" if topic_rows else str(row_count)

    @cached_property
    def queries(self) -> Floats:
        """They are all about the first topic."""
        return self._blends.make_queries()

    def make_batches(self, start: int = 0, stop: int | None = None) -> Iterator[tuple[Ints, Floats]]:
        """Yield keys and vectors. The bounds are multiples of `BATCH_ROWS`."""
        for first in range(start, stop or self.row_count, BATCH_ROWS):
            topic = first % self.row_count // self._topic_rows
            yield np.arange(first, first + BATCH_ROWS), np.roll(self._blends.make_rows(first, BATCH_ROWS), topic, 1)

    def find_true_keys(self, k: int, *, is_filtered: bool = False) -> Ints:
        """Return the keys of each query's best rows, as (queries, k)."""
        return self._true_keys[int(is_filtered), :, :k]

    @cached_property
    def _true_keys(self) -> Ints:
        return np.array(self._progress.run_once(f"true-keys-{self.name}", self._search_exactly))

    def _search_exactly(self) -> list[list[list[int]]]:
        """Return the `K_MAX` best keys of each query, best first, without and with the filter."""
        plain, filtered = (faiss.ResultHeap(len(self.queries), K_MAX, keep_max=True) for _ in range(2))
        every_query = np.arange(len(self.queries))
        for start in range(0, self.row_count, _SCORED_BATCHES * BATCH_ROWS):
            batches = self.make_batches(start, min(start + _SCORED_BATCHES * BATCH_ROWS, self.row_count))
            keys, vectors = map(np.concatenate, zip(*batches, strict=True))
            scores = self.queries @ vectors.T
            passes = keys % BUCKETS < PASSING_BUCKETS
            plain.add_result_subset(every_query, scores, keys)
            filtered.add_result_subset(every_query, scores[:, passes], keys[passes])
        plain.finalize()
        filtered.finalize()
        return [plain.I.tolist(), filtered.I.tolist()]
