"""Compactions that somebody asked for: which merges still wait, and how far each request is.

Segments that another merge takes first are waited for: what it made of them is merged in their place, so that all rows
that were there when somebody asked are.

A shard whose rows are dealt out by its clustering key takes several passes (see `clusterings`). The next one is planned
when the merges of the last have ended and the shard's manifest shows it.

Kept in memory only. A coordinator that takes over knows of none, and an unknown one counts as completed, so that nobody
waits for it for ever.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias

from elanus.model.requests import CompactionState
from elanus.model.segment import Cells, Manifest, SegmentEntry
from elanus.model.types import CompactionStatus
from elanus.nodes.coordinator.jobs import clustering_compaction
from elanus.nodes.coordinator.jobs.clustering_compaction import Order
from elanus.nodes.coordinator.jobs.compaction_policy import unfolded

COMPACTIONS_KEPT_MAX: Final = 1024
REPLACED_KEPT_MAX: Final = 4096
"""Segments of which is remembered what became of them."""
ENDED_KEPT_MAX: Final = 1024
"""Merges that are told of when somebody asks for those of a collection."""
PARTS_MAX: Final = 16
"""A segment that no data node has the memory for is divided into about as many at most."""
MergeOutcome: TypeAlias = tuple[tuple[int, ...], int]
"""Segments, and what they became."""


class Merge(NamedTuple):
    """Segments of one partition to be replaced by a new one, or, where it `divides`, by as many as keep each within
    about `bytes_max`; for a compaction that was asked for (0: for none). `clustered_by`: the field by whose values rows
    are dealt out, vectors by `cells`. `successors`: what other merges have made of some of the inputs since."""

    vchannel: str
    inputs: tuple[SegmentEntry, ...]
    bytes_max: int
    compaction_id: int = 0
    clustered_by: int = 0
    divides: bool = False
    cells: Cells | None = None
    successors: tuple[SegmentEntry, ...] = ()

    @property
    def segment_ids(self) -> frozenset[int]:
        """Of the inputs and their successors."""
        return frozenset(entry.segment_id for entry in (*self.inputs, *self.successors))

    def output_count(self, inputs: Sequence[SegmentEntry]) -> int:
        """How many segments are made of these."""
        size = sum(entry.size_bytes for entry in inputs)
        return max(1, -(-size // self.bytes_max)) if self.divides else 1

    @property
    def halved_bytes_max(self) -> int:
        """What segments are to keep within once no data node had the memory to make those of this merge."""
        if self.output_count(self.inputs) >= PARTS_MAX:
            return self.bytes_max
        return min(self.bytes_max, sum(entry.size_bytes for entry in self.inputs)) // 2 + 1

    def left(self, manifest: Manifest) -> tuple[SegmentEntry, ...]:
        """The segments that there are to merge. None where others have merged all of them, and would only be written
        again as they are."""
        segment_ids, made = self.segment_ids, {entry.segment_id for entry in self.successors}
        found = tuple(entry for entry in manifest.segments if entry.segment_id in segment_ids)
        is_merged = len(found) == self.output_count(found) and all(entry.segment_id in made for entry in found)
        return () if is_merged and not any(unfolded(entry, manifest) for entry in found) else found

    @property
    def order(self) -> Order:
        """In which the rows are dealt out."""
        return Order(self.clustered_by, self.cells)


@dataclass(slots=True)
class _Progress:
    """How far a request is; `merges`: segments and what each became."""

    planned: int
    completed: int = 0
    failed: int = 0
    merges: tuple[MergeOutcome, ...] = ()


@dataclass(slots=True, eq=False)
class _Clustering:
    """A shard on its way to the order of its clustering key: a merge like all of the pass under way, how many of these
    have not ended, the segments that they replace, and how many passes may follow."""

    collection_id: int
    like: Merge
    unfinished: int = 0
    replaced: frozenset[int] = frozenset()
    passes_left: int = clustering_compaction.PASSES_MAX

    def begin_pass(self, merges: Sequence[Merge]) -> None:
        self.unfinished = len(merges)
        self.replaced = frozenset(segment_id for merge in merges for segment_id in merge.segment_ids)
        self.passes_left -= 1


class Compactions:
    """See the module's head."""

    def __init__(self, segment_bytes_max: int) -> None:
        self._segment_bytes_max = segment_bytes_max
        self._waiting: dict[int, list[Merge]] = {}
        self._progress: dict[int, _Progress] = {}
        self._clusterings: list[_Clustering] = []
        self._successors: dict[int, tuple[SegmentEntry, ...]] = {}
        """By the id of each segment that was replaced lately."""
        self._ended: deque[tuple[str, MergeOutcome]] = deque(maxlen=ENDED_KEPT_MAX)
        """Beside the shard of each."""

    def add(self, collection_id: int, compaction_id: int, merges: list[Merge], *, clusters: bool = False) -> None:
        """These merges were asked for in one request; `clusters`: they are the first pass of a clustering."""
        self._waiting.setdefault(collection_id, []).extend(merges)
        self._progress[compaction_id] = _Progress(len(merges))
        while len(self._progress) > COMPACTIONS_KEPT_MAX:
            del self._progress[next(iter(self._progress))]
        for vchannel in {merge.vchannel for merge in merges} if clusters else ():
            of_shard = [merge for merge in merges if merge.vchannel == vchannel]
            clustering = _Clustering(collection_id, of_shard[0])
            clustering.begin_pass(of_shard)
            self._clusterings.append(clustering)

    def waiting(self, collection_id: int, manifest: Manifest) -> list[Merge]:
        """Merges of a shard that have not begun, those of a next pass included."""
        for clustering in list(self._clusterings):
            if clustering.like.vchannel == manifest.vchannel and not clustering.unfinished:
                self._begin_pass(clustering, manifest)
        merges = self._waiting.get(collection_id, [])
        merges[:] = [merge if merge.clustered_by else self._followed(merge) for merge in merges]
        return [merge for merge in merges if merge.vchannel == manifest.vchannel]

    def _followed(self, merge: Merge) -> Merge:
        """The merge with what became of its inputs."""
        found: dict[int, SegmentEntry] = {}
        unknown = [entry.segment_id for entry in merge.inputs]
        while unknown:
            for entry in self._successors.get(unknown.pop(), ()):
                if entry.segment_id not in found:  # Each of several segments has led to the same ones.
                    found[entry.segment_id] = entry
                    unknown.append(entry.segment_id)
        return merge._replace(successors=tuple(found[one] for one in sorted(found))) if found else merge

    def _begin_pass(self, clustering: _Clustering, manifest: Manifest) -> None:
        if any(entry.segment_id in clustering.replaced for entry in manifest.segments):
            return  # An older manifest: another look follows.
        like = clustering.like
        plans = clustering_compaction.plan_pass(manifest, like.order, self._segment_bytes_max)
        if not plans or not clustering.passes_left:
            self._clusterings.remove(clustering)
            return
        merges = [like._replace(inputs=inputs) for inputs in plans]
        clustering.begin_pass(merges)
        self._waiting.setdefault(clustering.collection_id, []).extend(merges)
        if like.compaction_id in self._progress:
            self._progress[like.compaction_id].planned += len(merges)

    def made_again(self, merge: Merge, outputs: Sequence[SegmentEntry], manifest: Manifest) -> set[int]:
        """Of what a merge has made, the segments that the next pass will replace."""
        if all(one.passes_left == 0 for one in self._clusterings_of(merge)):
            return set()
        partition_id = merge.inputs[0].partition_id
        others = [one for one in manifest.segments if one.segment_id not in merge.segment_ids]
        others = [one for one in others if one.partition_id == partition_id]
        return clustering_compaction.sharing(outputs, others, merge.order)

    def in_passes(self, manifest: Manifest) -> set[int]:
        """Segments that a clustering under way has made: what they need is seen to when it has ended."""
        fields = {one.like.clustered_by for one in self._clusterings if one.like.vchannel == manifest.vchannel}
        return {entry.segment_id for entry in manifest.segments if entry.clustered_by in fields}

    def is_waiting(self, collection_id: int) -> bool:
        """Whether a merge of the collection has not begun, or a pass is to be planned."""
        to_plan = any(one.collection_id == collection_id and not one.unfinished for one in self._clusterings)
        return to_plan or bool(self._waiting.get(collection_id))

    def begin(self, collection_id: int, merge: Merge) -> None:
        """The merge waits no more."""
        self._waiting[collection_id].remove(merge)

    def forget(self, collection_id: int) -> None:
        """The collection is gone: nothing is left to do for it."""
        self._clusterings = [one for one in self._clusterings if one.collection_id != collection_id]
        for merge in self._waiting.pop(collection_id, ()):
            self.completed(merge, ())

    def completed(self, merge: Merge, outputs: Sequence[SegmentEntry]) -> None:
        """The merge has made these segments. Of none, whoever asks is told what others had made of its inputs, or 0."""
        for segment_id in merge.segment_ids if outputs else ():
            self._successors[segment_id] = tuple(outputs)
        while len(self._successors) > REPLACED_KEPT_MAX:
            del self._successors[next(iter(self._successors))]
        sources = tuple(entry.segment_id for entry in merge.inputs)
        self._ended += ((merge.vchannel, (sources, entry.segment_id)) for entry in outputs)
        progress = self._progress.get(merge.compaction_id)
        if progress is not None:
            progress.completed += 1
            made = [entry.segment_id for entry in outputs or merge.successors[-1:]] or [0]
            progress.merges = (*progress.merges, *((sources, output) for output in made))
        for clustering in self._clusterings_of(merge):
            clustering.unfinished -= 1

    def failed(self, merge: Merge) -> None:
        """The merge was given up."""
        progress = self._progress.get(merge.compaction_id)
        if progress is not None:
            progress.failed += 1
        for clustering in self._clusterings_of(merge):
            self._clusterings.remove(clustering)

    def _clusterings_of(self, merge: Merge) -> list[_Clustering]:
        kind = (merge.compaction_id, merge.vchannel)
        return [one for one in self._clusterings if (one.like.compaction_id, one.like.vchannel) == kind]

    def ended(self, vchannels: Collection[str]) -> tuple[MergeOutcome, ...]:
        """What was merged lately in these shards, whoever wanted it."""
        return tuple(outcome for vchannel, outcome in self._ended if vchannel in vchannels)

    def state(self, compaction_id: int) -> CompactionState:
        """How far the request is."""
        progress = self._progress.get(compaction_id)
        if progress is None:
            return CompactionState(CompactionStatus.COMPLETED)
        executing = progress.planned - progress.completed - progress.failed
        goes_on = executing or any(one.like.compaction_id == compaction_id for one in self._clusterings)
        status = CompactionStatus.EXECUTING if goes_on else CompactionStatus.COMPLETED
        return CompactionState(status, executing, progress.completed, progress.failed, progress.merges)
