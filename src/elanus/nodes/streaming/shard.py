"""A shard's state on its delegator: growing segments, recent deletes, and the view that serves reads.

The state is changed only by the owner's single task, between awaits:

- `active` receives new rows; `sealing` holds older growing segments that are being flushed. Both are served.
- `manifest` is the newest committed manifest known here. `view` is what reads see: a manifest whose segments are all
  loaded, plus the growing segments above its `flushed_through`. A read pins the view that it starts on.
- `awaited` means that the collection is loaded and a view is coming, so reads wait instead of failing.
- `committed` means that the catalog knows the shard. The shard still needs the WAL above `replay_after`.
- `deletes` retains the delete records above `view.manifest.flushed_through`, for query nodes that must catch up.

Invariant: each row version is in exactly one of the view's sealed or growing segments. Swapping to a manifest M drops
exactly the growing segments that end at or below M.flushed_through, and a flush seals only whole growing segments.
Nothing is dropped before that swap, unless no view is being served.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from math import inf
from operator import attrgetter
from typing import Any, Final

import numpy as np

from elanus.base.errors import InvariantError, QuarantinedError, UnavailableError, check
from elanus.base.lru import LruCache
from elanus.model.channel import ORIGIN, Position
from elanus.model.columns import Column, Mask, Values
from elanus.model.errors import BadParameterError, ChannelNotAvailableError, SchemaChangedError, StaleCacheError
from elanus.model.reads import ANY_SCHEMA, ShardRead
from elanus.model.schema import CollectionSchema
from elanus.model.segment import Manifest, SegmentEntry
from elanus.model.types import ConsistencyLevel
from elanus.model.wal_records import ChangeKind, ChangeRecord, ShardChange, WriteRecord
from elanus.nodes.protocols.contracts import ShardStatus, ShardTarget
from elanus.nodes.streaming.usage import GrowingUsage
from elanus.search.key_pruning import KeyFilters, SegmentKeys
from elanus.search.pruning import SegmentRanges
from elanus.search.vector_pruning import SegmentRegions
from elanus.segment.deletes import ALL_PARTITIONS, DeleteLog, Deletes
from elanus.segment.growing import GrowingReader, GrowingSegment
from elanus.segment.key_filter import ProbedKeys
from elanus.segment.reader import backfill_column

PLANS_PER_VIEW_MAX: Final = 256
SCHEMA_STEPS_MAX: Final = 8
"""Schema changes to remember. A proxy with an even older schema must refetch it from the coordinator."""
_MEMORY_BYTES: Final[Callable[[GrowingSegment], int]] = attrgetter("memory_bytes")
_SIZE_BYTES: Final[Callable[[GrowingSegment], int]] = attrgetter("size_bytes")


@dataclass(frozen=True, slots=True)
class SchemaStep:
    """One schema version's changes: the field names added or removed, and the removed ids."""

    version: int
    names: frozenset[str]
    gone_ids: frozenset[int]

    def touches(self, read: ShardRead) -> bool:
        """Return whether the change may affect the read's meaning.

        Any occurrence of a name in a filter counts, since it may have referred, or may now refer, to the dynamic field.
        """
        return not self.gone_ids.isdisjoint(read.field_ids) or any(
            name in text for text in read.filters for name in self.names
        )


def schema_step(old: CollectionSchema, new: CollectionSchema) -> SchemaStep:
    """Return the difference between two schema versions."""
    before, after = ({(one.name, one.field_id): one for one in schema.fields} for schema in (old, new))
    changed = [one for key, one in (before | after).items() if key not in before or key not in after]
    names = frozenset(one.part_name if one.struct_name else one.name for one in changed)
    return SchemaStep(new.version, names, frozenset(one.field_id for one in old.fields) - {i for _, i in after})


