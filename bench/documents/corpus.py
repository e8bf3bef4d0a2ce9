"""Chunks of documents as RAG applications store them, derived from Debian package descriptions and their embeddings.

A document has 20 chunks, a topic (a cluster of packages), one of 1,000 tenants (Zipf) and one to five of 500 groups.
A chunk's vector blends embeddings of its topic, and half of its 1 to 2 KB of text are descriptions from that topic.
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import numpy as np
import pyarrow.parquet as pq
from numpy.random import Generator, default_rng

DOCUMENT_CHUNKS: Final = 20
TOPICS: Final = 1000
TENANTS: Final = 1000
GROUPS: Final = 500
EPOCH: Final = 1_700_000_000
SPARSE_DIMENSIONS: Final = 30_522
TOKEN_DIMENSIONS: Final = 128
SPARE_ROWS: Final = 10_000
"""Rows beyond the collection's, for inserts between reads."""
_FUNCTION_WORDS: Final = """the of and to a in is that it for with as on be this by are or can you from not an at which
if have will when all how use what do more one there also should other into only my i some than then these may any each
does where"""

Row = dict[str, Any]


def draw_zipf(rng: Generator, count: int, shape: Any, offset: int = 1, *, replace: bool = True) -> np.ndarray:
    """Draw numbers below `count`, each with a weight of 1 / (number + offset)."""
    weights = 1 / np.arange(offset, count + offset)
    return np.asarray(rng.choice(count, shape, replace, weights / weights.sum()))


def _normalize(vectors: np.ndarray) -> np.ndarray:
    return np.asarray(vectors / np.linalg.norm(vectors, axis=-1, keepdims=True))


def _draw_uuids(rng: Generator, count: int) -> list[str]:
    return [str(uuid.UUID(bytes=rng.bytes(16), version=4)) for _ in range(count)]


