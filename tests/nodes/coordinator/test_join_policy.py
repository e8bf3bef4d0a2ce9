"""Each condition of a join, as one row of a table."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from elanus.base.limits import GIB, MIB
from elanus.meta.records import Collection
from elanus.model.channel import ORIGIN
from elanus.model.index import IndexDefinition
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import FileRef, Manifest, SegmentEntry
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.coordinator.jobs.compaction.join_policy import (
    BEST_CASE,
    Hold,
    JoinFacts,
    LeaderFacts,
    RunningFacts,
    find_obstacle,
    plan_join,
)

KEY = FieldSchema(100, "id", DataType.INT64, is_primary=True)
VECTOR = FieldSchema(101, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "768"})
OTHER = replace(VECTOR, field_id=102, name="other")
SPARSE = FieldSchema(102, "other", DataType.SPARSE_FLOAT_VECTOR)
RUNNING = RunningFacts(
    is_enabled=True,
    compacts=True,
    is_backfilling=False,
    is_erasing=False,
    is_compacting=False,
    is_exiting=False,
    due_ids=set(),
)
LEADER = LeaderFacts(
    segment_bytes_max=GIB,
    has_just_started=False,
    is_paused=False,
    is_lane_free=True,
    failed_ids=set(),
    busy_ids=set(),
    pinned_ids=set(),
    unfit_ids=set(),
    replica_node_count=1,
    other_large_count=0,
    memory_bytes=math.inf,
    room=None,
)
FIRST = (1, 2, 3, 4)


def define(field: FieldSchema = VECTOR, index_type: str = "AUTOINDEX", **params: str) -> IndexDefinition:
    params = {"index_type": index_type, "metric_type": "IP", **params}
    return IndexDefinition(field.field_id, field.name, field.field_id, field.name, params)


def collection(
    fields: Sequence[FieldSchema] = (KEY, VECTOR), indexes: Sequence[IndexDefinition] = (define(),), **more: Any
) -> Collection:
    schema = CollectionSchema(name="c", fields=tuple(fields))
    return Collection(
        collection_id=1,
        database_id=1,
        name="c",
        schema=schema,
        vchannels=("v",),
        partitions=(),
        updated_timestamp=0,
        consistency_level=ConsistencyLevel.STRONG,
        created_timestamp=0,
        indexes=tuple(indexes),
        **more,
    )


def segment(number: int, mib: int = 900, **changes: Any) -> SegmentEntry:
    vectors = {VECTOR.field_id: FileRef(f"vector-{number}", mib * MIB, 0)}
    entry = SegmentEntry(number, 1, 300_000, 0, ORIGIN, number, number, FileRef(f"scalars-{number}", 0, 0), vectors)
    return replace(entry, **changes)


def full(*numbers: int, **changes: Any) -> list[SegmentEntry]:
    return [segment(number, **changes) for number in numbers]


def make_facts(**changes: Any) -> JoinFacts:
    """Return facts that hold no join back, but for `changes`."""
    parts = [
        replace(part, **{name: changes.pop(name) for name in part.__struct_fields__ if name in changes})
        for part in (RUNNING, LEADER, BEST_CASE)
    ]
    assert not changes
    return JoinFacts(*parts)


def plan(segments: Sequence[SegmentEntry] = (), record: Collection | None = None, **facts: Any) -> object:
    manifest = Manifest("v", 1, 1, "", 1, segments=tuple(segments or full(1, 2, 3, 4, 5)))
    planned = plan_join(record or collection(), manifest, make_facts(**facts))
    return tuple(entry.segment_id for entry in planned) if isinstance(planned, tuple) else planned


@pytest.mark.parametrize(
    ("segments", "expected"),
    [
        (full(5, 3, 1, 4, 2), FIRST),
        (full(1, 2, 3, 4), None),  # The newest is spared,
        ([*full(1, 2, 3, 4), segment(5, 100)], None),  # also before a small one,
        ([*full(1, 2, 3, 4), segment(5, 3600, bytes_max=4 * GIB)], None),  # and before a joined one.
        ([segment(1, 512), *full(2, 3, 4, 5)], None),
        ([segment(1, 513), *full(2, 3, 4, 5)], FIRST),
        ([*full(1, 2), segment(3, 100), *full(4, 5, 6)], (1, 2, 4, 5)),
        ([*full(1, 2), segment(3, 3600, bytes_max=4 * GIB), *full(4, 5, 6)], None),
        (full(1, 2, 3, 4, 5, mib=3600, bytes_max=4 * GIB), None),
        (full(1, 2, 3, 4, 5, mib=600, bytes_max=700 * MIB), None),
        ([*full(1, 2, 3), *full(4, 5, 6, partition_id=2)], None),
        ([*full(1, 2, 3), *full(4, 5, 6, 7, 8, partition_id=2)], (4, 5, 6, 7)),
        ([segment(1, timestamp_max=9), *full(2, 3, 4, 5)], (2, 3, 4, 5)),
        (full(1, 2, 3, 4, 5, row_count=699_050), FIRST),
        (full(1, 2, 3, 4, 5, row_count=699_051), Hold.TOO_LARGE),
    ],
)
def test_four_full_neighbours_are_joined(segments: list[SegmentEntry], expected: object) -> None:
    assert plan(segments) == expected


@pytest.mark.parametrize(("row_count", "expected"), [(2_500_000, FIRST), (2_500_001, Hold.TOO_LARGE)])
def test_short_rows_are_limited_by_their_number(row_count: int, expected: object) -> None:
    short = collection((KEY, replace(VECTOR, type_params={"dim": "64"})))
    assert plan(full(1, 2, 3, 4, 5, row_count=row_count), short) == expected


OBSTACLES = [
    ({"is_enabled": False}, Hold.DISABLED),
    ({"compacts": False}, Hold.NO_COMPACTION),
    ({"is_backfilling": True}, Hold.BACKFILL),
    ({"is_erasing": True}, Hold.ERASURE),
    ({"due_ids": {2}}, Hold.ERASURE),
    ({"is_compacting": True}, Hold.COMPACTION),
    ({"is_exiting": True}, Hold.EXITING),
]
START_CONDITIONS = [
    ({"due_ids": {5}}, FIRST),
    ({"has_just_started": True}, Hold.JUST_STARTED),
    ({"is_paused": True}, Hold.PAUSED),
    ({"is_lane_free": False}, Hold.LANE),
    ({"failed_ids": {4}}, Hold.BUILD_FAILED),
    ({"busy_ids": {1}}, Hold.BUSY),
    ({"busy_ids": {5}}, FIRST),
    ({"pinned_ids": {3}}, Hold.PINNED),
    ({"unfit_ids": {3}}, Hold.WALKS_VECTORS),
    ({"replica_node_count": 2, "other_large_count": 1}, Hold.FEW_SEGMENTS),
    ({"replica_node_count": 2, "other_large_count": 2}, FIRST),
    ({"memory_bytes": 14_399 * MIB}, Hold.MEMORY),
    ({"memory_bytes": 14_400 * MIB}, FIRST),
    ({"search_age_s": 3600}, FIRST),
    ({"search_age_s": 3601}, Hold.NOT_SEARCHED),
    ({"has_warning": True}, Hold.NODE_WARNING),
    ({"disk_bytes": 7199 * MIB}, Hold.DISK),
    ({"disk_bytes": 7200 * MIB}, FIRST),
    ({"loadable_bytes": 3599 * MIB}, Hold.NODE_LIMIT),
]


@pytest.mark.parametrize(("facts", "expected"), OBSTACLES + START_CONDITIONS, ids=str)
def test_each_fact_holds_a_join_back_and_only_an_obstacle_ends_one(facts: dict[str, Any], expected: object) -> None:
    assert plan(**facts) == expected
    ends = (facts, expected) in OBSTACLES
    assert find_obstacle(collection(), tuple(full(*FIRST)), make_facts(**facts).running) == (expected if ends else None)


def test_a_segment_that_cannot_be_joined_does_not_hold_later_ones_back() -> None:
    assert plan(full(*range(1, 8)), unfit_ids={2}) == (3, 4, 5, 6)


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (collection(properties={"collection.ttl.seconds": "60"}), Hold.TTL),
        (collection(properties={"ttl_field": "expires"}), Hold.TTL),
        (collection((replace(KEY, is_clustering_key=True), VECTOR)), Hold.CLUSTERED),
        (collection(indexes=()), Hold.INDEX_TYPE),
        (collection(indexes=[define(index_type="HNSW")]), FIRST),
        (collection(indexes=[define(index_type="HNSW_SQ", sq_type="SQ8")]), FIRST),
        (collection(indexes=[define(index_type="HNSW_SQ", sq_type="SQ6")]), Hold.INDEX_TYPE),
        *((collection(indexes=[define(index_type=one)]), Hold.INDEX_TYPE) for one in ("FLAT", "IVF_SQ8", "DISKANN")),
        (collection((KEY, VECTOR, OTHER), [define(), define(OTHER, "IVF_FLAT")]), Hold.INDEX_TYPE),
        (collection((KEY, VECTOR, OTHER), [define(), define(OTHER)]), Hold.BUSY),  # The segments lack that field.
        (collection((KEY, VECTOR, SPARSE), [define(), define(SPARSE)]), FIRST),
    ],
)
def test_only_collections_of_graphs_are_joined(record: Collection, expected: object) -> None:
    assert plan(record=record) == expected
