"""Internal functions and classes of release 731654c that have no direct successor, rebuilt on today's types."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec
import numpy as np

from elanus.base.errors import UnavailableError
from elanus.base.runtime.interfaces import Clock
from elanus.model.errors import BadParameterError, CollectionNotLoadedError
from elanus.model.index import IndexDefinition
from elanus.model.reads import Grouping, Hits, ShardRead
from elanus.model.requests import CollectionReply, CollectionRequest, FieldOperation, InsertRequest
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import Manifest, SegmentEntry
from elanus.model.types import DataType
from elanus.nodes.coordinator.jobs.compaction_policy import unapplied_deletes
from elanus.rows.field_ops import validate_updates
from elanus.search.merging.reduce import best_rows, key_ranks, queries_of, take_hits
from elanus.wire.proto.messages import messages

if TYPE_CHECKING:
    from elanus.functions.rankers import AnyRanker
    from elanus.nodes.protocols.contracts import Frontend
    from elanus.nodes.proxy.collection_info import CollectionEntry

_FARTHEST: Final = float(np.finfo(np.float32).max)
_CLUSTERED_SEGMENTS_MAX: Final = 4
_PAUSE_MIN_S: Final = 0.005
_PAUSE_MAX_S: Final = 0.5


class Guard(Protocol):
    """An authorization hook."""

    def check(self, privilege: str, database: str, name: str) -> None:
        """Raise if the caller may not use the privilege on the object."""


class OpenGuard:
    """A `Guard` that allows everything."""

    def check(self, privilege: str, database: str, name: str) -> None:
        return


class Patience:
    """Exponential backoff up to a deadline."""

    def __init__(self, clock: Clock, seconds: float) -> None:
        self._clock = clock
        self._end_s = clock.monotonic_s() + seconds
        self._next_s = _PAUSE_MIN_S

    async def pause(self) -> bool:
        """Sleep and return True, or return False at once if the pause would pass the deadline."""
        if self._clock.monotonic_s() + self._next_s > self._end_s:
            return False
        await self._clock.sleep(self._next_s)
        self._next_s = min(self._next_s * 2, _PAUSE_MAX_S)
        return True


def bounded(plan: Any) -> tuple[float | None, float | None]:
    """Return the radius and range filter that select the hits after `plan.iterator.last_bound`, if the plan has one."""
    ranged, bound = getattr(plan, "vector", plan), getattr(plan.iterator, "last_bound", None)
    radius, near = ranged.radius, ranged.range_filter
    if bound is None:
        return radius, near
    beyond = float(np.nextafter(np.float32(bound), np.float32(-np.inf if plan.larger_is_better else np.inf)))
    if plan.larger_is_better:
        return (-_FARTHEST if radius is None else radius), (beyond if near is None else min(near, beyond))
    return (_FARTHEST if radius is None else radius), (beyond if near is None else max(near, beyond))


def last_bound(plan: Any, scores: np.ndarray) -> float:
    """Return the batch's worst score; for an empty batch, the previous bound."""
    bound = scores[-1] if len(scores) else getattr(plan.iterator, "last_bound", None)
    if bound is None:
        return -_FARTHEST if plan.larger_is_better else _FARTHEST
    return float(bound)


def not_leading() -> UnavailableError:
    """Return the error of a standby coordinator."""
    return UnavailableError("this coordinator is not the active one")


def with_field(schema: CollectionSchema, field: FieldSchema) -> CollectionSchema:
    """Add a field with the next id, before the dynamic field. Raises BadParameterError if its name is taken."""
    if schema.field(field.name) is not None:
        raise BadParameterError(f"duplicate field name: {field.name}")
    fields = (*schema.fields, msgspec.structs.replace(field, field_id=schema.next_field_id))
    return msgspec.structs.replace(schema, fields=tuple(sorted(fields, key=lambda one: one.is_dynamic)))


