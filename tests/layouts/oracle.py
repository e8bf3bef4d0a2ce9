"""Compares one collection's reads under a filter with what its rows imply."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import pytest
from pymilvus import AnnSearchRequest, RRFRanker

from tests.layouts.values import GROUP_COUNT, Row
from tests.model.filters import Filter

K1, B = 1.2, 0.75


@dataclass
class Probe:
    """One filter and the arguments of the reads that use it. `rows` are the collection's, by key."""

    rows: Mapping[int, Row]
    output_fields: list[str]
    condition: Filter
    vector: list[float]
    terms: list[str]
    limit: int

    @cached_property
    def _outcomes(self) -> dict[int, bool | None]:
        return {key: self.condition.matches(row) for key, row in self.rows.items()}

    @cached_property
    def keys(self) -> list[int]:
        return sorted(key for key, outcome in self._outcomes.items() if outcome)

    @cached_property
    def _bm25_scores(self) -> dict[int, float]:
        documents = {key: row["text"].split() for key, row in self.rows.items()}
        mean_length = sum(map(len, documents.values())) / len(documents)
        scores: dict[int, float] = {}
        for term in self.terms:
            frequencies = {key: tokens.count(term) for key, tokens in documents.items() if term in tokens}
            idf = math.log(1 + (len(documents) - len(frequencies) + 0.5) / (len(frequencies) + 0.5))
            for key, frequency in frequencies.items():
                saturation = frequency + K1 * (1 - B + B * len(documents[key]) / mean_length)
                scores[key] = scores.get(key, 0) + idf * frequency * (K1 + 1) / saturation
        return scores

    def check_totals(self, client: Any, name: str) -> None:
        for text, outcome in ((self.condition.text, True), (f"not ({self.condition.text})", False)):
            marks = [row["mark"] for key, row in self.rows.items() if self._outcomes[key] is outcome]
            (totals,) = client.query(name, text, output_fields=["count(*)", "sum(mark)"])
            assert (totals["count(*)"], totals["sum(mark)"] or 0) == (len(marks), sum(marks))

    def check_query(self, client: Any, name: str) -> None:
        rows = list(client.query(name, self.condition.text, self.output_fields, limit=self.limit))
        assert [row["id"] for row in rows] == self.keys[: self.limit]
        self._check_fields(rows)

    def check_search(self, client: Any, name: str) -> None:
        distances = {key: math.dist(self.rows[key]["vector"], self.vector) ** 2 for key in self.keys}
        hits = self._search(client, name, self.vector, "vector", self.condition.text)
        self._check_ranking(hits, distances, sorted(distances.values()))

    def check_bm25(self, client: Any, name: str) -> None:
        filtered = {key: self._bm25_scores[key] for key in self.keys if key in self._bm25_scores}
        for text, scores in (("", self._bm25_scores), (self.condition.text, filtered)):
            hits = self._search(client, name, " ".join(self.terms), "terms", text)
            self._check_ranking(hits, scores, sorted(scores.values(), reverse=True))

    def check_hybrid(self, client: Any, name: str) -> None:
        queries = {"vector": self.vector, "terms": " ".join(self.terms)}
        requests = [AnnSearchRequest([query], field, {}, 300, self.condition.text) for field, query in queries.items()]
        (hits,) = client.hybrid_search(name, requests, RRFRanker(), limit=10, output_fields=self.output_fields)
        self._check_hits(hits, min(10, len(self.keys)))

    def check_groups(self, client: Any, name: str) -> None:
        grouping = {"limit": GROUP_COUNT, "group_by_field": "group", "group_size": 2, "strict_group_size": True}
        hits = self._search(client, name, self.vector, "vector", self.condition.text, **grouping)
        sizes = Counter(self.rows[key]["group"] for key in self.keys)
        self._check_hits(hits, sum(min(2, size) for size in sizes.values()))

    def _search(self, client: Any, name: str, query: Any, field: str, text: str, **options: Any) -> Any:
        options = {"limit": self.limit, "output_fields": self.output_fields} | options
        return client.search(name, [query], text, anns_field=field, **options)[0]

    def _check_ranking(self, hits: Sequence[Any], scores: Mapping[int, float], ranked: Sequence[float]) -> None:
        assert len({hit["id"] for hit in hits}) == len(hits)
        returned = pytest.approx([hit["distance"] for hit in hits], rel=2e-4, abs=1e-5)
        assert ranked[: self.limit] == returned and [scores.get(hit["id"]) for hit in hits] == returned
        self._check_fields({**hit["entity"], "id": hit["id"]} for hit in hits)

    def _check_hits(self, hits: Sequence[Any], count: int) -> None:
        assert len(hits) == count and all(self._outcomes[hit["id"]] for hit in hits)
        self._check_fields({**hit["entity"], "id": hit["id"]} for hit in hits)

    def _check_fields(self, rows: Iterable[Row]) -> None:
        for row in rows:
            for name in self.output_fields:
                value = row.get(name)
                if not isinstance(value, str | int | float | dict | None):
                    value = list(value)
                assert value == self.rows[row["id"]].get(name), (row["id"], name)


CHECKS: tuple[Callable[[Probe, Any, str], None], ...] = (
    Probe.check_query,
    Probe.check_search,
    Probe.check_bm25,
    Probe.check_hybrid,
    Probe.check_groups,
)
