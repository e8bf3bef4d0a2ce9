"""Searches and queries of segments with repeated keys, ties, deletes and a TTL return what a list of rows would.

Each seed draws the segments and the thresholds. The mutants at the end show that the comparison has teeth.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Any
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest

from elanus.base.cache_miss import CacheMissError
from elanus.base.process.memory_budget import NO_BUDGET
from elanus.base.runtime.offload import LoopBudget
from elanus.expr import parse_filter
from elanus.model.channel import ORIGIN
from elanus.model.columns import Batch, Column
from elanus.model.reads import OrderKey, ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.ttl import Expiry
from elanus.model.types import ConsistencyLevel, DataType
from elanus.search import candidates, locations, scoring
from elanus.search.cutoffs import Cutoffs
from elanus.search.execute import SegmentExecutor
from elanus.search.plan.queries import SegmentQueryPlan
from elanus.search.selection import Selection
from elanus.segment import access_paths
from elanus.segment.deletes import RowDeletes
from elanus.segment.formats.files import SegmentData
from elanus.segment.growing import GrowingSegment
from elanus.segment.min_max_stats import value_ranges
from elanus.segment.reader import Visibility
from elanus.testing.thresholds import draw_thresholds
from tests.segment.segment_worlds import sealed_of
from tests.support.mutation import mutate

KEY, VECTOR, VALUE, WRITTEN = range(100, 104)
SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(KEY, "id", DataType.INT64, is_primary=True),
        FieldSchema(VECTOR, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "2"}),
        FieldSchema(VALUE, "value", DataType.INT64),
        FieldSchema(WRITTEN, "written", DataType.INT64),
    ),
)
FILTERS: dict[str, Callable[[Row], bool]] = {
    "": lambda row: True,
    "value == 3": lambda row: row.value == 3,
    "value < 2 or value >= 9": lambda row: not 2 <= row.value < 9,
    "value > 1 and id % 3 > 0": lambda row: row.value > 1 and row.key % 3 > 0,
    "id in [1, 2, 3, 20] and value != 4": lambda row: row.key in (1, 2, 3, 20) and row.value != 4,
}
SEEDS = range(6)


@dataclass
class Row:
    key: int
    at: int
    value: int
    written: int
    deleted: float = inf


def batch_of(rows: list[Row]) -> Batch:
    keys, places, values, written = np.array([(row.key, row.at, row.value, row.written) for row in rows]).T.copy()
    vectors = np.stack([places, places * 0], axis=1).astype(np.float32)
    return Batch(
        len(rows), {KEY: Column(keys), VECTOR: Column(vectors), VALUE: Column(values), WRITTEN: Column(written)}
    )


class Shard:
    """Sealed segments and a growing one, and their `rows`. Each row has a timestamp of its own."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        thresholds = draw_thresholds(rng)
        self.executor = SegmentExecutor(None, rng, 1, checks_plans=True, thresholds=thresholds, memory=NO_BUDGET)
        self.rows: list[Row] = []
        self.now = 0
        self.sealed = []
        for number in range(1, 2 + seed % 5):
            keys = rng.choices(range(30), k=20) if rng.random() < 0.3 else rng.sample(range(30), 20)
            rows = sorted(map(self._write, keys), key=lambda row: row.key)
            data = SegmentData(batch_of(rows), np.array([row.written for row in rows], np.uint64), None)
            segment = sealed_of(data, SCHEMA, number, 1, thresholds)
            segment.entry = msgspec.structs.replace(segment.entry, ranges=value_ranges(data.batch, SCHEMA))
            segment.is_resident = True
            self.sealed.append((segment, rows))
        self.growing = GrowingSegment(0, SCHEMA)

    def _write(self, key: int) -> Row:
        self.now += 1
        self.rows.append(Row(key, self.rng.randrange(12), self.rng.randrange(11), self.now))
        return self.rows[-1]

    def change(self) -> None:
        """Append some rows, often with one key, and delete a sealed row."""
        rng = self.rng
        for key in rng.choices(range(30), k=rng.choice([1, 4])) * rng.choice([1, 1, 4]):
            self.growing.append(batch_of([self._write(key)]), np.ones(1, np.int64), self.now, ORIGIN)
        segment, rows = rng.choice(self.sealed)
        number = rng.randrange(len(rows))
        self.now += 1
        rows[number].deleted = min(self.now, rows[number].deleted)
        segment.delete_rows(RowDeletes(np.array([number]), np.array([self.now], np.uint64)))

    def read(self, text: str, **request: Any) -> tuple[Any, list[Row]]:
        """Return the result of a read, and the rows that it should select."""
        rng = self.rng
        timestamp = self.now - rng.choice([0, 0, 0, 3])
        expire_before, expired = rng.choice([0, 0, 5, 9]), rng.choice([0, 0, 3, 12])
        visibility = Visibility(timestamp, None, (), expire_before, Expiry(WRITTEN, expired) if expired else None)
        read = ShardRead(vchannel="v", level=ConsistencyLevel.STRONG, output_field_ids=(VALUE, WRITTEN), **request)
        readers = [*(segment for segment, _ in self.sealed), self.growing.reader()]
        plan = self.executor.plan(readers, read, SCHEMA, parse_filter(text, SCHEMA), visibility)
        visible = (
            row for row in self.rows if max(expire_before, expired + 1) <= row.written <= timestamp < row.deleted
        )
        return plan.run_inline(LoopBudget(inf)), list(filter(FILTERS[text], visible))