def plan_clusterings(manifest: Manifest, field_id: int, segment_bytes_max: int) -> list[tuple[SegmentEntry, ...]]:
    """Group the segments of each partition that is not yet clustered by the field, in groups of bounded size."""
    plans: list[tuple[SegmentEntry, ...]] = []
    for partition_id in sorted({entry.partition_id for entry in manifest.segments}):
        entries = [entry for entry in manifest.segments if entry.partition_id == partition_id]
        if all(entry.clustered_by == field_id and not unapplied_deletes(entry, manifest) for entry in entries):
            continue
        group: list[SegmentEntry] = []
        size = 0
        for entry in entries:
            if group and size + entry.size_bytes > _CLUSTERED_SEGMENTS_MAX * segment_bytes_max:
                plans.append(tuple(group))
                group, size = [], 0
            group.append(entry)
            size += entry.size_bytes
        plans.append(tuple(group))
    return plans


def drop_indexes(definitions: Sequence[IndexDefinition]) -> Callable[[Manifest], Manifest]:
    """Return the manifest edit that removes index files without a definition."""
    wanted = {definition.index_id for definition in definitions}

    def edit(manifest: Manifest) -> Manifest:
        segments = tuple(
            msgspec.structs.replace(entry, indexes=tuple(file for file in entry.indexes if file.index_id in wanted))
            for entry in manifest.segments
        )
        return msgspec.structs.replace(manifest, segments=segments)

    return edit


def checked_operations(entry: CollectionEntry, request: InsertRequest) -> Mapping[str, FieldOperation]:
    """Validate a partial update and return its operations by field name."""
    return {name: change.operation for name, change in validate_updates(entry, request).items()}


def grouped_field(entry: CollectionEntry, grouping: Grouping) -> FieldSchema:
    """Return the name and type of the column of group values."""
    field = next(field for field in entry.schema.fields if field.field_id == grouping.field_id)
    if not grouping.path:
        return field
    data_type = DataType.VARCHAR if grouping.data_type is DataType.NONE else grouping.data_type
    return FieldSchema(field_id=field.field_id, name=field.name, data_type=data_type, nullable=True)


def as_float16(queries: np.ndarray) -> np.ndarray:
    """Round to float16; values that are too large become infinite."""
    with np.errstate(over="ignore"):
        return queries.astype("<f2")


def with_input(entry: CollectionEntry, read: ShardRead, ranker: AnyRanker | None) -> ShardRead:
    """Add the ranker's input field to the read's output fields."""
    if ranker is None or not ranker.input_field_id or ranker.input_field_id in read.output_field_ids:
        return read
    return msgspec.structs.replace(read, output_field_ids=(*read.output_field_ids, ranker.input_field_id))


def best_elements(hits: Hits) -> Hits:
    """Reduce element-level hits to the best hit of each row."""
    if hits.elements is None:
        return hits
    queries = queries_of([hits], len(hits.counts))
    best = best_rows(queries, np.arange(len(queries), dtype=np.float64), key_ranks(hits.keys.values), len(queries))
    return msgspec.structs.replace(take_hits(hits, queries, best), elements=None)


def encode_replicas(reply: CollectionReply, node_ids: Sequence[int]) -> bytes:
    """Encode a GetReplicas response with one replica on the given nodes."""
    message = messages().GetReplicasResponse()
    replica = message.replicas.add(
        replicaID=reply.collection_id,
        collectionID=reply.collection_id,
        partition_ids=[partition.partition_id for partition in reply.partitions],
        node_ids=node_ids,
        resource_group_name="__default_resource_group",
    )
    for channel in reply.virtual_channels:
        replica.shard_replicas.add(leaderID=node_ids[0], dm_channel_name=channel, node_ids=node_ids)
    return bytes(message.SerializeToString())


async def find_replicas(frontend: Frontend, request: CollectionRequest) -> tuple[CollectionReply, tuple[int, ...]]:
    """Return the collection and the nodes that serve it. Raises CollectionNotLoadedError."""
    reply = await frontend.describe_collection(request)
    if reply.loaded_percentage < 0:
        raise CollectionNotLoadedError(reply.name)
    segments = await frontend.list_segments(CollectionRequest(database=reply.database, collection=reply.name))
    return reply, tuple(sorted({segment.node_id for segment in segments})) or (1,)
