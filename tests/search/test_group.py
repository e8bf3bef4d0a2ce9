"""Grouped search, checked against a reference that scores every row and fills groups best first."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby, islice
from operator import itemgetter
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.errors import ElanusError
from elanus.base.process.memory_budget import NO_BUDGET
from elanus.base.runtime.interfaces import Runtime
from elanus.index.columns.sparse import pack_sparse_queries
from elanus.model.channel import Position
from elanus.model.columns import Batch, Column
from elanus.model.reads import Boost, BoostSet, Grouping, Hits, ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.proxy.reads.reduce import page_of
from elanus.nodes.proxy.reads.strict_groups import fill_groups, further_reads, needs_filling
from elanus.search.execute import SegmentExecutor
from elanus.search.grouping import collector, rounds
from elanus.search.grouping.reduce import group_codes, merge_searched
from elanus.search.plan.sources import SourceSearcher
from elanus.segment.deletes import Deletes
from elanus.segment.formats.files import SegmentData
from elanus.segment.growing import GrowingSegment
from elanus.segment.reader import Visibility
from elanus.segment.sealed import SealedSegment
from elanus.testing.conformance.datasets import entries_of
from elanus.testing.fakes.virtual_time import run
from tests.segment.segment_worlds import sealed_of
from tests.support.seeded_random import choices

KEY, VECTOR, NUMBER, TRUTH, NAME, JSON = range(100, 106)
FIELDS = (
    FieldSchema(KEY, "id", DataType.INT64, is_primary=True),
    FieldSchema(VECTOR, "v", DataType.FLOAT_VECTOR, type_params={"dim": "2"}),
    FieldSchema(NUMBER, "n", DataType.INT16, nullable=True),
    FieldSchema(TRUTH, "b", DataType.BOOL),
    FieldSchema(NAME, "s", DataType.VARCHAR, nullable=True),
    FieldSchema(JSON, "j", DataType.JSON),
)
SCHEMA = CollectionSchema("c", FIELDS)
SEEN = Visibility(1 << 60)
DOCUMENTS: list[Any] = [{"k": 1}, {"k": True}, {"k": "1"}, {"k": 2}, {"k": None}, {}, {"k": [1]}, {"k": 2.5}, {"k": {}}]
GROUPINGS = {
    "number": Grouping(field_id=NUMBER, data_type=DataType.INT16),
    "truth": Grouping(field_id=TRUTH, data_type=DataType.BOOL),
    "name": Grouping(field_id=NAME, data_type=DataType.VARCHAR),
    "json number": Grouping(field_id=JSON, data_type=DataType.INT64, path=("k",)),
    "json truth": Grouping(field_id=JSON, data_type=DataType.BOOL, path=("k",)),
    "json name": Grouping(field_id=JSON, data_type=DataType.VARCHAR, path=("k",)),
    "json any": Grouping(field_id=JSON, data_type=DataType.NONE, path=("k",)),
}
Row = dict[str, Any]


def value_of(row: Row, kind: str) -> Any:
    """Return the row's group value."""
    if not kind.startswith("json"):
        return row[kind]
    value = row["json"].get("k")
    if kind == "json any":
        return None if value is None or isinstance(value, list | dict) else str(value).lower()
    requested = {"json number": int, "json truth": bool, "json name": str}[kind]
    return value if type(value) is requested else None


def segment_of(rows: list[Row], first: int = 1) -> GrowingSegment:
    segment = GrowingSegment(first, SCHEMA)
    if not rows:
        return segment
    numbers, names = [row["number"] for row in rows], [row["name"] for row in rows]
    columns = {
        KEY: Column(np.array([row["key"] for row in rows], np.int64)),
        VECTOR: Column(np.array([[row["at"], 0.0] for row in rows], np.float32)),
        NUMBER: Column(
            np.array([one or 0 for one in numbers], np.int16), np.array([one is not None for one in numbers])
        ),
        TRUTH: Column(np.array([row["truth"] for row in rows], np.bool_)),
        NAME: Column(
            pa.array([one or "" for one in names], pa.large_string()), np.array([one is not None for one in names])
        ),
        JSON: Column(pa.array([msgspec.json.encode(row["json"]) for row in rows], pa.large_binary())),
    }
    segment.append(Batch(len(rows), columns), np.ones(len(rows), np.int64), 5 + first, Position(1, first))
    return segment