def check_search(shard: Shard, text: str) -> None:
    k, places = shard.rng.choice([1, 3, 40]), shard.rng.sample(range(12), shard.rng.choice([1, 3]))
    queries = np.array([[at, 0] for at in places], np.float32)
    hits, rows = shard.read(text, vector=VectorQuery(field_id=VECTOR, metric="L2", k=k, queries=queries))
    expected = []
    for at in places:
        best = {row.key: (row.at - at) ** 2 for row in sorted(rows, key=lambda row: -abs(row.at - at))}
        expected += [(at, *hit) for hit in sorted((score, key) for key, score in best.items())[:k]]
    owners = np.repeat(places, hits.counts).tolist()
    assert list(zip(owners, hits.scores.tolist(), hits.keys.values.tolist(), strict=True)) == expected
    by_time = {row.written: row for row in rows}
    found = [by_time.get(written) for written in hits.fields[WRITTEN].values.tolist()]
    assert [row and (at, (row.at - at) ** 2, row.key) for at, row in zip(owners, found, strict=True)] == expected


def check_query(shard: Shard, text: str) -> None:
    limit, sign = shard.rng.choice([1, 2, 5, -1]), shard.rng.choice([0, 1, -1])
    found, rows = shard.read(text, limit=limit, order=(OrderKey(VALUE, descending=sign < 0),) if sign else ())
    newest = sorted({row.key: row for row in rows}.values(), key=lambda row: (sign * row.value, row.key))
    expected = [(row.key, row.written, row.written) for row in newest[: limit if limit > 0 else None]]
    columns = (found.keys.values, found.timestamps, found.fields[WRITTEN].values) if found.row_count else ((),)
    assert list(zip(*columns, strict=True)) == expected
    counted, rows = shard.read(text, count_only=True)
    assert counted.row_count == len(rows)


def check_seed(seed: int) -> None:
    shard = Shard(seed)
    for _ in range(8):
        shard.change()
        for text in FILTERS:
            if seed % 2:  # Filters that never come again.
                shard.executor.masks._noted_filters.clear()
            check_search(shard, text)
            check_query(shard, text)


@pytest.mark.parametrize("seed", SEEDS)
def test_reads_agree_with_a_list_of_rows(seed: int) -> None:
    check_seed(seed)


@pytest.mark.extended
@pytest.mark.soak
def test_more_seeds() -> None:
    for seed in range(len(SEEDS), 40):
        check_seed(seed)


def test_a_miss_while_collecting_ends_the_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reading that one segment again would lose the rows of the others."""
    shard = Shard(4)
    shard.change()
    monkeypatch.setattr(locations.LocatedRows, "estimate_us", Mock(side_effect=CacheMissError()))
    with pytest.raises(CacheMissError):
        shard.read("", limit=2)


MUTANTS = {
    "ties at the cutoff are dropped": (candidates, "choose_hits", "~(costs > ordered", "~(costs >= ordered"),
    "repeated keys leave too few hits": (candidates, "choose_hits", "len(near) == len(chosen)", "True"),
    "the best score cuts off": (Cutoffs, "admit", "[:, -1].tolist()\n", "[:, 0].tolist()\n"),
    "a tie at the frontier is settled": (candidates, "find_open_queries", "<= cutoffs", "< cutoffs"),
    "fields stay in segment order": (locations.LocatedRows, "__init__", "order.argsort()", "np.arange(len(order))"),
    "a scorer outlives an append": (scoring, "find_scorer", "index, reader.row_count):", "index, scorer.row_count):"),
    "a cached mask is not extended": (Selection, "select", " and mask.row_count == reader.row_count", ""),
    "a cached mask outlives a delete": (Selection, "_keep_live", "(len(deleted.rows),)", "()"),
    "a cached mask outlives an expiry": (Selection, "_keep_live", "version += (field_id, live.since)", "pass"),
    "an earlier read sees later deletes": (Selection, "_keep_visible", "at(visibility.timestamp)", "at(1 << 60)"),
    "a path answers for rows that it lacks": (access_paths, "look_up", " or path.row_count < row_count", ""),
    "an older row stays in an ordered result": (SegmentQueryPlan, "_are_newest", "if len(others):", "if False:"),
    "replaced rows leave too few": (SegmentQueryPlan, "_keep_newest", "len(rows) >= limit", "True"),
    "a repeated key needs no timestamps": (SegmentQueryPlan, "_find_newest", "if not len(", "if True or len("),
}  # fmt: skip


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_noticed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    mutate(monkeypatch, *MUTANTS[name])
    with pytest.raises(Exception):  # noqa: B017 (any failure will do)
        for seed in SEEDS:
            check_seed(seed)
