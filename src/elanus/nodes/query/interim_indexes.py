"""Interim indexes of sealed segments, and background fetching of the index files that searches miss most.

A field gets an interim index while its own is not built. It gets quantized vectors in memory while its index file is
not cached and cannot be searched block by block (has no *cold form*).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from elanus.base.errors import CorruptedError, UnforeseenError, suppress_transient
from elanus.base.process.memory_budget import BACKGROUND_SHARE, Consumer
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.telemetry.profile import leave_profile
from elanus.index.contract import ColdForm
from elanus.index.graphs.interim_graph import estimate_graph_bytes, move_graph
from elanus.index.registry import has_learned_postings
from elanus.index.scan.interim import build_codes
from elanus.index.vectors import Vectors
from elanus.model.types import DataType, Metric
from elanus.nodes.query.loaded_segments import LoadedSegments
from elanus.nodes.task_cost import VECTOR_BUILD_SCRATCH_BYTES
from elanus.segment.cache.eviction import RESERVED_SHARE
from elanus.segment.cache.files import CachedFile, CachedSegmentFiles
from elanus.segment.interim_graphs import GraphKey, has_room_for_graph
from elanus.segment.interim_index import build_interim_head
from elanus.segment.sealed import SealedSegment

MISSES_MIN: Final = 2
"""The number of cache misses on an index file after which the node keeps a quantized copy of its vectors in memory."""
IMPROVE_S: Final = 1.0
"""The least time, in seconds, between two runs of the background job that speeds up searches of uncached indexes."""


class InterimIndexes:
    """Builds temporary vector indexes for sealed segments whose real index is not built yet, or is not cached.

    It does so when a segment is loaded, and after repeated cache misses on an index file.
    """

    def __init__(self, runtime: Runtime, loaded: LoadedSegments, *, enabled: bool) -> None:
        self._runtime = runtime
        self._loaded = loaded
        self._has_interims = enabled
        self._improving: Job | None = None
        self._improved_s = 0.0

    async def build(self, segment: SealedSegment, files: CachedSegmentFiles, metrics: Mapping[int, str]) -> None:
        """Build temporary substitutes for those of a segment's vector indexes that are not built or not cached.

        A large field without an index gets a temporary (interim) index. A field whose index file is not cached gets
        quantized vectors in memory. Until this method returns, searches read the same rows from the growing or older
        segments that this segment replaces.
        """
        for field_id, metric in metrics.items():
            built = segment.indexes.get(field_id)
            if built is not None:
                segment.graphs.pop((field_id, Metric(metric)), None)
            if built is not None and not self._loaded.file_cache.is_limited:
                segment.interim.forget(field_id)
                self._loaded.interims.forget_field(segment.entry.segment_id, field_id)
            elif built is not None:
                self._loaded.interims.forget_field(segment.entry.segment_id, field_id)
                if isinstance(built, CachedFile) and built.value is None and not _has_cold_form(built):
                    await self._code(segment, files, field_id, Metric(metric))
            elif self._has_interims and field_id in segment.entry.vectors and segment.deleted_count < segment.row_count:
                size_bytes = segment.entry.vectors[field_id].size_bytes
                if self._loaded.interims.admit(segment.entry.segment_id, field_id, size_bytes):
                    await files.read(partial(self._build_interim, segment, field_id, Metric(metric)))
                    await files.read(partial(self._take_over_graph, segment, files, (field_id, Metric(metric))))

    async def _take_over_graph(self, segment: SealedSegment, files: CachedSegmentFiles, key: GraphKey) -> None:
        """Reuse the temporary graph index that this process built for a segment's rows before their flush, if any."""
        graphs = self._loaded.graphs
        memory = self._runtime.memory
        candidates = [] if key in segment.graphs else graphs.find_movable(files.collection_id, key, segment.entry)
        if not candidates:
            return
        vectors = segment.vectors(key[0])
        non_null = segment.column(key[0]).valid
        assert isinstance(vectors, Vectors)
        needed_bytes = estimate_graph_bytes(len(vectors), vectors.dimension)
        graph = None
        if has_room_for_graph(memory, needed_bytes):
            isolation = isolate_errors(self._runtime.tasks, "moving an interim graph")
            with suppress(UnforeseenError), isolation, memory.charge(Consumer.CACHES, needed_bytes):
                graph = await self._runtime.compute.run_build(move_graph, candidates, vectors, non_null)
        graphs.add_slot(segment, files.collection_id, key).publish(graph)

    async def _build_interim(self, segment: SealedSegment, field_id: int, metric: Metric) -> None:
        vectors = segment.vectors(field_id)
        memory = self._runtime.memory
        scratch = VECTOR_BUILD_SCRATCH_BYTES
        if segment.interim.wants(field_id, vectors, metric) and not memory.free_space(scratch, BACKGROUND_SHARE):
            self._loaded.interims.forget_field(segment.entry.segment_id, field_id)  # The segment is scanned instead.
        elif segment.interim.begin(field_id, vectors, metric):
            try:
                with memory.charge(Consumer.BUILDS, scratch):
                    head = await self._runtime.compute.run_background(build_interim_head, vectors, metric, {})
            except BaseException:
                segment.interim.record_failure(field_id)
                raise
            segment.interim.end(field_id, head)

    async def _code(self, segment: SealedSegment, files: CachedSegmentFiles, field_id: int, metric: Metric) -> None:
        """Keep a quantized copy of a dense vector field in memory, for use while its index and vectors are uncached.

        A search uses the copy to pick the few rows that it must fetch. Making the copy reads all vectors once.
        """
        field = segment.schema.field_by_id(field_id)
        if field is None or field.data_type is DataType.SPARSE_FLOAT_VECTOR:
            return
        may_help = segment.interim.has(field_id) or not segment.interim.is_settled(field_id)
        if field_id in segment.entry.vectors and may_help and not segment.can_search_without_index(field_id):
            await files.read(partial(self._build_codes, segment, field_id, metric))
            files.discard(segment.entry.vectors[field_id])

    async def _build_codes(self, segment: SealedSegment, field_id: int, metric: Metric) -> None:
        vectors = segment.vectors(field_id)
        is_dense = isinstance(vectors, Vectors) and len(vectors.values) > 0
        if not segment.interim.is_settled(field_id):
            head = await self._runtime.compute.run_background(build_codes, vectors, metric) if is_dense else None
            segment.interim.end(field_id, head)

    async def _retain_codes(self, segment: SealedSegment, field_id: int, index_file: CachedFile[Any]) -> None:
        """Copy a graph index's quantized vectors into memory, so that searches keep them if its file is evicted."""
        index = index_file.get()
        if isinstance(index, ColdForm):
            segment.interim.end(field_id, await self._runtime.compute.run_io(index.detach_codes))

    async def _improve(self) -> None:
        """Keep quantized vectors in memory for indexes with repeated cache misses, and fetch the most used files."""
        leave_profile()
        optional_files = []
        postings = []
        for segment_id, segment in list(self._loaded.segments.items()):
            for index in segment.entry.indexes:
                file = segment.indexes.get(index.field_id)
                if not isinstance(file, CachedFile) or segment_id not in self._loaded.files:
                    continue
                if file.miss_count >= MISSES_MIN:
                    file.miss_count = 0
                    if not _has_cold_form(file):
                        await self._code(segment, file.files, index.field_id, Metric(index.metric_type))
                    elif index.code_bytes and not segment.interim.has(index.field_id):
                        await file.files.read(partial(self._retain_codes, segment, index.field_id, file))
                optional_files += _optional_files(segment, index.field_id, file)
                if has_learned_postings(index) and _has_cold_form(file):
                    postings.append(file)
        # If they did not all fit, a whole one would displace the tables that each search needs of the others.
        if sum(file.size_bytes for file in postings) <= (1 - RESERVED_SHARE) * self._loaded.file_cache.bytes_max:
            optional_files += postings
        while await self._loaded.file_cache.prefetch_hottest(optional_files):
            for segment in self._loaded.segments.values():
                self._loaded.forget_plans(segment)  # Their costs assumed that the file was absent.

    def improve_soon(self) -> None:
        """Start the background job that speeds up searches of uncached indexes, unless it has run recently.

        The job keeps quantized vectors in memory for fields with repeated cache misses, and fetches the most used
        files. Call this method after each read. A job that fails is retried after a later read.
        """
        now_s = self._runtime.clock.monotonic_s()
        if now_s - self._improved_s >= IMPROVE_S and (self._improving is None or self._improving.done()):
            self._improved_s = now_s
            self._improving = self._runtime.tasks.spawn(
                try_prefetch(self._runtime, self._improve), name="files of segments"
            )