def sealed(rows: list[Row]) -> SealedSegment:
    growing = segment_of(sorted(rows, key=lambda row: row["key"])).reader()
    batch = Batch(len(rows), {field.field_id: growing.column(field.field_id) for field in FIELDS})
    return sealed_of(SegmentData(batch, growing.timestamps, None), SCHEMA, 1, 1)


def asked(grouping: Grouping, k: int, queries: list[float], **more: Any) -> ShardRead:
    vector = VectorQuery(
        field_id=VECTOR,
        metric="L2",
        k=k,
        queries=np.array([[query, 0.0] for query in queries], np.float32),
        grouping=grouping,
        **more,
    )
    return ShardRead(vchannel="v", level=ConsistencyLevel.STRONG, vector=vector, output_field_ids=(KEY,))


def search(segments: Sequence[GrowingSegment | SealedSegment], read: ShardRead) -> Hits:
    readers = [one.reader() if isinstance(one, GrowingSegment) else one for one in segments]

    async def main(runtime: Runtime) -> Hits:
        return await SegmentExecutor(runtime.compute, runtime.random, 1, memory=NO_BUDGET).read(
            readers, read, SCHEMA, SEEN
        )

    return run(main)


def python_groups(hits: Hits) -> list[Any]:
    assert hits.groups is not None
    values = hits.groups.values
    plain = values.tolist() if isinstance(values, np.ndarray) else values.to_pylist()
    valid = hits.groups.valid
    return (
        plain if valid is None else [one if there else None for one, there in zip(plain, valid.tolist(), strict=True)]
    )


def expected_groups(rows: list[Row], query: float, kind: str) -> list[tuple[Any, list[tuple[float, int]]]]:
    """Return one query's groups in order, each with its members in order; of duplicate keys, the nearest row counts."""
    nearest: dict[int, tuple[float, Any]] = {}
    for row in rows:
        distance = float((np.float32(query) - np.float32(row["at"])) ** 2)
        if row["key"] not in nearest or distance < nearest[row["key"]][0]:
            nearest[row["key"]] = (distance, value_of(row, kind))
    groups: dict[Any, list[tuple[float, int]]] = {}
    for key, (distance, value) in sorted(nearest.items(), key=lambda one: (one[1][0], one[0])):
        groups.setdefault((type(value), value), []).append((distance, key))
    return [(value, members) for (_, value), members in groups.items()]


def a_row(key_count: int) -> st.SearchStrategy[Row]:
    """Draw a row with a key in [0, key_count)."""
    return choices(
        {
            "key": range(key_count),
            "at": [float(position) for position in range(-20, 21)],
            "number": [None, 1, 2, 3],
            "truth": [False, True],
            "name": [None, "", "a", "b"],
            "json": DOCUMENTS,
        }
    )


def distinct_rows(count: int) -> st.SearchStrategy[list[Row]]:
    """Draw rows with distinct keys and distances, so that a segment's top k never ends in a tie."""
    return st.lists(a_row(100), max_size=count, unique_by=lambda row: row["key"]).map(
        lambda rows: [{**row, "at": row["at"] + number / 64} for number, row in enumerate(rows)]
    )


@pytest.mark.extended
@settings(max_examples=150)
@given(
    st.data(), st.sampled_from(list(GROUPINGS)), st.integers(1, 4), st.integers(1, 3), st.booleans(), st.integers(0, 3)
)
def test_one_segment(data: Any, kind: str, k: int, size: int, strict: bool, offset: int) -> None:
    rows = data.draw(distinct_rows(40))
    queries = data.draw(st.lists(st.sampled_from([-9.375, 0.25, 12.125]), min_size=1, max_size=3))
    grouping = msgspec.structs.replace(GROUPINGS[kind], size=size, is_strict=strict)
    hits = search([segment_of(rows)], asked(grouping, k + offset, queries)) if rows else None
    if hits is None:
        return
    paged = page_of(hits, k, offset)
    groups, start = python_groups(paged), 0
    assert paged.keys.values.tolist() == paged.fields[KEY].values.tolist()
    for query, count in zip(queries, paged.counts.tolist(), strict=True):
        expected = expected_groups(rows, query, kind)[offset : offset + k]
        found: list[tuple[Any, list[int]]] = []
        for key, group in zip(
            paged.keys.values[start : start + count].tolist(), groups[start : start + count], strict=True
        ):
            if not found or (type(found[-1][0]), found[-1][0]) != (type(group), group):
                found.append((group, []))
            found[-1][1].append(key)
        assert [group for group, _ in found] == [group for group, _ in expected]
        for (_, keys), (_, members) in zip(found, expected, strict=True):
            best = [key for _, key in members[:size]]
            assert keys == best if strict else keys == best[: len(keys)]
        start += count
    assert start == len(paged.keys)


