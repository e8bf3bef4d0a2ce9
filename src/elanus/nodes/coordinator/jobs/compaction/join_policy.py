"""Decides when four full segments are joined into one, so that a search visits fewer graphs.

A segment is *full* if it has over half of `segment.segment_bytes_max`, so that no merge with its like can follow, and
no size limit of its own. A *join* merges four full, indexed segments of one partition that are neighbours in time. Its
output has a size limit, so it is not joined again. The newest full segment is spared: filters on recent rows skip the
other segments, and would have to walk a graph of four times the size.

A join is optional, and costs about as much as indexing its rows once more. So it runs only for a collection that is
being searched, whose graphs keep their recall when they grow, and where it takes nothing from other work.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence, Set
from enum import StrEnum
from itertools import groupby
from typing import Final, NamedTuple

import msgspec
import numpy as np

from elanus.index.declaration import DENSE_TYPES, FLOAT_METRICS
from elanus.index.graphs.column_graph import COLUMN_GRAPH_TYPES
from elanus.index.registry import plugin_fault, resolve
from elanus.meta.records import Collection
from elanus.model.columns import NUMPY_DTYPES
from elanus.model.index import IndexDefinition
from elanus.model.schema import FieldSchema
from elanus.model.segment import Manifest, SegmentEntry
from elanus.model.ttl import has_ttl
from elanus.model.types import DataType
from elanus.nodes.coordinator.jobs.compaction.manual_policy import NODE_SHARE
from elanus.nodes.coordinator.jobs.compaction.sizing import peak_task_bytes
from elanus.nodes.protocols.contracts import TaskRoom
from elanus.segment.memory_estimate import footprint

INPUT_COUNT: Final = 4
ROWS_MAX: Final = 10_000_000
"""A walk clears one bit for each row of its graph, which would outweigh the walk in a larger one."""
VALUES_MAX: Final = 2**31 - 1
"""Of one vector field. A segment may have more, but no graph has been tested on one."""
SEARCH_AGE_S_MAX: Final = 3600.0
DISK_RATIO: Final = 2
"""The free space that a join needs, over the size of its files. It leaves as much as it takes to writes."""
SEGMENTS_PER_NODE_MIN: Final = 2
"""The large segments that each of a replica's several query nodes keeps, so that they can still be balanced."""

JoinInputs = tuple[SegmentEntry, ...]


class Hold(StrEnum):
    """A condition that holds a join back, as the log names it."""

    DISABLED = "compaction.joins is false, or is unset while segment.segment_bytes_max is not the default"
    NO_COMPACTION = "automatic compaction is off"
    TTL = "the collection has a TTL"
    CLUSTERED = "the collection has a clustering key"
    INDEX_TYPE = "not all of the collection's dense vector indexes are HNSW graphs on SQ8 codes"
    BACKFILL = "a backfill is running"
    ERASURE = "an erasure is due"
    COMPACTION = "a client's compaction goes first"
    EXITING = "the process is about to exit"
    JUST_STARTED = "the coordinator started less than ten minutes ago"
    PAUSED = "an earlier join or merge was abandoned or refused"
    LANE = "another long merge is running"
    TOO_LARGE = "the joined segment would exceed ten million rows or 2^31 values of a field"
    BUILD_FAILED = "an earlier join of these segments could not build its index"
    BUSY = "the segments are not indexed yet, or another task uses them"
    PINNED = "a snapshot or a backup pins the segments"
    WALKS_VECTORS = "a segment's graph has no calibrated slack, or walks the vectors"
    FEW_SEGMENTS = "a query node would keep fewer than two segments"
    MEMORY = "the join needs more than half of the memory that loaded graphs leave"
    NOT_SEARCHED = "the collection had no vector search within the last hour"
    NODE_WARNING = "a serving node has cache_too_small or graphs_exceed_memory"
    DISK = "the disk has too little room"
    NODE_LIMIT = "a query node could not load the joined segment within segment.loaded_bytes_max"


class RunningFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that hold a join back, and also end a running one."""

    is_enabled: bool
    compacts: bool
    is_backfilling: bool
    is_erasing: bool
    """Whether a requested erasure is running. Its deletes are not resolved in the inputs of a merge."""
    is_compacting: bool
    """Whether a client's compaction of this collection waits, or a long one of any collection."""
    is_exiting: bool
    due_ids: Set[int]
    """The segments that erasure has to rewrite."""


class LeaderFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The further facts that the leader knows by itself."""

    segment_bytes_max: int
    has_just_started: bool
    is_paused: bool
    is_lane_free: bool
    failed_ids: Set[int]
    busy_ids: Set[int]
    """The segments that lack an index, or that a task uses."""
    pinned_ids: Set[int]
    unfit_ids: Set[int]
    """The segments with a graph that has no calibrated slack, or walks the vectors."""
    replica_node_count: int
    """The query nodes of the collection's largest replica."""
    other_large_count: int
    """The segments of over half the size limit that the collection's other shards have, or keep after their joins."""
    memory_bytes: float
    """What loaded graphs leave of the smallest data node's memory."""
    room: TaskRoom | None
    """See `DataRoom.latest`."""


class NodeFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that the nodes have to be asked for."""

    search_age_s: float
    has_warning: bool
    disk_bytes: float
    """The least free space of the object store's disk and the serving nodes' caches."""
    loadable_bytes: float
    """What the fullest serving node may still load."""


class JoinFacts(NamedTuple):
    """What a join depends on, besides the collection's record and the shard's manifest.

    No fact has a default, so the type check finds one that is not measured.
    """

    running: RunningFacts
    leader: LeaderFacts
    nodes: NodeFacts


BEST_CASE: Final = NodeFacts(search_age_s=0.0, has_warning=False, disk_bytes=math.inf, loadable_bytes=math.inf)
"""Holds no join back. If the plan finds no join even with these facts, the nodes need not be asked."""


def plan_join(collection: Collection, manifest: Manifest, facts: JoinFacts) -> JoinInputs | Hold | None:
    """Return the inputs of the shard's next join, or what holds its first one back, or None if it has none."""
    first_hold = None
    for inputs in list_neighbours(manifest, facts.leader.segment_bytes_max):
        obstacle = find_obstacle(collection, inputs, facts.running)
        hold = obstacle or _find_start_hold(collection, manifest, inputs, facts)
        if hold is None:
            return inputs
        first_hold = first_hold or hold
    return first_hold


def list_neighbours(manifest: Manifest, segment_bytes_max: int) -> Iterator[JoinInputs]:
    """Yield each run of four full segments that has no joined one between them, oldest first in each partition."""
    large = sorted(
        list_large(manifest, segment_bytes_max), key=lambda one: (one.partition_id, one.timestamp_max, one.segment_id)
    )
    for _, group in groupby(large, lambda entry: entry.partition_id):
        entries = list(group)
        newest_full = max((at for at, entry in enumerate(entries) if not entry.bytes_max), default=0)
        for start in range(newest_full - INPUT_COUNT + 1):
            inputs = tuple(entries[start : start + INPUT_COUNT])
            if not any(entry.bytes_max for entry in inputs):
                yield inputs


def list_large(manifest: Manifest, segment_bytes_max: int) -> list[SegmentEntry]:
    """Return the segments of over half the size limit."""
    return [entry for entry in manifest.segments if 2 * entry.size_bytes > segment_bytes_max]


def find_obstacle(collection: Collection, inputs: JoinInputs, facts: RunningFacts) -> Hold | None:
    """Return a condition that holds a join back, and also ends a running one."""
    return _first(
        (Hold.DISABLED, not facts.is_enabled),
        (Hold.NO_COMPACTION, not facts.compacts),
        (Hold.TTL, has_ttl(collection.properties)),
        (Hold.CLUSTERED, any(field.is_clustering_key for field in collection.schema.fields)),
        (Hold.BACKFILL, facts.is_backfilling),
        (Hold.ERASURE, facts.is_erasing or _has_any(inputs, facts.due_ids)),
        (Hold.COMPACTION, facts.is_compacting),
        (Hold.EXITING, facts.is_exiting),
    )


