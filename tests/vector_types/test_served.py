"""Every vector type through pymilvus and a real server, checked against the reference.

Covers growing, flushed and compacted rows, filters, range search and nulls.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pytest
from pymilvus import DataType, MilvusClient

from tests.support.waiting import wait_until
from tests.vector_types.reference import CASES, KINDS, Plain, Scores, VectorKind, is_better_large, nearest

LIMIT = 12
ROWS = 150


def created(client: MilvusClient, name: str, kind: VectorKind, metric: str, **index: Any) -> None:
    """Create a loaded collection with `id`, `tag` and a nullable `vec`."""
    client.drop_collection(name)
    schema = client.create_schema(enable_dynamic_field=False)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("tag", DataType.INT64)
    schema.add_field("vec", kind.data_type, nullable=True, **kind.params)
    indexes = client.prepare_index_params()
    indexes.add_index("vec", metric_type=metric, **{"index_type": kind.index_type, **index})
    client.create_collection(name, schema=schema, index_params=indexes, consistency_level="Strong")


def rows_of(kind: VectorKind, keys: range, seed: int) -> dict[int, Plain]:
    """Return random vectors by key; every seventh is null."""
    rng = np.random.default_rng(seed)
    return {key: None if key % 7 == 3 else kind.sample(rng) for key in keys}


def as_sent(kind: VectorKind, rows: dict[int, Plain]) -> list[dict[str, Any]]:
    return [{"id": key, "tag": key % 3, "vec": None if row is None else kind.sent(row)} for key, row in rows.items()]


def are_close(got: Sequence[float], requested: Sequence[float | None]) -> bool:
    """Return whether the scores are equal up to rounding; None matches nothing."""
    return len(got) == len(requested) and all(
        other is not None and math.isclose(one, other, rel_tol=1e-5, abs_tol=1e-5)
        for one, other in zip(got, requested, strict=True)
    )


class Compared:
    """Compares a collection's searches with the reference."""

    def __init__(self, client: MilvusClient, name: str, kind: VectorKind, metric: str) -> None:
        self.client, self.name, self.kind, self.metric = client, name, kind, metric
        rng = np.random.default_rng(7)
        self.queries = [kind.sample(rng) for _ in range(8)]
        self.rows: dict[int, Plain] = {}
        self.score = Scores(metric)

    def asked(self, query: Plain) -> Any:
        """Convert a query for pymilvus.

        It treats bytes as a binary vector, so bfloat16 fields are queried with floats.
        """
        return query.tolist() if self.kind.data_type is DataType.BFLOAT16_VECTOR else self.kind.sent(query)

    def check(self, keeps: Callable[[float], bool] = lambda score: True, tag: int | None = None, **params: Any) -> None:
        """Check one query alone and eight in a batch, which take different code paths."""
        rows = {key: row for key, row in self.rows.items() if tag is None or key % 3 == tag}
        for queries in (self.queries[:1], self.queries):
            found = self.client.search(
                self.name,
                [self.asked(query) for query in queries],
                filter="" if tag is None else f"tag == {tag}",
                limit=LIMIT,
                search_params={"params": params},
            )
            for query, hits in zip(queries, found, strict=True):
                requested = nearest(self.metric, rows, query, LIMIT, keeps, self.score)
                got = [(hit["id"], hit["distance"]) for hit in hits]
                assert are_close([score for _, score in got], [score for _, score in requested])
                assert self.same_keys(got, rows, query)

    def same_keys(self, got: list[tuple[int, float]], rows: dict[int, Plain], query: Plain) -> bool:
        """Compare keys, allowing only nearly tied rows to swap."""
        scores = [self.score(self.metric, rows[key], query) for key, _ in got]
        return len({key for key, _ in got}) == len(got) and are_close([score for _, score in got], scores)

    def check_all(self) -> None:
        """Check a plain search, a filtered one, and a range that holds about half of the plain result."""
        self.check()
        self.check(tag=1)
        scores = sorted(
            {score for _, score in nearest(self.metric, self.rows, self.queries[0], ROWS, score=self.score)}
        )
        low, high = ((scores[at] + scores[at + 1]) / 2 for at in (len(scores) // 5, len(scores) - 3))
        if is_better_large(self.metric):
            self.check(lambda score: score > low, radius=low)
            self.check(lambda score: low < score <= high, radius=low, range_filter=high)
        else:
            self.check(lambda score: score < high, radius=high)
            self.check(lambda score: low <= score < high, radius=high, range_filter=low)

    def check_stored(self) -> None:
        """Assert that every vector round-trips."""
        found = self.client.query(self.name, filter="id >= 0", output_fields=["vec"], limit=10_000)
        assert {row["id"] for row in found} == self.rows.keys()
        for row in found:
            requested = self.rows[row["id"]]
            assert (row["vec"] is None) == (requested is None)
            if requested is not None:
                assert np.array_equal(self.kind.read(row["vec"]), requested) or self.kind.read(row["vec"]) == requested


@pytest.mark.extended
@pytest.mark.sampled(5)
@pytest.mark.parametrize(("name", "metric"), CASES)
def test_vector_type_lifecycle(client: MilvusClient, name: str, metric: str) -> None:
    kind, collection = KINDS[name], f"life_{name}_{metric}"
    created(client, collection, kind, metric)
    world = Compared(client, collection, kind, metric)
    world.rows = rows_of(kind, range(ROWS), 1)
    client.insert(collection, as_sent(kind, world.rows))
    world.check_all()
    client.flush(collection)
    world.check_all()
    more = rows_of(kind, range(ROWS, ROWS + 30), 2)
    client.insert(collection, as_sent(kind, more))
    replaced = rows_of(kind, range(0, 40, 2), 3)
    client.upsert(collection, as_sent(kind, replaced))
    gone = list(range(5, 60, 5))
    client.delete(collection, ids=gone)
    world.rows = {key: row for key, row in (world.rows | more | replaced).items() if key not in gone}
    world.check_all()
    world.check_stored()
    client.flush(collection)
    compacted(client, collection)
    world.check_all()
    world.check_stored()
    client.drop_collection(collection)


def compacted(client: MilvusClient, collection: str) -> None:
    job = client.compact(collection)
    wait_until(lambda: client.get_compaction_state(job) == "Completed")
