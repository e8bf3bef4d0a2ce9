"""The reads of RAG applications, described independently of any system, with new values in each call."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import cycle
from statistics import fmean
from typing import Any, Final

import numpy as np

from bench.documents.corpus import DOCUMENT_CHUNKS, EPOCH, GROUPS, Corpus, draw_zipf

CONTENT: Final = ["text", "metadata"]
Condition = tuple[str, str, Any]
"""A field or dotted JSON path, an operator and a value."""


@dataclass(frozen=True)
class Call:
    """One read of the rows that meet all conditions in `where`. `options` are pymilvus's."""

    kind: str
    limit: int = 10
    where: tuple[Condition, ...] = ()
    fields: list[str] = field(default_factory=list)
    vector: Any = None
    text: str = ""
    options: dict[str, Any] = field(default_factory=dict)


class Draw:
    """The random values of one workload. Each method returns the next of its kind."""

    def __init__(self, corpus: Corpus, seed: str) -> None:
        self.corpus, self.rng = corpus, np.random.default_rng(zlib.crc32(seed.encode()))
        shuffled = self.rng.permutation(corpus.tenants[: corpus.document_count]).tolist()
        self._tenants = cycle(dict.fromkeys(shuffled))  # Large tenants tend to come first.

    def number(self, stop: int) -> int:
        return int(self.rng.integers(stop))

    def tenant(self) -> str:
        return str(next(self._tenants))

    def ids(self, count: int) -> list[str]:
        return [self.corpus.keys[row] for row in self.rng.choice(self.corpus.row_count, count, replace=False)]

    def documents(self, count: int) -> list[str]:
        return [self.corpus.document_ids[self.number(self.corpus.document_count)] for _ in range(count)]

    def groups(self, count: int) -> list[str]:
        return [f"group-{number}" for number in draw_zipf(self.rng, GROUPS, count, 10, replace=False)]

    def period(self, path: str, share: float) -> tuple[Condition, Condition]:
        length = int(self.corpus.row_count * share)
        start = EPOCH + self.number(self.corpus.row_count - length)
        return (path, ">=", start), (path, "<", start + length)

    def source(self) -> str:
        return self.corpus.name_source(self.number(self.corpus.document_count))

    def words(self, count: int) -> str:
        return self.corpus.draw_words(self.rng, count)

    def search(
        self,
        *where: Condition,
        limit: int = 10,
        fields: list[str] = CONTENT,
        kind: str = "search",
        words: int = 0,
        **options: Any,
    ) -> Call:
        return Call(kind, limit, where, fields, self.corpus.draw_vector(self.rng), self.words(words), options)


