"""Serves sealed segments whose index is not built or not resident: with an interim index, or quantized vectors."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from elanus.base.errors import CorruptedError, UnforeseenError, suppress_transient
from elanus.base.process.memory_budget import BACKGROUND_SHARE, Consumer
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.index.scan.interim import build_codes
from elanus.index.vectors import Vectors
from elanus.model.types import Metric
from elanus.nodes.query.loaded_segments import LoadedSegments
from elanus.nodes.task_cost import VECTOR_BUILD_SCRATCH_BYTES
from elanus.segment.cache.file_cache import CachedFile, CachedSegmentFiles
from elanus.segment.interim_index import build_interim_head
from elanus.segment.sealed import SealedSegment

MISSES_MIN: Final = 2
"""After this many cache misses on an index file, the field gets quantized vectors so that searches stop waiting."""
IMPROVE_S: Final = 1.0


class InterimIndexes:
    """Builds them when a segment is loaded, and after reads have missed an index file."""

    def __init__(self, runtime: Runtime, loaded: LoadedSegments, *, enabled: bool) -> None:
        self._runtime = runtime
        self._loaded = loaded
        self._has_interims = enabled
        self._improving: Job | None = None
        self._improved_s = 0.0

    async def build(self, segment: SealedSegment, files: CachedSegmentFiles, metrics: Mapping[int, str]) -> None:
        """Give large unindexed fields an interim index, and fields whose index is not resident quantized vectors.

        Until this returns, the growing rows or the segments that this one replaces serve the searches.
        """
        for field_id, metric in metrics.items():
            built = segment.indexes.get(field_id)
            if built is not None and not self._loaded.file_cache.is_limited:
                segment.interim.forget(field_id)
                self._loaded.interims.forget_field(segment.entry.segment_id, field_id)
            elif built is not None:
                self._loaded.interims.forget_field(segment.entry.segment_id, field_id)
                if built.value is None:
                    await self._code(segment, files, field_id, Metric(metric))
            elif self._has_interims and field_id in segment.entry.vectors and segment.deleted_count < segment.row_count:
                size_bytes = segment.entry.vectors[field_id].size_bytes
                if self._loaded.interims.admit(segment.entry.segment_id, field_id, size_bytes):
                    await files.read(partial(self._build_interim, segment, field_id, Metric(metric)))

    async def _build_interim(self, segment: SealedSegment, field_id: int, metric: Metric) -> None:
        vectors = segment.vectors(field_id)
        memory, scratch = self._runtime.memory, VECTOR_BUILD_SCRATCH_BYTES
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
        """Quantize a dense field so that it can be searched while its index and vectors are not resident.

        The quantized vectors select the few rows to fetch. Building them reads all vectors once.
        """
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

    async def _improve(self) -> None:
        """Quantize fields with repeated cache misses, and make the most requested files resident."""
        done_without = []
        for segment_id, segment in list(self._loaded.segments.items()):
            for index in segment.entry.indexes:
                near = segment.indexes.get(index.field_id)
                if not isinstance(near, CachedFile) or segment_id not in self._loaded.files:
                    continue
                if near.miss_count >= MISSES_MIN:
                    near.miss_count = 0
                    await self._code(segment, self._loaded.files[segment_id], index.field_id, Metric(index.metric_type))
                if segment.can_search_without_index(index.field_id):
                    done_without.append(near)
                vectors, files = segment.entry.rescoring_file(index), self._loaded.files.get(segment_id)
                if vectors is not None and files is not None and near.value is not None:
                    done_without += [file for file in files.all if file.ref == vectors]
        while await self._loaded.file_cache.prefetch_hottest(done_without):
            pass

    def improve_soon(self) -> None:
        """Start `_improve` in the background after a read, rate-limited. Failures are retried after a later read."""
        now_s = self._runtime.clock.monotonic_s()
        if now_s - self._improved_s >= IMPROVE_S and (self._improving is None or self._improving.done()):
            self._improved_s = now_s
            self._improving = self._runtime.tasks.spawn(
                try_prefetch(self._runtime, self._improve), name="files of segments"
            )


async def try_prefetch(runtime: Runtime, work: Callable[[], Awaitable[None]]) -> None:
    """Run optional background work, giving up if the store fails or the thread pools are full."""
    # A read that needs a damaged file reports it.
    with suppress(CorruptedError, UnforeseenError), suppress_transient(), isolate_errors(runtime.tasks, "prefetching"):
        await work()
