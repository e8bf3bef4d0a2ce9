"""Tracks manual compactions: their queued merges and their progress.

If another merge takes a segment first, the compaction waits and merges that merge's output instead, so it covers every
row that existed at the time of the request.

Clustering a shard takes several passes (`clustering`). The next pass is planned once the previous one's
merges have finished and appear in the shard's manifest.

This state is held in memory only. A new leader plans the unfinished requests again (`manual_job`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from elanus.base.errors import ElanusError
from elanus.base.lru import LruCache
from elanus.model.requests import CompactionState
from elanus.model.segment import Cells, Manifest, RefusedBuild, SegmentEntry
from elanus.model.types import CompactionStatus
from elanus.nodes.coordinator.jobs.compaction.clustering import PASSES_MAX, Order, overlapping_segments, plan_pass
from elanus.nodes.coordinator.jobs.compaction.policy import has_new_deletes

RETAINED_COMPACTIONS_MAX: Final = 1024
RETAINED_REPLACED_MAX: Final = 4096
"""Number of replaced segments whose successors are remembered."""
RETAINED_ENDED_MAX: Final = 1024
"""Number of finished merges retained for status queries."""
PARTS_MAX: Final = 16
"""A segment too large for any data node's memory is split into at most about this many parts."""
type MergeOutcome = tuple[tuple[int, ...], int]
"""(input segment ids, output segment id)."""