@dataclass(frozen=True, slots=True)
class View:
    """The segments that serve a read; `with view:` pins it.

    `locations`: the nodes that hold each segment. `partition_ids` is None if all are loaded. `ranges` and `regions` are
    the pruning statistics of the manifest's segments. `plans` caches the plans of reads (`shard_plan`), and `is_spread`
    says that the segments are not all on the same nodes. For `import_id`, see `ShardTarget`.
    """

    manifest: Manifest
    locations: dict[int, tuple[int, ...]]
    growing: tuple[GrowingSegment, ...]
    partition_ids: tuple[int, ...] | None
    pins: list[int] = field(default_factory=lambda: [0])
    import_id: int = 0
    ranges: SegmentRanges = field(init=False)
    regions: SegmentRegions = field(init=False)
    is_spread: bool = field(init=False)
    plans: LruCache[object, Any] = field(init=False, default_factory=lambda: LruCache(PLANS_PER_VIEW_MAX))

    def __post_init__(self) -> None:
        object.__setattr__(self, "ranges", SegmentRanges(self.manifest.segments))
        object.__setattr__(self, "regions", SegmentRegions(self.manifest.segments))
        object.__setattr__(self, "is_spread", len(set(self.locations.values())) > 1)

    @property
    def is_pinned(self) -> bool:
        """Whether a read is using this view."""
        return self.pins[0] > 0

    @property
    def is_growing(self) -> bool:
        """Whether the view has growing rows."""
        return any(segment.row_count for segment in self.growing)

    def growing_readers(self) -> list[GrowingReader]:
        """Return readers of the growing rows as they are now."""
        return [segment.reader() for segment in self.growing if segment.row_count]

    def __enter__(self) -> View:
        self.pins[0] += 1
        return self

    def __exit__(self, *_: object) -> None:
        self.pins[0] -= 1