def _has_cold_form(index_file: CachedFile[Any]) -> bool:
    """Return whether the index can be searched while only some blocks of its file are cached."""
    return index_file.open_lazily is not None and index_file.may_be_sparse


def _optional_files(segment: SealedSegment, field_id: int, index_file: CachedFile[Any]) -> list[CachedFile[Any]]:
    """Return the files to prefetch next for a vector field: its graph index or, once that is cached, its vectors.

    The vectors serve to rescore the graph's candidates. IVF lists are not prefetched, since searches fetch those they
    use.
    """
    index = index_file.value
    if index_file.absent_bytes:
        has_stand_in = isinstance(index, ColdForm) or segment.can_search_without_index(field_id)
        return [index_file] if has_stand_in else []
    if isinstance(index, ColdForm):
        index = index.graph
    if index is None or index.scores_exactly:
        return []
    return [file for file in index_file.files.all if file.ref == segment.entry.vectors.get(field_id)]


async def try_prefetch(runtime: Runtime, work: Callable[[], Awaitable[None]]) -> None:
    """Run optional background work, giving up if the store fails or the thread pools are full."""
    # A read that needs a damaged file reports it.
    with suppress(CorruptedError, UnforeseenError), suppress_transient(), isolate_errors(runtime.tasks, "prefetching"):
        await work()