def _find_start_hold(collection: Collection, manifest: Manifest, inputs: JoinInputs, facts: JoinFacts) -> Hold | None:
    dense = list_dense_indexes(collection)
    if not dense or not all(_is_graph(definition, field) for definition, field in dense):
        return Hold.INDEX_TYPE
    leader, nodes = facts.leader, facts.nodes
    lacks_vectors = any(field.field_id not in entry.vectors for _, field in dense for entry in inputs)
    kept_count = leader.other_large_count + len(list_large(manifest, leader.segment_bytes_max)) - INPUT_COUNT + 1
    node_count = leader.replica_node_count
    file_bytes = sum(file.size_bytes for entry in inputs for file in (*entry.data_files, *entry.derived_files))
    return _first(
        (Hold.JUST_STARTED, leader.has_just_started),
        (Hold.PAUSED, leader.is_paused),
        (Hold.LANE, not leader.is_lane_free),
        (Hold.TOO_LARGE, _is_too_large(collection, inputs)),
        (Hold.BUILD_FAILED, _has_any(inputs, leader.failed_ids)),
        (Hold.BUSY, lacks_vectors or manifest.is_being_replaced or _has_any(inputs, leader.busy_ids)),
        (Hold.PINNED, _has_any(inputs, leader.pinned_ids)),
        (Hold.WALKS_VECTORS, _has_any(inputs, leader.unfit_ids)),
        (Hold.FEW_SEGMENTS, node_count > 1 and kept_count < SEGMENTS_PER_NODE_MIN * node_count),
        (Hold.MEMORY, peak_task_bytes(collection, inputs, leader.room) > NODE_SHARE * leader.memory_bytes),
        (Hold.NOT_SEARCHED, nodes.search_age_s > SEARCH_AGE_S_MAX),
        (Hold.NODE_WARNING, nodes.has_warning),
        (Hold.DISK, DISK_RATIO * file_bytes > nodes.disk_bytes),
        (Hold.NODE_LIMIT, sum(map(footprint, inputs)) > nodes.loadable_bytes),
    )


def _first(*conditions: tuple[Hold, bool]) -> Hold | None:
    return next((hold for hold, applies in conditions if applies), None)


def _has_any(inputs: JoinInputs, segment_ids: Set[int]) -> bool:
    return any(entry.segment_id in segment_ids for entry in inputs)


def list_dense_indexes(collection: Collection) -> list[tuple[IndexDefinition, FieldSchema]]:
    """Return the indexes of all vector fields but the sparse ones, each with its field."""
    fields = [field for field in collection.schema.fields if field.data_type.is_vector]
    dense = {field.field_id: field for field in fields if field.data_type is not DataType.SPARSE_FLOAT_VECTOR}
    return [(index, dense[index.field_id]) for index in collection.built_indexes if index.field_id in dense]


def _is_graph(definition: IndexDefinition, field: FieldSchema) -> bool:
    """Return whether the index's default search is a walk with a calibrated slack."""
    if field.data_type not in DENSE_TYPES or plugin_fault(definition.params, field):
        return False
    resolved = resolve(definition.params, field)
    is_on_sq8 = resolved.index_type in COLUMN_GRAPH_TYPES and resolved.params.get("sq_type", "SQ8") == "SQ8"
    return is_on_sq8 and resolved.metric in FLOAT_METRICS


def _is_too_large(collection: Collection, inputs: JoinInputs) -> bool:
    fields = (field for field in collection.schema.fields if field.data_type.is_vector)
    row_count = sum(entry.row_count for entry in inputs)
    return row_count > ROWS_MAX or any(_count_values(field, inputs) > VALUES_MAX for field in fields)


def _count_values(field: FieldSchema, inputs: Sequence[SegmentEntry]) -> int:
    """Return the length of the Arrow array that holds the field's values; for rows that vary in size, a bound."""
    if field.data_type in NUMPY_DTYPES:
        return field.width * sum(entry.row_count for entry in inputs)
    file_bytes = sum(entry.vectors[field.field_id].size_bytes for entry in inputs if field.field_id in entry.vectors)
    return file_bytes // np.dtype(NUMPY_DTYPES.get(field.vector_type, np.float32)).itemsize