class Shard:
    """Applies a shard's WAL records and maintains its view."""

    def __init__(
        self, manifest: Manifest, schema: CollectionSchema, *, committed: bool, replay_after: Position
    ) -> None:
        self.vchannel = manifest.vchannel
        self.schema = schema
        self._steps: tuple[SchemaStep, ...] = ()
        """The most recent schema changes, oldest first."""
        self.manifest = manifest
        self.committed = committed
        self.intent_id = manifest.intent_id
        self.dropped = False
        self.dropped_partitions = set(manifest.dropped_partitions)
        self.partition_ids: set[int] = set()
        self.last_timestamp = manifest.timestamp_max
        self.last_position = manifest.flushed_through
        self.replay_after = replay_after
        self.edited_at = manifest.timestamp_max
        """No edit that this owner has appended is newer. See `write_conflicts`, also for the next."""
        self.edits_paused_until_s = 0.0
        self.deletes = DeleteLog()
        self.active = GrowingSegment(0, schema)
        self.sealing: list[GrowingSegment] = []
        self.usage = GrowingUsage()
        self.channel_usage = GrowingUsage()
        """The channel's total, which the shard keeps up to date."""
        self._orphaned_rows = 0
        """Rows of the active segment whose partition was dropped."""
        self.view: View | None = None
        self.key_filters = KeyFilters()
        self._segment_keys: tuple[object, SegmentKeys] | None = None
        self._sealed_keys: dict[int, SegmentKeys] = {}
        """Of the segments of `manifest`, by partition."""
        self._import_started_at = ORIGIN
        """The last record that may be the start of a bulk import."""
        self.last_target: ShardTarget | None = None
        """What the coordinator's next `TargetChange` builds on."""
        self.awaited = False
        self.is_filling = False
        """Whether its rows caused a flush by their size, and it has not been idle or flushed on request since."""
        self.last_use = 0
        """See `dormancy.ShardCache.use_count`."""
        self.searched_s = -inf
        """When a vector search last started, on the monotonic clock."""
        self.quarantine = ""
        """Why the state in memory may be wrong. If set, the shard is not read, written or flushed."""
        self.unloaded_reason = ""
        """Why the coordinator serves no view although the collection is loaded."""
        self._abandoned = False
        self._turned = asyncio.Event()
        """Set and replaced whenever `view`, `awaited` or `_abandoned` changes."""
        self._dropped_through = manifest.flushed_through
        """No rows at or below this position are in memory; an owner's replay starts above its first manifest."""
        self._old_views: list[View] = []
        self._awaited_version = 0
        self._awaited_from = 0
        """From this timestamp on, a view below `_awaited_version` may not know that an import commits."""
        self._swapped_version = 0
        """Other shards may show an import that this shard's views have from this version on."""
        self._announced_at = 0
        """When an import last announced its commit, which may replace any row that was read before."""

    # --- applying the WAL -------------------------------------------------------------------------------------------
    def apply(self, record: WriteRecord, position: Position) -> None:
        """Apply a durable write. All validation happened before it was timestamped."""
        if record.timestamp <= self.last_timestamp:
            raise InvariantError(f"{self.vchannel}: timestamp {record.timestamp} does not rise")
        if record.delete_keys is not None:
            self._apply_deletes(record.delete_keys, record, position)
        elif record.may_start_import:
            self._import_started_at = position
        if record.awaited_version:
            self._await_version(record.awaited_version, record.timestamp)
            if record.precedes_swap:
                self._swapped_version = max(self._swapped_version, record.awaited_version)
        if record.batch is not None and record.partition_ids is not None:
            rows, partition_ids = record.batch, record.partition_ids
            if self.dropped_partitions:
                retained = np.flatnonzero(~np.isin(partition_ids, list(self.dropped_partitions)))
                rows, partition_ids = rows.take(retained), partition_ids[retained]
            if rows.row_count:
                if not self.active.can_take(rows):
                    self.freeze()
                self.active.append(rows, partition_ids, record.timestamp, position, record.analyzers)
        self._moved_to(position, record.timestamp)
        self._account()

    def _await_version(self, version: int, timestamp: int) -> None:
        if self.view is not None and self.view.manifest.version >= self._awaited_version:
            self._awaited_from = timestamp
        self._awaited_version = max(self._awaited_version, version)
        self._announced_at = timestamp

    def awaits_import(self, read: ShardRead, timestamp: int) -> bool:
        """Return whether the read must wait for an import that may commit at or before `timestamp`."""
        if self.view is None:
            return False
        manifest = self.view.manifest
        if manifest.version < self._swapped_version and read.level is ConsistencyLevel.STRONG:
            return True
        if not (read.is_repeatable or read.precedes_write):
            return False
        is_outdated = manifest.version < self._awaited_version and timestamp >= self._awaited_from
        is_awaited = read.is_repeatable or manifest.is_being_replaced
        return is_outdated or (is_awaited and manifest.may_gain_rows(timestamp))

    async def wait_import(self, read: ShardRead, timestamp: int) -> None:
        """Wait while `awaits_import`. Raises ChannelNotAvailableError if the shard is released meanwhile."""
        while self.awaits_import(read, timestamp):
            if self._abandoned:
                raise ChannelNotAvailableError(self.vchannel)
            await self._turned.wait()

    def apply_change(self, record: ChangeRecord, position: Position) -> None:
        """Apply a DDL change unless it was applied before."""
        change = record.change
        if change.intent_id > self.intent_id:
            self.intent_id = change.intent_id
            match change.kind:
                case ChangeKind.CREATE:
                    self.partition_ids.update(change.partition_ids)
                case ChangeKind.CREATE_PARTITION:
                    self.partition_ids.update(change.partition_ids)
                case ChangeKind.DROP_PARTITION:
                    self.dropped_partitions.update(change.partition_ids)
                    self.partition_ids.difference_update(change.partition_ids)
                case ChangeKind.REPLACE_PARTITIONS:
                    self.dropped_partitions.update(change.dropped_partition_ids)
                    self.partition_ids.update(change.partition_ids)
                    self.partition_ids.difference_update(change.dropped_partition_ids)
                case ChangeKind.DROP:
                    self.dropped = True
                case ChangeKind.ALTER_SCHEMA if change.schema is not None:
                    self._alter_schema(change.schema)
                case _:
                    raise InvariantError(f"{self.vchannel}: {change.kind} without a schema")
            if self.dropped_partitions:
                self._orphaned_rows = sum(
                    n for one, n in self.active.row_counts().items() if one in self.dropped_partitions
                )
        self._moved_to(position, record.timestamp)

    def enter_quarantine(self, reason: str) -> None:
        """Stop serving the shard for as long as this node holds it, and fail the reads that wait for a view."""
        self.quarantine = reason
        self.discard()
        self.expect(False)

    def drop(self) -> None:
        """Free the shard's data for good, and fail the reads that wait for a view."""
        self.dropped = True
        self.discard()
        self.awaited = True
        self.mark_released()

    def discard(self) -> None:
        """Free the view and the growing data. Reads in flight keep their view, and the deletes that it needs."""
        self._retire()
        self.view = None
        self.sealing, self.active = [], GrowingSegment(self.active.segment_id + 1, self.schema)
        if not self._old_views:
            self.deletes = DeleteLog()
        self._account()

    def skip(self, record: WriteRecord | ChangeRecord, position: Position) -> None:
        """Pass over a record of a quarantined shard. Only a drop takes effect; a later replay applies the others."""
        if isinstance(record, ChangeRecord):
            self.intent_id = max(self.intent_id, record.change.intent_id)
            self.dropped |= record.change.kind == ChangeKind.DROP
        self._moved_to(position, record.timestamp)

    def check_quarantine(self) -> None:
        """Raise QuarantinedError if the shard is quarantined."""
        if self.quarantine:
            raise QuarantinedError(f"shard {self.vchannel} is quarantined: {self.quarantine}")

    def recall(self, change: ShardChange) -> None:
        """Apply a change whose record this owner did not replay.

        This happens if the previous owner crashed after the change was logged and flushed, but before the catalog had
        it. The manifest covers the record, so the next owner skips it, and the catalog does not reflect it yet. The
        coordinator resends the change when it completes the intent, which leads here.
        """
        match change.kind:
            case ChangeKind.CREATE_PARTITION:
                self.partition_ids.update(set(change.partition_ids) - self.dropped_partitions)
            case ChangeKind.DROP_PARTITION:
                self.dropped_partitions.update(change.partition_ids)
            case ChangeKind.REPLACE_PARTITIONS:
                self.dropped_partitions.update(change.dropped_partition_ids)
                self.partition_ids.update(change.partition_ids)
            case ChangeKind.ALTER_SCHEMA if change.schema is not None:
                self._alter_schema(change.schema)
        self.partition_ids -= self.dropped_partitions

    def check_schema(self, schema: CollectionSchema) -> None:
        """Raise BadParameterError if a new field cannot be filled in for existing rows.

        Once logged, such a schema would crash this owner and every owner that replays it.
        """
        known = {one.field_id for one in self.schema.fields}
        for one in schema.fields:
            if one.field_id not in known:
                try:
                    backfill_column(schema, one, 1, lambda _: None)
                except Exception as error:
                    reason = f"{type(error).__name__}: {error}"
                    raise BadParameterError(f"field {one.name} cannot be added to rows: {reason}") from error

    def _alter_schema(self, schema: CollectionSchema) -> None:
        """Adopt a newer schema; existing rows get the new fields' defaults or nulls.

        Older versions are ignored, as in a replay, which starts from the catalog's newest schema. A dropped field's
        data stays in memory for in-flight reads.
        """
        if schema.version > self.schema.version:
            self._steps = (*self._steps, schema_step(self.schema, schema))[-SCHEMA_STEPS_MAX:]
            self.schema = schema
            for segment in self.growing():
                segment.extend_schema(schema)

    def adopt_schema(self, schema: CollectionSchema) -> None:
        """Adopt the catalog's schema, when it is ahead of the WAL or its record was skipped."""
        self._alter_schema(schema)

    def check_meaning(self, read: ShardRead) -> None:
        """Raise SchemaChangedError if the read's field names may mean something else than when the proxy resolved them.

        Reads that use only unchanged fields proceed, so a schema change does not delay them.
        """
        if read.schema_version in (self.schema.version, ANY_SCHEMA):
            return
        if read.schema_version < self.schema.fence_version:
            raise StaleCacheError(self.schema.name)
        since = [step for step in self._steps if step.version > read.schema_version]
        if len(since) != self.schema.version - read.schema_version or any(step.touches(read) for step in since):
            raise SchemaChangedError(self.schema.name)

    def _apply_deletes(self, keys: Column, record: WriteRecord, position: Position) -> None:
        """Hide the growing rows, and retain the deletes for the sealed ones.

        Most keys of an insert or upsert are new. Their deletes are dropped here, so no search or flush pays for them.
        """
        count = len(keys)
        deletes = Deletes(
            keys,
            np.full(count, record.timestamp, np.uint64),
            record.delete_scopes,
            np.full(count, record.read_timestamp, np.uint64) if record.read_timestamp else None,
        )
        probed = None if record.batch is None else ProbedKeys(keys.values)
        is_needed = (
            np.ones(count, np.bool_) if probed is None else self._may_be_sealed(probed, record.delete_partition_id)
        )
        for segment in self.growing():
            is_needed[segment.apply_deletes(deletes, probed)] = True  # The row may be sealed without this mark.
        (needed,) = is_needed.nonzero()
        if len(needed):
            self.deletes.add(position, deletes.take(needed))  # a copy, which does not pin the request or the WAL file

    def _may_be_sealed(self, keys: ProbedKeys, partition_id: int) -> Mask:
        """Return which keys a sealed segment of this partition (0: any) may hold, or a bulk import may bring.

        An import is opened in the manifest before the record of its start is appended. So a manifest that covers that
        record has the import or its segments, whereas an older one may know of neither.
        """
        manifest = self.manifest
        if not self.committed or manifest.imports or manifest.flushed_through < self._import_started_at:
            return np.ones(len(keys.values), np.bool_)
        sealed = self._sealed_keys.get(partition_id)
        if sealed is None:
            entries = [entry for entry in manifest.segments if partition_id in (ALL_PARTITIONS, entry.partition_id)]
            sealed = self._sealed_keys[partition_id] = SegmentKeys(
                entries, self.schema.primary.field_id, self.key_filters
            )
        return sealed.may_hold(keys)

    def _moved_to(self, position: Position, timestamp: int) -> None:
        self.last_position = position
        self.advance_to(timestamp)

    def advance_to(self, timestamp: int) -> None:
        """Note that every record up to `timestamp` is applied."""
        self.last_timestamp = max(self.last_timestamp, timestamp)

    # --- growing segments -------------------------------------------------------------------------------------------
    def growing(self) -> tuple[GrowingSegment, ...]:
        """Return all growing segments, oldest first."""
        return (*self.sealing, self.active)

    def freeze(self) -> None:
        """Close the active growing segment; new rows go to a fresh one."""
        if self.active.row_count == 0:
            return
        self.sealing.append(self.active)
        self.active = GrowingSegment(self.active.segment_id + 1, self.schema)
        self._orphaned_rows = 0
        self._account()
        self._show_growing()

    def _show_growing(self) -> None:
        """Update the view to the current growing segments."""
        if self.view is not None:
            view = self.view
            growing = self._growing_above(view.manifest.flushed_through)
            self._swap(View(view.manifest, view.locations, growing, view.partition_ids, import_id=view.import_id))

    def _growing_above(self, position: Position) -> tuple[GrowingSegment, ...]:
        return (*(segment for segment in self.sealing if segment.last_position > position), self.active)

    def _account(self) -> None:
        """Update the shard's and the channel's memory counters."""
        frozen = sum(map(_MEMORY_BYTES, self.sealing))
        total = frozen + self.active.memory_bytes + self.deletes.memory_bytes
        self.channel_usage.total_bytes += total - self.usage.total_bytes
        self.channel_usage.frozen_bytes += frozen - self.usage.frozen_bytes
        self.usage.total_bytes, self.usage.frozen_bytes = total, frozen

    @property
    def hidden_rows(self) -> int:
        """About how many rows of the active segment are replaced, deleted or in a dropped partition."""
        return self.active.deleted_count + self._orphaned_rows

    def estimate_live_rows(self) -> int:
        """Return the rows that reads see. Sealed rows whose deletes are not resolved yet still count."""
        if self.view is None:
            return 0
        sealed_count = sum(entry.row_count - entry.deleted_total for entry in self.view.manifest.segments)
        return sealed_count + sum(segment.row_count - segment.deleted_count for segment in self.view.growing)

    @property
    def pins_log(self) -> bool:
        """Whether the WAL holds records of this shard that must not be truncated yet."""
        return self.last_position > self.replay_after and not self.dropped

    @property
    def growing_bytes(self) -> int:
        """The total size of the growing rows."""
        return sum(map(_SIZE_BYTES, self.sealing), self.active.size_bytes)

    @property
    def has_unflushed(self) -> bool:
        """Whether the WAL has records of this shard that its committed manifest does not cover."""
        return self.last_position > self.manifest.flushed_through

    def written_since(self, keys: Column, timestamp: int) -> bool:
        """Return whether one of `keys` was, or may have been, written after `timestamp`."""
        return bool(self.find_conflicts(keys, timestamp).any())

    def find_conflicts(self, keys: Column, timestamp: int) -> Mask:
        """Return which of `keys` were, or may have been, written after `timestamp`."""
        if timestamp < max(self._known_since(), self._announced_at):
            return np.ones(len(keys), np.bool_)
        return self.find_recent_writes(keys, timestamp)

    def find_recent_writes(self, keys: Column, timestamp: int) -> Mask:
        """Return which of `keys` were written after `timestamp` by a record that is still in memory."""
        is_written = self.deletes.deleted_since(keys.values, timestamp)
        for segment in self.growing():
            positions, rows = segment.find(keys.values)
            if len(rows):
                is_written[positions[segment.timestamps(segment.row_count)[rows] > np.uint64(timestamp)]] = True
        return is_written

    def _known_since(self) -> int:
        """Return the timestamp above which all writes are still in memory."""
        served = self.view.manifest if self.view is not None else self.manifest
        return served.timestamp_max

    # --- manifests and views ----------------------------------------------------------------------------------------
    def install(self, manifest: Manifest) -> None:
        """Record a committed manifest. The growing data that it covers stays until a view of it is served."""
        check(manifest.version >= self.manifest.version, f"{self.vchannel}: manifest goes back")
        self._cut(manifest)
        previous = self.manifest if self.committed else manifest
        self.replay_after = max(self.replay_after, previous.flushed_through)
        self.committed = True
        self.manifest = manifest
        self._sealed_keys = {}
        self.key_filters.retain([entry.segment_id for entry in manifest.segments])
        if self.view is None:
            self._drop_through(manifest.flushed_through)

    def _cut(self, manifest: Manifest) -> None:
        """Split the active growing segment at the manifest's `flushed_through`.

        The owner froze its segment there, but a follower learns the position only afterwards. Timestamps increase with
        positions, so they identify the rows below it.
        """
        active, through = self.active, manifest.timestamp_max
        if not active.row_count or active.timestamp_min > through:
            return
        count = active.row_count
        start = int(np.searchsorted(active.timestamps(count), np.uint64(through), side="right"))
        head = active.part(active.segment_id, 0, start)
        head.last_position = manifest.flushed_through
        self.sealing.append(head)
        self.active = active.part(active.segment_id + 1, start, count)
        self._account()
        self._show_growing()

    def serve(self, target: ShardTarget) -> None:
        """Atomically swap the view to a manifest whose segments are loaded at the target's locations."""
        if not target.loaded:
            self._retire()
            self.view, self._segment_keys = None, None
            self._notify_waiters()
            self.key_filters.clear()
            self._drop_through(self.manifest.flushed_through)
            return
        manifest = target.manifest
        if self.view is not None and manifest.version < self.view.manifest.version:
            return
        if manifest.flushed_through < self._dropped_through:
            raise UnavailableError(f"{self.vchannel}: a newer manifest is needed to serve all rows")
        if manifest.version > self.manifest.version:
            self.install(manifest)
        # The owner may have advanced without a record before it flushed. A follower that stayed below that timestamp
        # would give reads whose guarded writes always conflict (`written_since`).
        self.advance_to(manifest.timestamp_max)
        self.dropped_partitions.update(manifest.dropped_partitions)
        growing = self._growing_above(manifest.flushed_through)
        self._swap(View(manifest, dict(target.locations), growing, target.partition_ids, import_id=target.import_id))
        self._drop_through(manifest.flushed_through)

    def _drop_through(self, position: Position) -> None:
        """Drop the flushed rows and deletes up to `position`. Older manifests can no longer be served."""
        self._dropped_through = max(self._dropped_through, position)
        self.sealing = [segment for segment in self.sealing if segment.last_position > position]
        self.deletes.drop_through(position)
        self._account()

    def _swap(self, view: View) -> None:
        self._retire()
        self.view = view
        self._notify_waiters()

    def segments_with_keys(self, view: View, keys: Values) -> Sequence[SegmentEntry] | None:
        """Return the view's segments that may hold one of the keys, or None if the keys are too many to tell."""
        locations = view.locations  # Only views of the same segments share this object.
        if self._segment_keys is None or self._segment_keys[0] is not locations:
            entries = [entry for entry in view.manifest.segments if entry.segment_id in locations]
            self._segment_keys = locations, SegmentKeys(entries, self.schema.primary.field_id, self.key_filters)
        return self._segment_keys[1].needed(keys)

    def expect(self, awaited: bool) -> None:
        """Set whether a view is expected, which makes reads wait for it."""
        self.awaited = awaited
        self._notify_waiters()

    def mark_released(self) -> None:
        """Mark the shard as released by this node, so that reads waiting for a view go elsewhere."""
        self._abandoned = True
        self._notify_waiters()

    def _notify_waiters(self) -> None:
        turned, self._turned = self._turned, asyncio.Event()
        turned.set()

    async def wait_view(self) -> None:
        """Wait until there is a view, or none is expected because the collection is not loaded.

        Raises ChannelNotAvailableError if the shard is released meanwhile.
        """
        while self.view is None and self.awaited:
            if self._abandoned:
                raise ChannelNotAvailableError(self.vchannel)
            await self._turned.wait()

    def _retire(self) -> None:
        self._old_views = [view for view in self._old_views if view.is_pinned]
        if self.view is not None and self.view.is_pinned:
            self._old_views.append(self.view)

    @property
    def has_views(self) -> bool:
        """Whether the shard serves a view, or a read still uses an earlier one."""
        return self.view is not None or any(view.is_pinned for view in self._old_views)

    def pin(self) -> AbstractContextManager[View | None]:
        """Return a context manager that pins the current view for one read."""
        return nullcontext() if self.view is None else self.view

    def status(self) -> ShardStatus:
        counts: dict[int, int] = {}
        for segment in self.growing():
            if segment.last_position > self.manifest.flushed_through:
                for partition_id, rows in segment.row_counts().items():
                    if partition_id not in self.dropped_partitions:
                        counts[partition_id] = counts.get(partition_id, 0) + rows
        served = -1 if self.view is None else self.view.manifest.version
        pinned = [view.manifest.version for view in self._old_views if view.is_pinned]
        return ShardStatus(
            vchannel=self.vchannel,
            manifest_version=self.manifest.version,
            flushed_through=self.manifest.flushed_through,
            flushed_timestamp=self.last_timestamp if not self.has_unflushed else self.manifest.timestamp_max,
            row_counts=counts,
            growing_bytes=self.growing_bytes,
            served_version=served,
            pinned_version=min([*pinned, served]) if served >= 0 else min(pinned, default=-1),
            last_timestamp=self.last_timestamp,
            unfilled_rows=dict(sum((segment.unfilled_rows for segment in self.growing()), Counter[int]())),
            has_unflushed_deletes=(self.deletes.last or ORIGIN) > self.manifest.flushed_through,
            is_filling=self.is_filling,
        )
