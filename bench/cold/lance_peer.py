"""LanceDB on the same rows, behind the same proxy."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.managers import BaseManager
from typing import Any, Final

import numpy as np
import pyarrow as pa
from tests.support.services import BUCKET, s3_environment

from bench.cold.corpus import LISTS, PROBES, TEXT_QUERY, Corpus, K
from bench.support.environment import import_from, installed, virtual_environment
from bench.systems.stores import LanceDb

INDEX_CACHE_BYTES: Final = 1 << 28
FILTERED_PROBES: Final = LISTS // 2
"""With fewer, the nearest rows that pass a selective filter are missed."""


class LancePeer:
    """One table. Each read returns its rows' keys."""

    def __init__(self, port: int, corpus: Corpus) -> None:
        if not installed("lancedb"):
            virtual_environment("lancedb", *LanceDb.packages)
            import_from("lancedb")
        self._options = {name.lower(): value for name, value in s3_environment(port).items()} | {"allow_http": "true"}
        self._corpus = corpus
        self._table: Any = None

    def _connect(self, index_cache_bytes: int = INDEX_CACHE_BYTES) -> Any:
        import lancedb

        session = lancedb.Session(index_cache_bytes, 1 << 26)
        return lancedb.connect(f"s3://{BUCKET}/lance", storage_options=self._options, session=session)

    def build(self) -> None:
        """Write and index the table."""
        rows = pa.RecordBatchReader.from_batches(next(self._corpus.batches()).schema, self._corpus.batches())
        table = self._connect().create_table("docs", rows, mode="overwrite")
        table.create_index(metric="cosine", index_type="IVF_SQ", num_partitions=LISTS, sample_rate=16, max_iterations=6)
        table.create_fts_index("text")
        table.create_scalar_index("id")
        table.create_scalar_index("tenant")

    def empty_cache(self) -> None:
        self._table = None

    def load(self, index_cache_bytes: int = INDEX_CACHE_BYTES) -> None:
        self._table = self._connect(index_cache_bytes).open_table("docs")

    def get(self) -> list[int]:
        return _read_keys(self._table.search().where(f"id = {self._corpus.key}"))

    def search(self, number: int = 0, tenant: int | None = None) -> list[int]:
        search = self._table.search(self._corpus.queries[number]).metric("cosine").refine_factor(2)
        search = search.select(["id", "text", "_distance"])
        if tenant is None:
            return _read_keys(search.nprobes(PROBES))
        return _read_keys(search.nprobes(FILTERED_PROBES).where(f"tenant = {tenant}"))

    def search_keys(self, vector: np.ndarray, condition: str, probes: int) -> list[int]:
        search = (
            self._table.search(vector).metric("cosine").refine_factor(2).nprobes(probes).select(["id", "_distance"])
        )
        return _read_keys(search.where(condition) if condition else search)

    def search_text(self) -> list[int]:
        return _read_keys(self._table.search(TEXT_QUERY, query_type="fts").select(["id", "text", "_score"]))


@contextmanager
def start_peer(port: int, corpus: Corpus) -> Iterator[LancePeer]:
    """Yield a peer in a process of its own, since LanceDB may deadlock in one that forks servers."""
    manager: Any = BaseManager(ctx=multiprocessing.get_context("spawn"))
    manager.register("create_peer", LancePeer)
    with manager:
        yield manager.create_peer(port, corpus)


def _read_keys(query: Any) -> list[int]:
    return list(query.limit(K).to_arrow()["id"].to_pylist())
