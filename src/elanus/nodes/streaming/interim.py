"""Builds interim indexes on growing segments, for the fields and metrics that are searched.

Searches trigger the builds, so a segment that is never searched gets no index. If a segment is sealed and dropped
during a build, the index is discarded with it. A read appends a few new rows to a field's postings itself. For more,
the write starts a build, since scanning sparse rows is slow. Postings that do not fit the memory budget are not built.
A search that can walk an interim graph (`linking`) needs no other interim index.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from elanus.base.errors import OverloadedError, UnforeseenError
from elanus.base.process.memory_budget import REQUEST_SHARE
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.telemetry.events import Events
from elanus.index.columns.sparse import SparseVectors
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.inverted_index.growing_head import build_growing_head, estimate_build_bytes
from elanus.index.vectors import Vectors
from elanus.model.reads import VectorQuery
from elanus.model.types import Metric
from elanus.nodes.streaming.linking import GraphLinker
from elanus.nodes.streaming.shard import Shard
from elanus.segment.growing import GrowingReader, GrowingSegment
from elanus.segment.interim_index import Head, InterimHeads, build_interim_head

_SETTLED: Final = "needs no interim index"
"""Among what a segment has prepared: the row count below which that holds."""
_RECHECK_SHARE: Final = 16
"""A segment is looked at again once it has grown by one row in this many."""


class InterimBuilds:
    """Starts and tracks the interim index builds of growing segments."""

    def __init__(self, runtime: Runtime, events: Events, *, enabled: bool, linker: GraphLinker) -> None:
        self._runtime = runtime
        self._events = events
        self._enabled = enabled
        self._linker = linker
        self._sparse_searches = WeakKeyDictionary[GrowingSegment, dict[int, VectorQuery]]()
        """By field id, the last search that had a segment's postings built, without its queries."""

    async def consider(self, readers: Sequence[GrowingReader], vector: VectorQuery, shard: Shard) -> None:
        """Start the builds that are worthwhile for this search. Called on every search of growing segments.

        A search that finds a segment without any index waits for the first build, which costs about thirty unindexed
        searches.
        """
        if not self._enabled:
            return
        for reader in _with_vectors(readers, vector):
            slot = self._linker.start_due(shard, reader, vector)
            if slot is not None and await self._linker.encode(slot, reader, vector.field_id):
                continue
            vectors, heads = reader.vectors(vector.field_id), reader.segment.interim
            if self._begin(heads, vectors, vector):
                is_first = heads.index(vector.field_id, vectors) is None
                if isinstance(vectors, SparseVectors):
                    searches = self._sparse_searches.setdefault(reader.segment, {})
                    searches[vector.field_id] = replace(vector, queries=vector.queries[:0].copy())
                job = self._start_build(heads, vectors, vector)
                if is_first:
                    await job.wait()

    def extend_postings(self, segment: GrowingSegment) -> None:
        """Start to invert the rows that the segment's postings lack, if they are enough. Called after every write."""
        for field_id, search in self._sparse_searches.get(segment, {}).items():
            if segment.schema.field_by_id(field_id) is None:
                continue
            vectors = segment.vectors(field_id, segment.row_count)
            if self._begin(segment.interim, vectors, search):
                self._start_build(segment.interim, vectors, search)

    def are_due(self, readers: Sequence[GrowingReader], vector: VectorQuery, shard: Shard) -> bool:
        """Return whether `consider` would start a build. Start the linking that is due, for which no search waits."""
        if not self._enabled:
            return False
        field_id = vector.field_id
        for reader in readers:
            slot = self._linker.start_due(shard, reader, vector)
            if slot is not None:
                if not self._linker.encode_quickly(slot, reader, field_id):
                    return True
                continue
            segment, key = reader.segment, (_SETTLED, field_id, vector.metric)
            is_settled = reader.row_count < reader.prepared.get(key, 0) and field_id not in segment.interim.stale
            if is_settled or segment.is_virtual(field_id):
                continue
            if segment.interim.wants(field_id, reader.vectors(field_id), Metric(vector.metric)):
                return True
            if segment.interim.has(field_id) or not segment.interim.is_settled(field_id):  # No build is running.
                reader.prepare(key, reader.row_count + 1 + reader.row_count // _RECHECK_SHARE)
        return False

    def _begin(self, heads: InterimHeads, vectors: Vectors | ScoredVectors, vector: VectorQuery) -> bool:
        """Like `InterimHeads.begin`, but return False for postings that do not fit the memory budget."""
        field_id, metric = vector.field_id, Metric(vector.metric)
        if not heads.wants(field_id, vectors, metric):
            return False
        if isinstance(vectors, SparseVectors):
            size_bytes = estimate_build_bytes(vectors, metric, heads.head(field_id))
            if not self._runtime.memory.free_space(size_bytes, REQUEST_SHARE):  # Scans need memory too.
                return False
        return heads.begin(field_id, vectors, metric)

    def _start_build(self, heads: InterimHeads, vectors: Vectors | ScoredVectors, vector: VectorQuery) -> Job:
        build = self._build(heads, vectors, vector)
        return self._runtime.tasks.spawn(build, name=f"interim index of field {vector.field_id}")

    async def _build(self, heads: InterimHeads, vectors: Vectors | ScoredVectors, vector: VectorQuery) -> None:
        """Build an interim index. If the thread pool is full, a later search tries again."""
        metric, before = Metric(vector.metric), heads.head(vector.field_id)
        is_sparse = isinstance(vectors, SparseVectors)
        build: Callable[..., Head | None] = build_growing_head if is_sparse else build_interim_head
        try:
            with isolate_errors(self._runtime.tasks, f"interim index of field {vector.field_id}"):
                head = await self._runtime.compute.run(build, vectors, metric, vector.params, before)
        except UnforeseenError:
            head = None  # The rows are scanned instead.
        except OverloadedError as error:
            heads.record_failure(vector.field_id)
            self._events.info("index.interim_put_off", field=vector.field_id, error=error.message)
            return
        heads.end(vector.field_id, head)
        self._events.info("index.interim_built", field=vector.field_id, rows=len(vectors), used=head is not None)


def _with_vectors(readers: Sequence[GrowingReader], vector: VectorQuery) -> list[GrowingReader]:
    """Return the readers of segments in which the searched field is not virtual."""
    return [reader for reader in readers if not reader.segment.is_virtual(vector.field_id)]