Workloads = dict[str, Callable[[Draw], Call]]
VECTOR_STORE_READS: Final[Workloads] = {
    "top 10, keys only": lambda draw: draw.search(fields=[]),
    "top 10": lambda draw: draw.search(),
    "top 10, *": lambda draw: draw.search(fields=["*"]),
    "top 10, dynamic keys": lambda draw: draw.search(fields=["text", "source", "page"]),
    "top 100, keys only": lambda draw: draw.search(limit=100, fields=[]),
    "top 100": lambda draw: draw.search(limit=100),
    "top 100, *": lambda draw: draw.search(limit=100, fields=["*"]),
    "top 1000, keys only": lambda draw: draw.search(limit=1000, fields=[]),
    "top 1000": lambda draw: draw.search(limit=1000),
    "Strong": lambda draw: draw.search(consistency_level="Strong"),
    "tenant ==": lambda draw: draw.search(("tenant", "==", draw.tenant())),
    "JSON user ==, * (mem0)": lambda draw: draw.search(("metadata.user_id", "==", draw.tenant()), fields=["*"]),
    "JSON document in 10 (Dify)": lambda draw: draw.search(("metadata.document_id", "in", draw.documents(10))),
    "JSON document in 500": lambda draw: draw.search(("metadata.document_id", "in", draw.documents(500))),
    "JSON nested range, 10 %": lambda draw: draw.search(*draw.period("metadata.file.modified", 0.1)),
    "JSON contains any of 5": lambda draw: draw.search(("metadata.tags", "any", draw.groups(5))),
    "dynamic source == (LangChain)": lambda draw: draw.search(("source", "==", draw.source())),
    "document in 100": lambda draw: draw.search(("document", "in", draw.documents(100))),
    "id in 10": lambda draw: draw.search(("id", "in", draw.ids(10))),
    "id in 500": lambda draw: draw.search(("id", "in", draw.ids(500))),
    "id in 5000": lambda draw: draw.search(("id", "in", draw.ids(5000))),
    "id not in 500": lambda draw: draw.search(("id", "not in", draw.ids(500))),
    "groups any of 3": lambda draw: draw.search(("groups", "any", draw.groups(3))),
    "groups any of 30": lambda draw: draw.search(("groups", "any", draw.groups(30))),
    "time range, 2 %": lambda draw: draw.search(*draw.period("created", 0.02)),
    "time range, 30 %": lambda draw: draw.search(*draw.period("created", 0.3)),
    "tenant, groups and time": lambda draw: draw.search(
        ("tenant", "==", draw.tenant()), ("groups", "any", draw.groups(30)), *draw.period("created", 0.5)
    ),
    "range search, top 100": lambda draw: draw.search(
        limit=100, search_params={"params": {"radius": 0.7 + draw.number(1000) / 1e4}}
    ),
    "search iterator, 3 x 100": lambda draw: draw.search(kind="search iterator", limit=100),
    "query iterator, 3 x 1000": lambda draw: Call(
        "query iterator", 1000, (("id", ">=", f"{draw.number(50_000):04x}"),), CONTENT
    ),
    "query iterator of a document": lambda draw: Call(
        "query iterator", 1000, (("metadata.document_id", "==", draw.documents(1)[0]),), CONTENT
    ),
    "get 20, *": lambda draw: Call("get", 20, (("id", "in", draw.ids(20)),), ["*"]),
    "query JSON chunk == (Dify)": lambda draw: Call("query", 0, (("metadata.doc_id", "==", draw.ids(1)[0]),)),
    "query JSON user ==, 100, * (mem0)": lambda draw: Call(
        "query", 100, (("metadata.user_id", "==", draw.tenant()),), ["*"]
    ),
    "query tenant ==, limit 1": lambda draw: Call("query", 1, (("tenant", "==", draw.tenant()),)),
    "count tenant ==": lambda draw: Call("count", 0, (("tenant", "==", draw.tenant()),)),
    "learned sparse, 40 terms": lambda draw: Call("splade", vector=draw.corpus.draw_sparse(draw.rng, 1, 40)[0]),
    "MAX_SIM, 32 x 32 vectors": lambda draw: Call("colbert", vector=draw.corpus.draw_tokens(draw.rng)),
}
"""Unless its name says otherwise, a workload is a search for the top 10 that returns the text and the metadata."""
FULL_TEXT_READS: Final[Workloads] = {
    "BM25, 4 words": lambda draw: draw.search(kind="bm25", words=4),
    "BM25, 25 words": lambda draw: draw.search(kind="bm25", words=25),
    "BM25, 25 words, tenant": lambda draw: draw.search(("tenant", "==", draw.tenant()), kind="bm25", words=25),
    "count text_match, 2 words": lambda draw: Call("count", 0, (("text", "text_match", draw.words(2)),)),
    "count phrase_match, 2 words": lambda draw: Call("count", 0, (("text", "phrase_match", draw.words(2)),)),
}
ANALYTIC_READS: Final[Workloads] = {
    "count by tenant, 50 %": lambda draw: Call("aggregate", 2000, draw.period("created", 0.5)),
    "query text like %words%": lambda draw: Call("count", 0, (("text", "like", f"%{draw.words(2)}%"),)),
}
WORKLOADS: Final = VECTOR_STORE_READS | FULL_TEXT_READS | ANALYTIC_READS


def draw_calls(corpus: Corpus, name: str, count: int, seed: str = "") -> list[Call]:
    """Return calls of a workload; the same for every system."""
    draw = Draw(corpus, name + seed)
    return [WORKLOADS[name](draw) for _ in range(count)]


def measure_recall(corpus: Corpus, calls: Sequence[Call], answers: Sequence[Iterable[str]]) -> float | None:
    """Return the mean recall, if the calls are top-k searches of dense vectors or their lists."""
    pairs = zip((search_exactly(corpus, call) for call in calls), answers, strict=True)
    recalls = [len(exact.intersection(keys)) / len(exact) for exact, keys in pairs if exact]
    return fmean(recalls) if recalls else None


def search_exactly(corpus: Corpus, call: Call) -> set[str]:
    """Return the keys that such a search should find; none for any other call."""
    if call.kind == "colbert":
        similarities = corpus.tokens @ np.array(call.vector, np.float32).T  # (rows, tokens, query tokens)
        return set(map(str, np.argsort(-similarities.max(axis=1).sum(axis=1))[: call.limit]))
    if call.kind != "search" or "search_params" in call.options:
        return set()
    passes = np.ones(corpus.row_count, np.bool_)
    for condition in call.where:
        passes &= _test_rows(corpus, *condition)[: corpus.row_count]
    rows = np.flatnonzero(passes)
    scores = corpus.vectors @ np.array(call.vector, np.float32)
    return {corpus.keys[row] for row in rows[np.argsort(-scores[rows])[: call.limit]]}


def _test_rows(corpus: Corpus, path: str, operator: str, value: Any) -> np.ndarray:
    if operator in (">=", "<"):
        return np.asarray((EPOCH + np.arange(corpus.row_count) >= value) == (operator == ">="))
    listed = {value} if operator == "==" else set(value)
    if path == "id":
        return np.array([(key in listed) == (operator == "in") for key in corpus.keys])
    if operator == "any":
        return np.repeat([not listed.isdisjoint(groups) for groups in corpus.groups], DOCUMENT_CHUNKS)
    if path == "source":
        values = list(map(corpus.name_source, range(corpus.document_count)))
    else:
        values = corpus.document_ids if "document" in path else corpus.tenants
    return np.repeat([value in listed for value in values], DOCUMENT_CHUNKS)