@pytest.mark.extended
@settings(max_examples=150)
@given(st.data(), st.sampled_from(["number", "truth", "name"]), st.integers(1, 6), st.integers(1, 3), st.booleans())
def test_known_groups_are_excluded_from_later_passes(data: Any, kind: str, k: int, size: int, apart: bool) -> None:
    """Starts from a first pass of one row, over few groups with duplicate keys, with queries batched together or by
    kind.
    """
    rows = data.draw(st.lists(a_row(61), min_size=1, max_size=60))
    rows = [{**row, "at": row["at"] + number / 64} for number, row in enumerate(rows)]
    grouping = msgspec.structs.replace(GROUPINGS[kind], size=size, is_strict=True)
    queries = [-19.375, -9.375, 0.25, 12.125]
    expected = [expected_groups(rows, query, kind)[:k] for query in queries]
    retained = sealed(rows)  # The segment caches its groups for the next search.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rounds, "FIRST_K_MIN", 1)
        patch.setattr(rounds, "FIRST_ROWS_PER_HIT", 0)
        patch.setattr(rounds, "BATCHES_MAX", 16 if apart else 0)
        for segment in (segment_of(rows), retained, retained):
            found = search([segment], asked(grouping, k, queries)).keys.values.tolist()
            assert found == [key for groups in expected for _, best in groups for _, key in best[:size]]


@pytest.mark.extended
@settings(max_examples=60)
@given(st.data(), st.sampled_from(list(GROUPINGS)), st.integers(1, 3))
def test_search_restricted_to_given_groups(data: Any, kind: str, k: int) -> None:
    """The groups come from a search at another position."""
    rows = data.draw(distinct_rows(30).filter(len))
    grouping = msgspec.structs.replace(GROUPINGS[kind], size=2, is_strict=True)
    requested = [value for value, _ in expected_groups(rows, -9.375, kind)[:k]]
    expected = [best for value, best in expected_groups(rows, 12.125, kind) if value in requested]
    retained = sealed(rows)  # The segment caches its groups for the next search.
    for segment in (segment_of(rows), retained, retained):
        groups = search([segment], asked(grouping, k, [-9.375])).groups
        assert groups is not None
        among = groups.take(np.unique(group_codes(groups), return_index=True)[1])
        found = search([segment], asked(msgspec.structs.replace(grouping, among=among), k, [12.125]))
        assert found.keys.values.tolist() == [key for best in expected for _, key in best[:2]]


def build_shard(
    rng: np.random.Generator, keys: Sequence[int]
) -> tuple[list[GrowingSegment | SealedSegment], list[Row]]:
    """Return sealed and growing segments with deletes, and their live rows.

    Keys repeat, scores tie, and groups are as small as a row or as large as most. Two rows of one key never tie.
    """
    segments, live = list[GrowingSegment | SealedSegment](), list[Row]()
    spread, width, taken = rng.choice([2, 6, 40]), rng.choice([1, 5, 1000]).item(), set[tuple[int, int]]()
    for number in range(1, rng.integers(2, 7)):
        rows = []
        for key in rng.choice(keys, min(len(keys), rng.choice([3, 30, 120])), replace=rng.random() < 0.3).tolist():
            at = int(rng.integers(60))
            group = at // width if rng.random() < 0.8 else int(rng.integers(spread))
            if (key, at) not in taken:
                taken.add((key, at))
                name = None if group == 1 else f"g{group}"
                rows.append({"key": key, "at": at, "number": group or None, "truth": group % 2 == 0, "name": name})
        rows = [{**row, "json": {"k": row["number"]}} for row in rows]
        if not rows:
            continue
        deleted = np.unique([row["key"] for row in rows if rng.random() < 0.15]).astype(np.int64)
        deletes = Deletes(Column(deleted), np.full(len(deleted), 100, np.uint64), np.ones(len(deleted), np.int64))
        if rng.random() < 0.6:
            segments.append(stored := sealed(rows))
            stored.apply_deletes(deletes, Position(2, 0))
        else:
            segments.append(growing := segment_of(rows, number))
            growing.apply_deletes(deletes)
        live += [row for row in rows if row["key"] not in deleted]
    return segments, live


