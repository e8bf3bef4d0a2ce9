"""A search of many segments fetches fields, and reads vectors that are on disk, only for its best rows."""

import random
from collections.abc import Sequence
from functools import cache
from typing import Any

import numpy as np
import pytest

from elanus.base.process.memory_budget import NO_BUDGET
from elanus.base.runtime.offload import LoopBudget
from elanus.expr import parse_filter
from elanus.index import registry
from elanus.index.contract import BestRows
from elanus.index.scan.brute_force import search_exact
from elanus.index.vectors import Residency, Vectors
from elanus.model.columns import Batch, Column
from elanus.model.reads import Hits, ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import ConsistencyLevel, DataType, Metric
from elanus.search import locations
from elanus.search.execute import SegmentExecutor
from elanus.search.locations import take_fields
from elanus.segment.deletes import RowDeletes
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.open_files import ResidentFile
from elanus.segment.reader import Visibility
from elanus.segment.sealed import SealedSegment
from tests.segment.segment_worlds import sealed_of
from tests.support.rescoring import rescore

KEY, VECTOR, SIDE = range(100, 103)
SEGMENTS, ROWS, DIMENSION, K = 6, 1500, 32, 10
SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(KEY, "id", DataType.INT64, is_primary=True),
        FieldSchema(VECTOR, "v", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)}),
        FieldSchema(SIDE, "side", DataType.FLOAT),
    ),
)
RNG = np.random.default_rng(0)
POINTS = (RNG.standard_normal((SEGMENTS * ROWS + 30, 8)) @ RNG.standard_normal((8, DIMENSION))).astype(np.float32)
QUERIES = POINTS[-30:]
PARAMS = {"nprobe": 12, "reorder_k": 60}


@cache
def segment(number: int, index_type: str, metric: str) -> SealedSegment:
    """Return a segment with a few deleted rows. Its `side` correlates with its vectors."""
    keys = np.arange(number * ROWS, (number + 1) * ROWS)
    batch = Batch(ROWS, {KEY: Column(keys), VECTOR: Column(POINTS[keys]), SIDE: Column(POINTS[keys, 0])})
    sealed = sealed_of(SegmentData(batch, np.ones(ROWS, np.uint64), None), SCHEMA, number + 1, 1)
    sealed.delete_rows(RowDeletes(np.arange(number), np.full(number, 2, np.uint64)))
    params, field = {"index_type": index_type, "metric_type": metric, "nlist": "16"}, SCHEMA.fields[1]
    file = registry.build(registry.resolve(registry.validate_definition(params, field), field), POINTS[keys], 1)
    sealed.indexes = {VECTOR: ResidentFile(registry.load(memoryview(b"".join(file))))}
    return sealed


def search(readers: Sequence[SealedSegment], text: str, params: dict[str, Any], *, on_disk: bool) -> Hits:
    executor = SegmentExecutor(None, random.Random(0), 1, memory=NO_BUDGET)
    executor.vectors_exceed_memory = on_disk
    for reader in readers:
        reader.residency = Residency.UNCERTAIN if on_disk else Residency.MEMORY
    vector = VectorQuery(field_id=VECTOR, metric=readers[0].index(VECTOR).metric, k=K, queries=QUERIES, params=params)
    read = ShardRead(vchannel="", level=ConsistencyLevel.STRONG, vector=vector, output_field_ids=(SIDE,))
    plan = executor.plan(readers, read, SCHEMA, parse_filter(text, SCHEMA), Visibility(9))
    hits = plan.run_inline(LoopBudget(1e12))
    assert hits.fields.keys() == {SIDE} and (hits.fields[SIDE].values == POINTS[hits.keys.values, 0]).all()
    return hits


def triples(hits: Hits) -> set[tuple[int, int, float]]:
    return set(zip(np.repeat(np.arange(len(QUERIES)), hits.counts), hits.keys.values, hits.scores, strict=True))


@pytest.mark.extended
@pytest.mark.parametrize(("index_type", "metric"), [("IVF_RABITQ", "COSINE"), ("IVF_SQ8", "IP"), ("SCANN", "L2")])
def test_searches_from_disk_keep_their_recall_and_exact_scores(index_type: str, metric: str) -> None:
    readers = [segment(number, index_type, metric) for number in range(SEGMENTS - 1)]
    readers.append(segment(SEGMENTS - 1, "IVF_FLAT", metric))
    for text in ("", "side > 0", "side > 4", "id % 100 == 7", "id % 2000 == 7", "id < 0"):
        exact = search(readers, text, {"exact": True}, on_disk=False)
        for params in (PARAMS, {"effort": 1.0}, *([{}] if text else [])):
            found = search(readers, text, params, on_disk=True)
            assert found.counts.tolist() == exact.counts.tolist()
            expected = {(query, key): score for query, key, score in triples(exact)}
            right = [
                score == pytest.approx(expected.get((query, key), np.nan), 1e-5) for query, key, score in triples(found)
            ]
            assert sum(right) >= 0.95 * len(expected), (text, params)


def test_reads_from_disk_do_not_grow_with_the_candidates_of_all_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    readers, counts = [segment(number, "IVF_SQ8", "IP") for number in range(SEGMENTS)], []
    monkeypatch.setattr(Vectors, "prefetch", lambda _, rows: counts.append(len(rows)))
    search(readers, "", PARAMS, on_disk=True)
    assert K <= sum(counts) / len(QUERIES) < PARAMS["reorder_k"]


def test_repeated_keys_leave_no_search_from_disk_short() -> None:
    readers = [segment(0, "IVF_SQ8", "IP"), segment.__wrapped__(0, "IVF_SQ8", "IP")]
    assert triples(search(readers, "", PARAMS, on_disk=True)) == triples(search(readers, "", PARAMS, on_disk=False))


def test_a_segment_with_poor_codes_loses_no_row() -> None:
    columns = [Vectors(POINTS[start : start + ROWS]) for start in (0, ROWS)]
    good, poor = (search_exact(column, QUERIES, 100, Metric.L2) for column in columns)
    expected = rescore(columns, [good, poor], QUERIES, K, Metric.L2)
    found = rescore(columns, [good, BestRows(poor.scores + 1000, poor.rows)], QUERIES, K, Metric.L2)
    assert (found[1].rows == expected[1].rows).all() and (found[1].rows >= 0).sum() > 3 * len(QUERIES)


def test_output_fields_are_fetched_for_the_final_hits_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    readers, fetched = [segment(number, "IVF_SQ8", "IP") for number in range(SEGMENTS)], []

    def count_rows(reader: SealedSegment, field_ids: Sequence[int], rows: np.ndarray) -> dict[int, Column]:
        fetched.append(len(rows) * (list(field_ids) != [reader.primary_id]))
        return take_fields(reader, field_ids, rows)

    monkeypatch.setattr(locations, "take_fields", count_rows)
    assert len(search(readers, "", PARAMS, on_disk=False).scores) == sum(fetched) == K * len(QUERIES)
    assert not len(search(readers, "", {"radius": 1e9}, on_disk=False).scores)