class Merge(NamedTuple):
    """Segments of one partition to be replaced by one segment, or, if it `divides`, by several of about `bytes_max`.

    `compaction_id`: the manual compaction, or 0. `clustered_by`: the field by which rows are range-partitioned; vectors
    use `cells`. `successors`: the outputs of other merges that have since replaced some inputs. `added_bytes`: the
    size of the function outputs that the merge backfills. `skips_unchanged`: whether inputs that a rewrite would not
    change are left alone. `fitting_bytes`: if set, the outputs are divided to about this size for lack of memory,
    which unlike `bytes_max` does not bind later merges. `refused_build`: the refusal that they record.
    """

    vchannel: str
    inputs: tuple[SegmentEntry, ...]
    bytes_max: int
    compaction_id: int = 0
    clustered_by: int = 0
    divides: bool = False
    cells: Cells | None = None
    successors: tuple[SegmentEntry, ...] = ()
    added_bytes: int = 0
    skips_unchanged: bool = False
    fitting_bytes: int = 0
    refused_build: RefusedBuild | None = None

    @property
    def segment_ids(self) -> frozenset[int]:
        """The ids of the inputs and their successors."""
        return frozenset(entry.segment_id for entry in (*self.inputs, *self.successors))

    def output_count(self, inputs: Sequence[SegmentEntry]) -> int:
        """Return the number of output segments for these inputs."""
        size = sum(entry.size_bytes for entry in inputs) + self.added_bytes
        requested_count = -(-size // self.bytes_max) if self.divides else 1
        fitting_count = -(-size // self.fitting_bytes) if self.fitting_bytes else 1
        return max(1, requested_count, min(PARTS_MAX, fitting_count))

    @property
    def output_bytes(self) -> int:
        """The size of each output, if no row is purged."""
        return (sum(entry.size_bytes for entry in self.inputs) + self.added_bytes) // self.output_count(self.inputs)

    @property
    def is_divisible(self) -> bool:
        """Whether this is a rewrite of one segment that could have more outputs."""
        return len(self.inputs) == 1 and self.output_count(self.inputs) < min(PARTS_MAX, self.inputs[0].row_count)

    def left(self, manifest: Manifest) -> tuple[SegmentEntry, ...]:
        """Return the segments still to merge.

        Empty if other merges have done the work and a rewrite would be a no-op.
        """
        segment_ids, made = self.segment_ids, {entry.segment_id for entry in self.successors}
        found = tuple(entry for entry in manifest.segments if entry.segment_id in segment_ids)
        is_merged = len(found) == self.output_count(found) and all(entry.segment_id in made for entry in found)
        return () if is_merged and not any(has_new_deletes(entry, manifest) for entry in found) else found

    @property
    def keeps_layout(self) -> bool:
        """Whether the inputs already have the number and the size that the outputs would."""
        is_small_enough = all(
            entry.size_bytes <= self.bytes_max or entry.bytes_max == self.bytes_max for entry in self.inputs
        )
        return is_small_enough and len(self.inputs) <= self.output_count(self.inputs)

    @property
    def order(self) -> Order:
        """The sort order for clustering."""
        return Order(self.clustered_by, self.cells)


@dataclass(slots=True)
class _Progress:
    """A manual compaction's progress. `merges` holds the inputs and output of each finished merge."""

    planned: int
    completed: int = 0
    failed: int = 0
    merges: tuple[MergeOutcome, ...] = ()
    error: ElanusError | None = None
    is_cancelled: bool = False


@dataclass(slots=True, eq=False)
class _Clustering:
    """A shard's running clustering compaction.

    `like` is the template for the current pass's merges; `unfinished` counts them, and `replaced` holds their inputs.
    """

    collection_id: int
    like: Merge
    unfinished: int = 0
    replaced: frozenset[int] = frozenset()
    passes_left: int = PASSES_MAX

    def begin_pass(self, merges: Sequence[Merge]) -> None:
        self.unfinished = len(merges)
        self.replaced = frozenset(segment_id for merge in merges for segment_id in merge.segment_ids)
        self.passes_left -= 1


class ManualCompactions:
    """Queues the merges of manual compactions and tracks their progress."""

    def __init__(self, segment_bytes_max: int) -> None:
        self._segment_bytes_max = segment_bytes_max
        self._waiting: dict[int, list[Merge]] = {}
        self._progress: LruCache[int, _Progress] = LruCache(RETAINED_COMPACTIONS_MAX)
        self._clusterings: list[_Clustering] = []
        self._successors: LruCache[int, tuple[SegmentEntry, ...]] = LruCache(RETAINED_REPLACED_MAX)
        """The outputs that replaced each recently merged segment, by its id."""
        self._ended: deque[tuple[str, MergeOutcome]] = deque(maxlen=RETAINED_ENDED_MAX)
        """Recently finished merges, each with its vchannel."""

    def add(self, collection_id: int, compaction_id: int, merges: list[Merge], *, clusters: bool = False) -> None:
        """Queue one request's merges. `clusters` means that they are the first pass of a clustering compaction."""
        self._waiting.setdefault(collection_id, []).extend(merges)
        self._progress.put(compaction_id, _Progress(len(merges)))
        for vchannel in {merge.vchannel for merge in merges} if clusters else ():
            of_shard = [merge for merge in merges if merge.vchannel == vchannel]
            clustering = _Clustering(collection_id, of_shard[0])
            clustering.begin_pass(of_shard)
            self._clusterings.append(clustering)

    def waiting(self, collection_id: int, manifest: Manifest) -> list[Merge]:
        """Return a shard's queued merges, planning the next clustering pass if one is due."""
        for clustering in list(self._clusterings):
            if clustering.like.vchannel == manifest.vchannel and not clustering.unfinished:
                self._begin_pass(clustering, manifest)
        merges = self._waiting.get(collection_id, [])
        merges[:] = [merge if merge.clustered_by else self._followed(merge) for merge in merges]
        return [merge for merge in merges if merge.vchannel == manifest.vchannel]

    def _followed(self, merge: Merge) -> Merge:
        """Return the merge with the successors of its inputs filled in."""
        found: dict[int, SegmentEntry] = {}
        unknown = [entry.segment_id for entry in merge.inputs]
        while unknown:
            for entry in self._successors.peek(unknown.pop()) or ():
                if entry.segment_id not in found:  # Several segments can share the same successors.
                    found[entry.segment_id] = entry
                    unknown.append(entry.segment_id)
        return merge._replace(successors=tuple(found[one] for one in sorted(found))) if found else merge

    def _begin_pass(self, clustering: _Clustering, manifest: Manifest) -> None:
        if any(entry.segment_id in clustering.replaced for entry in manifest.segments):
            return  # The manifest is stale; another check follows.
        like = clustering.like
        plans = plan_pass(manifest, like.order, max(like.bytes_max, self._segment_bytes_max))
        if not plans or not clustering.passes_left:
            self._clusterings.remove(clustering)
            return
        merges = [like._replace(inputs=inputs) for inputs in plans]
        clustering.begin_pass(merges)
        self._waiting.setdefault(clustering.collection_id, []).extend(merges)
        if (progress := self._progress.peek(like.compaction_id)) is not None:
            progress.planned += len(merges)

    def replaced_in_next_pass(self, merge: Merge, outputs: Sequence[SegmentEntry], manifest: Manifest) -> set[int]:
        """Return the merge's outputs that the next clustering pass will replace."""
        if all(one.passes_left == 0 for one in self._clusterings_of(merge)):
            return set()
        partition_id = merge.inputs[0].partition_id
        others = [one for one in manifest.segments if one.segment_id not in merge.segment_ids]
        others = [one for one in others if one.partition_id == partition_id]
        return overlapping_segments(outputs, others, merge.order)

    def in_passes(self, manifest: Manifest) -> set[int]:
        """Return the outputs of a running clustering compaction. Other work on them waits until it ends."""
        fields = {one.like.clustered_by for one in self._clusterings if one.like.vchannel == manifest.vchannel}
        return {entry.segment_id for entry in manifest.segments if entry.clustered_by in fields}

    def is_waiting(self, collection_id: int) -> bool:
        """Return whether the collection has a queued merge or a pass to plan."""
        to_plan = any(one.collection_id == collection_id and not one.unfinished for one in self._clusterings)
        return to_plan or bool(self._waiting.get(collection_id))

    def begin(self, collection_id: int, merge: Merge) -> None:
        """Remove a merge from the queue."""
        self._waiting[collection_id].remove(merge)

    def forget(self, collection_id: int) -> None:
        """Discard the queued work of a dropped collection."""
        self._clusterings = [one for one in self._clusterings if one.collection_id != collection_id]
        for merge in self._waiting.pop(collection_id, ()):
            self.completed(merge, ())

    def completed(self, merge: Merge, outputs: Sequence[SegmentEntry]) -> None:
        """Record a merge's outputs, which are its inputs if it left them alone.

        Without any, the status reports the last successor of its inputs, or 0.
        """
        written = tuple(entry for entry in outputs if entry.segment_id not in merge.segment_ids)
        for segment_id in merge.segment_ids if written else ():
            self._successors.put(segment_id, written)
        sources = tuple(entry.segment_id for entry in merge.inputs)
        self._ended += ((merge.vchannel, (sources, entry.segment_id)) for entry in outputs)
        progress = self._progress.peek(merge.compaction_id)
        if progress is not None:
            progress.completed += 1
            made = [entry.segment_id for entry in outputs or merge.successors[-1:]] or [0]
            progress.merges = (*progress.merges, *((sources, output) for output in made))
        for clustering in self._clusterings_of(merge):
            clustering.unfinished -= 1

    def failed(self, merge: Merge, error: ElanusError | None = None) -> None:
        """Record that a merge was abandoned."""
        progress = self._progress.peek(merge.compaction_id)
        if progress is not None:
            progress.failed += 1
            progress.error = error
        for clustering in self._clusterings_of(merge):
            self._clusterings.remove(clustering)

    def last_error(self, compaction_id: int) -> ElanusError | None:
        """Return why a merge of the compaction has failed, if one has."""
        progress = self._progress.peek(compaction_id)
        return None if progress is None else progress.error

    def cancel(self, compaction_id: int) -> None:
        """Discard a compaction's queued merges and passes, and keep its running merges from committing."""
        self._clusterings = [one for one in self._clusterings if one.like.compaction_id != compaction_id]
        for merges in self._waiting.values():
            merges[:] = [merge for merge in merges if merge.compaction_id != compaction_id]
        if (progress := self._progress.peek(compaction_id)) is not None:
            progress.is_cancelled = True

    def is_cancelled(self, merge: Merge) -> bool:
        """Return whether the merge belongs to a compaction that was cancelled."""
        progress = self._progress.peek(merge.compaction_id)
        return progress is not None and progress.is_cancelled

    def remove(self, compaction_id: int) -> None:
        """Forget the progress of a compaction whose merges have ended, so that it can be planned again."""
        self._progress.pop(compaction_id)

    def _clusterings_of(self, merge: Merge) -> list[_Clustering]:
        kind = (merge.compaction_id, merge.vchannel)
        return [one for one in self._clusterings if (one.like.compaction_id, one.like.vchannel) == kind]

    def ended(self, vchannels: Collection[str]) -> tuple[MergeOutcome, ...]:
        """Return the recent merges of these shards, both manual and automatic."""
        return tuple(outcome for vchannel, outcome in self._ended if vchannel in vchannels)

    def state(self, compaction_id: int) -> CompactionState:
        """Return a manual compaction's progress."""
        progress = self._progress.peek(compaction_id)
        if progress is None:
            return CompactionState(CompactionStatus.COMPLETED)
        executing = progress.planned - progress.completed - progress.failed
        goes_on = executing or any(one.like.compaction_id == compaction_id for one in self._clusterings)
        status = CompactionStatus.EXECUTING if goes_on else CompactionStatus.COMPLETED
        return CompactionState(status, executing, progress.completed, progress.failed, progress.merges)