def list_groups(hits: Hits) -> list[list[tuple[Any, list[int]]]]:
    """Return each query's groups, each with the keys of its members."""
    pairs = iter(zip(python_groups(hits) if len(hits.scores) else (), hits.keys.values.tolist(), strict=True))
    runs = [groupby(islice(pairs, count), itemgetter(0)) for count in hits.counts.tolist()]
    return [[(group, [key for _, key in members]) for group, members in run] for run in runs]


@pytest.mark.parametrize(
    "seed", [*range(20), *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(20, 100))]
)
def test_groups_of_shards_equal_brute_force(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first round is shallow and the limits are small, so that later rounds, masks and turns decide."""
    rng = np.random.default_rng(seed)
    monkeypatch.setattr(rounds, "FIRST_K_MIN", rng.choice([1, 4, 64]).item())
    monkeypatch.setattr(rounds, "FIRST_ROWS_PER_HIT", rng.choice([0, 2]).item())
    monkeypatch.setattr(rounds, "BATCHES_MAX", rng.choice([0, 16]).item())
    monkeypatch.setattr(collector, "ENTRIES_MAX", rng.choice([20, 1 << 19]).item())
    key_count = rng.choice([150, 100_000])
    shards = [build_shard(rng, range(shard, key_count, 3)) for shard in range(rng.integers(1, 4))]
    rows = [row for _, live in shards for row in live]
    for kind in rng.choice(["number", "truth", "name", "json number"], 3).tolist():
        limit, offset, size = rng.integers(1, 6).item(), rng.integers(3).item(), rng.integers(1, 5).item()
        is_strict, queries = rng.random() < 0.7, (rng.integers(60, size=rng.integers(1, 5)) + 0.25).tolist()
        read = asked(msgspec.structs.replace(GROUPINGS[kind], size=size, is_strict=is_strict), limit + offset, queries)
        assert read.vector is not None
        read.vector.params.update({"nprobe": 1} if seed % 4 == 0 else {})
        hits = merge_searched([search(segments, read) for segments, _ in shards], read.vector)
        if needs_filling(read, hits):
            further = further_reads(read, hits)
            responses = [(fill, [search(segments, fill.read) for segments, _ in shards]) for fill in further]
            hits = fill_groups(read, hits, responses)
        for query, groups in zip(queries, list_groups(page_of(hits, limit, offset)), strict=True):
            expected = expected_groups(rows, query, kind)[offset : offset + limit]
            assert [(group, keys[0]) for group, keys in groups] == [(group, best[0][1]) for group, best in expected]
            if is_strict:
                assert [keys for _, keys in groups] == [[key for _, key in best[:size]] for _, best in expected]


def test_a_duplicate_key_without_a_term_of_the_query_ends_the_search() -> None:
    """Three groups are too few, so they are masked out, and the mask hides a second row of the best hit's key."""
    fields = (FIELDS[0], FieldSchema(VECTOR, "v", DataType.SPARSE_FLOAT_VECTOR), FIELDS[2])
    schema, keys = CollectionSchema("c", fields), np.r_[np.arange(300), 299]
    weights = np.zeros((301, 2), np.float32)
    weights[:300, 0], weights[300, 1] = np.arange(1, 301), 1
    columns = {
        KEY: Column(keys),
        VECTOR: Column(pa.array(list(map(entries_of, weights)), pa.large_binary())),
        NUMBER: Column(np.r_[np.arange(300) % 3, 9].astype(np.int16)),
    }
    segment = GrowingSegment(1, schema)
    segment.append(Batch(301, columns), np.ones(301, np.int64), 6, Position(1, 1))
    queries = pack_sparse_queries([entries_of(weights[0])])
    vector = VectorQuery(field_id=VECTOR, metric="IP", k=10, queries=queries, grouping=GROUPINGS["number"])
    read = ShardRead(vchannel="v", level=ConsistencyLevel.STRONG, vector=vector)

    async def main(runtime: Runtime) -> Hits:
        return await SegmentExecutor(runtime.compute, runtime.random, 1, memory=NO_BUDGET).read(
            [segment.reader()], read, schema, SEEN
        )

    assert run(main).keys.values.tolist() == [299, 298, 297]


def test_few_groups_are_found_without_ranking_every_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """There are three separate clusters, and more groups are requested.

    Group values of all rows are computed on a thread.
    """
    base = {"truth": True, "name": "a", "json": {}}
    rows = [{**base, "key": key, "at": 100.0 * (key % 3) + key / 1000, "number": key % 3} for key in range(9000)]
    looked_at, on_threads = [], list[str]()

    async def main(runtime: Runtime) -> Hits:
        execution = SegmentExecutor(runtime.compute, runtime.random, 1, memory=NO_BUDGET)
        find_nearest, run_plainly = SourceSearcher._find_nearest, runtime.compute.run

        async def noted(function: Any, calls: Any) -> Any:
            on_threads.extend(repr(call) for call in calls)
            return await run_plainly(function, calls)

        def counted(plan: Any, source: Any, request: Any, budget: Any) -> Any:
            looked_at.append(request.k * len(request.queries))
            return find_nearest(plan, source, request, budget)

        monkeypatch.setattr(SourceSearcher, "_find_nearest", counted)
        runtime.compute.run = noted  # type: ignore[method-assign]
        read = asked(GROUPINGS["number"], 10, [-1.0, 101.0, 250.0])
        return await execution.read([segment_of(rows).reader()], read, SCHEMA, SEEN)

    hits = run(main)
    assert hits.counts.tolist() == [3, 3, 3]
    assert python_groups(hits) == [0, 1, 2, 1, 0, 2, 2, 1, 0]
    assert sum(looked_at) < len(rows)
    assert any("_mask_sources" in call for call in on_threads)


def test_search_widens_until_enough_groups_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """A distant group lies behind thousands of near rows of one group, and the first pass fetches one row."""
    monkeypatch.setattr(rounds, "FIRST_K_MIN", 1)
    base = {"truth": True, "name": "a", "json": {}}
    rows = [{**base, "key": key, "at": key / 1000, "number": 1} for key in range(3000)]
    rows += [{**base, "key": 5000 + far, "at": 50.0 + far, "number": 2} for far in range(3)]
    rows += [{**base, "key": 9000, "at": 90.0, "number": None}]
    hits = search(
        [segment_of(rows)], asked(msgspec.structs.replace(GROUPINGS["number"], size=2, is_strict=True), 3, [0.0])
    )
    assert hits.keys.values.tolist() == [0, 1, 5000, 5001, 9000]
    assert python_groups(hits) == [1, 1, 2, 2, None]


def test_blocks_of_queries_keep_their_order(monkeypatch: pytest.MonkeyPatch) -> None:
    base = {"truth": True, "name": "a", "json": {}}
    rows = [{**base, "key": key, "at": float(key), "number": key // 30} for key in range(300)]
    queries = [3.0, 290.0, 150.0, 31.0, 7.0]
    whole = search([segment_of(rows)], asked(GROUPINGS["number"], 6, queries))
    monkeypatch.setattr(collector, "ENTRIES_MAX", 150)
    blocks = search([segment_of(rows)], asked(GROUPINGS["number"], 6, queries))
    assert blocks.keys.values.tolist() == whole.keys.values.tolist()
    assert blocks.counts.tolist() == whole.counts.tolist() == [6] * 5


@pytest.mark.extended
@given(st.data(), st.sampled_from(list(GROUPINGS)), st.integers(1, 3), st.integers(1, 3))
def test_segments_merge_to_the_best_groups(data: Any, kind: str, k: int, size: int) -> None:
    """Keys may repeat within and across segments; each key's nearest row determines its group."""
    parts = [data.draw(distinct_rows(12)) for _ in range(3)]
    number = 0
    for part in parts:
        for row in part:
            row["at"], number = row["at"] + number / 64, number + 1
    grouping = msgspec.structs.replace(GROUPINGS[kind], size=size, is_strict=True)
    read = asked(grouping, k, [0.3])
    assert read.vector is not None
    filled = [part for part in parts if part]
    if not filled:
        return
    hits = merge_searched([search([segment_of(part)], read) for part in filled], read.vector)
    # Each part is cut to k groups; with k at least the group count, the result is exact.
    exact = asked(grouping, 50, [0.3])
    assert exact.vector is not None
    uncut = search([segment_of(part, number) for number, part in enumerate(filled, 1)], exact)
    assert python_groups(uncut) == [
        group
        for group, members in expected_groups([row for part in filled for row in part], 0.3, kind)
        for _ in members[:size]
    ] or len({row["key"] for part in filled for row in part}) < sum(map(len, filled))
    groups = python_groups(hits)
    assert len({(type(group), group) for group in groups}) <= k
    assert hits.counts.tolist() == [len(groups)]
    assert len(set(hits.keys.values.tolist())) == len(hits.keys)


def test_strict_cast_refuses_other_types(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error occurs only if such a row is a hit, although the groups of all rows are known."""
    monkeypatch.setattr(rounds, "FIRST_K_MIN", 1)
    base = {"truth": True, "name": "a", "number": 1}
    rows = [{**base, "key": key, "at": float(key), "json": {"k": key // 4}} for key in range(100)]
    rows.append({**base, "key": 100, "at": 900.0, "json": {"k": "x"}})
    segment, grouping = sealed(rows), msgspec.structs.replace(GROUPINGS["json number"], is_strict_cast=True)
    for _ in range(2):
        assert search([segment], asked(grouping, 3, [0.0])).keys.values.tolist() == [0, 4, 8]
        with pytest.raises(ElanusError, match="failed to cast"):
            search([segment], asked(grouping, 26, [0.0]))


# --- boosts ---------------------------------------------------------------------------------------------------------
@pytest.mark.slow
@settings(max_examples=60)
@given(st.data(), st.booleans(), st.booleans())
def test_boosts(data: Any, adds_boosts: bool, adds_to_score: bool) -> None:
    rows = data.draw(distinct_rows(20).filter(len))
    bounds = data.draw(
        st.lists(st.tuples(st.integers(0, 99), st.sampled_from([0.25, 0.5, 2.0, -1.0])), min_size=1, max_size=3)
    )
    boosting = BoostSet(
        boosts=tuple(Boost(weight=weight, filter=f"id > {bound}") for bound, weight in bounds),
        adds_boosts=adds_boosts,
        adds_to_score=adds_to_score,
    )
    read = asked(GROUPINGS["number"], 100, [0.0])
    assert read.vector is not None
    vector = msgspec.structs.replace(read.vector, grouping=None, boosting=boosting)
    hits = search([segment_of(rows)], msgspec.structs.replace(read, vector=vector))
    expected = {}
    for row in rows:
        score, factor, touched = row["at"] ** 2, 0.0 if adds_boosts else 1.0, False
        for bound, weight in bounds:
            if row["key"] > bound:
                factor, touched = factor + weight if adds_boosts else factor * weight, True
        if touched:
            score = score + factor if adds_to_score else score * factor
        expected[row["key"]] = float(np.float32(score))
    assert dict(zip(hits.keys.values.tolist(), hits.scores.tolist(), strict=True)) == pytest.approx(expected)
    assert hits.scores.tolist() == sorted(hits.scores.tolist())


def test_random_boosts_depend_on_seed_and_value_only() -> None:
    base = {"truth": True, "name": "a", "number": 1, "json": {}}
    rows = [{**base, "key": key, "at": 1.0 + key / 64} for key in range(50)]

    def scores(seed: int, *, turned: bool = False) -> dict[int, float]:
        boosts = (Boost(weight=1.0, random_seed=seed, random_field_id=KEY),)
        read = asked(GROUPINGS["number"], 100, [0.0])
        assert read.vector is not None
        vector = msgspec.structs.replace(read.vector, grouping=None, boosting=BoostSet(boosts=boosts))
        hits = search([segment_of(rows[::-1] if turned else rows)], msgspec.structs.replace(read, vector=vector))
        return dict(zip(hits.keys.values.tolist(), hits.scores.tolist(), strict=True))

    assert scores(1) == scores(1, turned=True) != scores(2)
    fractions = [score / (1.0 + key / 64) ** 2 for key, score in scores(1).items()]
    assert all(0 <= fraction < 1 for fraction in fractions)
    assert 0.3 < sum(fractions) / 50 < 0.7