class Corpus:
    """`row_count` chunks, and the queries for them. `tenants` and `groups` are by document."""

    def __init__(self, source: Path, row_count: int, spare_count: int = 0) -> None:
        table, rng = pq.read_table(source, columns=["package", "description", "embedding"]), default_rng(1)
        flat = table["embedding"].combine_chunks().flatten().to_numpy()
        self._embeddings = flat.astype(np.float32).reshape(len(table), -1)
        self._names, self._descriptions = table["package"].to_pylist(), table["description"].to_pylist()
        centres = self._embeddings[rng.choice(len(table), min(TOPICS, len(table) // 20), replace=False)]
        self._topics = np.concatenate([(part @ centres.T).argmax(1) for part in np.array_split(self._embeddings, 16)])
        self._by_topic = np.argsort(self._topics, kind="stable")
        self._topic_bounds = np.searchsorted(self._topics[self._by_topic], np.arange(TOPICS + 1))

        self.row_count, self.document_count = row_count, row_count // DOCUMENT_CHUNKS
        total = (row_count + (spare_count or SPARE_ROWS)) // DOCUMENT_CHUNKS
        self.keys, self.document_ids = _draw_uuids(rng, total * DOCUMENT_CHUNKS), _draw_uuids(rng, total)
        self.tenants: list[str] = np.array(_draw_uuids(rng, TENANTS))[draw_zipf(rng, TENANTS, total)].tolist()
        self.groups = [
            sorted({f"group-{number}" for number in numbers[: 1 + document % 5]})
            for document, numbers in enumerate(draw_zipf(rng, GROUPS, (total, 5), 10))
        ]
        self._anchors = rng.integers(len(table), size=total)
        self.vectors = np.concatenate(
            [self._blend(rng, np.repeat(anchor, DOCUMENT_CHUNKS)) for anchor in self._anchors]
        )
        words = np.array(_FUNCTION_WORDS.split())
        self._sentences = []
        for package, glue in enumerate(words[draw_zipf(rng, len(words), (len(table), 5))].tolist()):
            ending = glue[4] if package % 3 else self._names[package]
            self._sentences.append(" ".join([*glue[:2], self._descriptions[package], *glue[2:4], f"{ending}."]))

    def _draw_related(self, rng: Generator, packages: np.ndarray, count: int) -> np.ndarray:
        """Draw `count` packages from the topic of each of these."""
        topics, bounds = self._topics[packages][:, None], self._topic_bounds
        return self._by_topic[rng.integers(bounds[topics], bounds[topics + 1], (len(packages), count))]

    def _blend(self, rng: Generator, anchors: np.ndarray) -> np.ndarray:
        related, own = self._embeddings[self._draw_related(rng, anchors, 4)], self._embeddings[anchors]
        return _normalize(np.hstack([own / 2 + related[:, at] + related[:, at + 1] / 2 for at in (0, 2)]))

    def draw_vector(self, rng: Generator) -> Any:
        """Draw a query vector, as a list."""
        return self._blend(rng, rng.integers(len(self._names), size=1))[0].tolist()

    def draw_chunk_vectors(self, rng: Generator, document: int, count: int) -> np.ndarray:
        """Draw further vectors (count, dim) on a document's topic."""
        return self._blend(rng, np.repeat(self._anchors[document], count))

    def draw_words(self, rng: Generator, count: int) -> str:
        """Draw keywords of one topic or, for more than five, a question with function words."""
        texts = self._sentences if count > 5 else self._descriptions
        (packages,) = self._draw_related(rng, rng.integers(len(texts), size=1), count)
        text = " ".join(texts[package] for package in packages).lower()
        return " ".join("".join(letter if letter.isalnum() else " " for letter in text).split()[:count])

    def draw_texts(self, rng: Generator, count: int, sentence_count: int) -> list[str]:
        """Draw texts of unrelated sentences."""
        picks = rng.integers(len(self._sentences), size=(count, sentence_count))
        return [" ".join(self._sentences[package] for package in packages) for packages in picks.tolist()]

    def draw_sparse(self, rng: Generator, count: int, term_count: int) -> list[dict[int, float]]:
        """Draw SPLADE-like vectors: half of the terms are Zipf-distributed, and half belong to a topic."""
        common = draw_zipf(rng, SPARSE_DIMENSIONS, (count, term_count // 2), 20)
        topical = rng.integers(TOPICS, size=(count, 1)) * 7919 + rng.geometric(0.01, common.shape) * 104_729
        terms = np.hstack([common, topical % SPARSE_DIMENSIONS])
        weights = np.hstack([rng.exponential(mean, common.shape) for mean in (0.4, 0.7)]).clip(0.01, 3)
        return [dict(zip(*row, strict=True)) for row in zip(terms.tolist(), weights.tolist(), strict=True)]

    def draw_tokens(self, rng: Generator) -> Any:
        """Draw a ColBERT-like list of 32 vectors."""
        (packages,) = self._draw_related(rng, rng.integers(len(self._names), size=1), 32)
        packages[::2] = rng.integers(len(self._names), size=16)
        vectors = self._embeddings[packages, :TOKEN_DIMENSIONS]
        return _normalize(vectors + 0.01 * rng.standard_normal(vectors.shape)).tolist()

    def name_source(self, document: int) -> str:
        """Return the path of a document's file."""
        return f"/srv/files/{document % 200}/{self._names[self._anchors[document]]}-{document}.pdf"

    def build_document(self, document: int) -> Iterator[Row]:
        """Yield a document's chunks. `source`, `page` and `lang` are dynamic keys."""
        rng, anchor = default_rng([2, document]), self._anchors[document]
        picks = self._draw_related(rng, np.repeat(anchor, DOCUMENT_CHUNKS), 28)
        picks[:, ::2] = rng.integers(len(self._names), size=(DOCUMENT_CHUNKS, 14))
        tenant, groups = self.tenants[document], self.groups[document]
        source, document_id = self.name_source(document), self.document_ids[document]
        for page, packages in enumerate(picks.tolist()):
            row = document * DOCUMENT_CHUNKS + page
            metadata = {
                "doc_id": self.keys[row],
                "hash": rng.bytes(16).hex(),
                "document_id": document_id,
                "user_id": tenant,
                "source": source,
                "title": self._descriptions[anchor],
                "tags": groups,
                "loc": {"page": page, "lines": {"from": 40 * page, "to": 40 * page + 39}},
                "file": {"type": "pdf", "modified": EPOCH + row},
            }
            text = " ".join(self._sentences[package] for package in packages[: rng.integers(15, 29)])
            yield {
                "id": self.keys[row],
                "vector": self.vectors[row].tolist(),
                "text": text,
                "metadata": metadata,
                "groups": groups,
                "tenant": tenant,
                "document": document_id,
                "created": EPOCH + row,
                "source": source,
                "page": page,
                "lang": "en",
            }

    def build_rows(self, start: int, stop: int) -> list[Row]:
        """Return the rows between two multiples of `DOCUMENT_CHUNKS`."""
        documents = range(start // DOCUMENT_CHUNKS, stop // DOCUMENT_CHUNKS)
        return [row for document in documents for row in self.build_document(document)]

    def build_batches(self) -> Iterator[list[Row]]:
        """Yield all chunks, 500 at a time."""
        for start in range(0, self.row_count, 500):
            yield self.build_rows(start, start + 500)

    def build_sparse_batches(self) -> Iterator[list[tuple[int, dict[int, float]]]]:
        """Yield keys and learned sparse vectors, half as many as there are chunks."""
        for start in range(0, self.row_count // 2, 500):
            yield list(enumerate(self.draw_sparse(default_rng([3, start]), 500, 140), start))

    def build_token_batches(self) -> Iterator[list[tuple[int, Any]]]:
        """Yield keys and vector lists, one for every 50 chunks."""
        for start in range(0, self.row_count // 50, 100):
            yield [(key, self.draw_tokens(default_rng([4, key]))) for key in range(start, start + 100)]

    @cached_property
    def tokens(self) -> np.ndarray:
        """The vector lists by their keys: (rows, tokens, dim)."""
        return np.array([tokens for batch in self.build_token_batches() for _, tokens in batch], np.float32)

    @cached_property
    def size_bytes(self) -> float:
        """The user's data: float32 vectors, and the other values as compact JSON."""
        sample = [[value for name, value in row.items() if name != "vector"] for row in self.build_rows(0, 1000)]
        return float(self.row_count * (self.vectors[0].nbytes + len(json.dumps(sample, separators=(",", ":"))) / 1000))
