"""The query node.

It tracks which sealed segments are loaded, which of their files are resident (`segment.file_cache`), and the WAL
position through which each segment's deletes are applied. It has no durable state: everything comes from the object
store and the delegators.

Invariants:

- A segment is listed only once its keys can be searched and it has the deletes of the manifest it was loaded with.
- Bytes are verified before they are used: a large data file or IVF index by block, and other files when they are
  opened. Until a collection is first read, its large indexes are opened only by the reads that need them.
- A range of deletes is applied only if it starts at or below the segment's position; a later one would leave a gap.
- A read is served only if every segment it names is listed and has reached the read's position.
- All state changes happen on the event loop, between awaits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from operator import attrgetter
from typing import Any, Final
from weakref import WeakValueDictionary

import numpy as np
from msgspec.structs import replace

from elanus.base.chunked_numpy import copy_to_heap
from elanus.base.errors import CorruptedError, OverloadedError, UnavailableError, UnforeseenError, suppress_transient
from elanus.base.limits import MIB
from elanus.base.lru import LruCache
from elanus.base.process.memory_budget import BACKGROUND_SHARE, Consumer
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.offload import run_or_offload
from elanus.base.runtime.tasks import run_concurrently
from elanus.base.telemetry.profile import Span, record_apart
from elanus.expr import Filter, parse_filter
from elanus.index.contract import VectorIndex
from elanus.index.effort import BACKGROUND
from elanus.index.native.graph import KernelSearchable
from elanus.index.registry import has_plain_lists, is_disk_index, is_readable, is_scalar, load_scalar, load_unverified
from elanus.index.registry import load as load_index
from elanus.index.scalars.contract import ScalarIndex
from elanus.index.scan.interim import build_codes
from elanus.index.vectors import Vectors
from elanus.model.errors import DeletesBehindError, SchemaChangedError, SegmentNotFoundError
from elanus.model.index import Warmup
from elanus.model.reads import Hits, QueryResult
from elanus.model.segment import FileRef, IndexFile, Manifest, SegmentEntry
from elanus.model.types import Metric
from elanus.nodes.cluster.term_fence import HighestTerm
from elanus.nodes.crash_journal import CrashJournal
from elanus.nodes.protocols.contracts import DeleteRange, NodeStatus, SegmentLoad, SegmentRead
from elanus.nodes.protocols.profiling import segment_read, with_profile
from elanus.nodes.protocols.reads import ReadOutcome, SegmentReads, run_reads_singly
from elanus.nodes.query.interim_memory import InterimMemory
from elanus.nodes.query.prepared_reads import PreparedSegmentReader
from elanus.nodes.task_cost import VECTOR_BUILD_SCRATCH_BYTES
from elanus.objects.block_checksums import BlockVerifier
from elanus.objects.checksums import open_local, verify_file
from elanus.objects.store import ObjectNotFoundError, ObjectStore
from elanus.search.execute import SegmentExecutor
from elanus.search.fulltext.bm25_stats import apply_local_idf
from elanus.search.merging.query_results import merge_query_results
from elanus.search.merging.reduce import merging_us
from elanus.search.parallel import Lanes
from elanus.search.plan.filtering import FilteredPlan
from elanus.search.plan.searches import merged_on_node
from elanus.segment.cache.column_cache import DecodedMemory
from elanus.segment.cache.file_cache import NOT_RESIDENT, CachedFile, CachedSegmentFiles, FileCache
from elanus.segment.deletes import Deletes
from elanus.segment.formats.storage import apply_deletes, fold_deletes, load_segment
from elanus.segment.interim_index import build_interim_head
from elanus.segment.memory_estimate import footprint
from elanus.segment.reader import Visibility
from elanus.segment.sealed import BuiltScalar, SealedSegment

LOADS_AT_ONCE: Final = 4
"""Segments opened concurrently, since their files come over the network."""
READS_AT_ONCE: Final = 4
"""Segments read concurrently, across all requests, when files may be evicted. A lone request reads one more."""
MISSES_MIN: Final = 2
"""After this many cache misses on an index file, the field gets quantized vectors so that searches stop waiting."""
IMPROVE_S: Final = 1.0
DECODED_SHARE: Final = 4
"""Decoded columns may use the process's memory divided by this."""
RAW_VECTORS_SHARE: Final = 3
"""Recall is measured while the raw vectors take at most the process's memory divided by this."""
IN_MEMORY_SHARE: Final = 2
"""Files read into memory may use the process's memory divided by this; further ones are memory-mapped anyway."""
DEFERRED_BYTES_MIN: Final = 16 * MIB
"""An index of this size is large."""
LOADING_COLLECTIONS_MAX: Final = 256
LOADING_PAUSE_S_MAX: Final = 5.0
"""A collection counts as loading for this long after a segment was added, while the next call may be on its way."""
_PLANS: Final = attrgetter("plans")
_TEXT_FILES: Final = attrgetter("entry.texts")


class QueryNode:
    """Implements `contracts.Query`."""

    def __init__(
        self,
        runtime: Runtime,
        objects: ObjectStore,
        execution: SegmentExecutor,
        memory_bytes_max: int = 0,
        *,
        interim_indexes: bool = True,
        process_bytes_max: int = 0,
        crashes: CrashJournal | None = None,
    ) -> None:
        """`memory_bytes_max` is the limit that `status` reports for segment placement (0: none).

        `interim_indexes`: whether large segments get interim indexes until their own are built. `process_bytes_max`:
        the process's memory limit, or 0 if unknown.
        """
        self._memory_bytes_max = memory_bytes_max
        self._has_interims = interim_indexes
        self._runtime = runtime
        self._objects = objects
        self._execution = execution
        self._segments: dict[int, SealedSegment] = {}
        self._files: dict[int, CachedSegmentFiles] = {}
        self._manifest_versions: dict[int, int] = {}
        """The manifest from which each segment was last loaded."""
        self._loading: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        """Per-segment locks, which exist only while a load holds or awaits them."""
        self._loaded_s = LruCache[int, float](LOADING_COLLECTIONS_MAX)
        """When a segment was last added, by collection id."""
        self._file_cache = FileCache(runtime, objects, self._stop_caching_plans)
        self._is_cache_full = False
        self._decoded = DecodedMemory(process_bytes_max // DECODED_SHARE)
        self._process_bytes_max = process_bytes_max
        self._vector_bytes = 0
        """The size of the loaded segments' vector files."""
        self._interims = InterimMemory(process_bytes_max)
        runtime.memory.track(Consumer.CACHES, lambda: self._decoded.total_bytes, self._decoded.evict)
        execution.masks.set_budget(process_bytes_max)
        runtime.memory.track(Consumer.CACHES, lambda: execution.masks.nbytes, execution.masks.evict)
        runtime.memory.track(Consumer.INDEXES, lambda: self._file_cache.copied_bytes + self._interims.total_bytes)
        self._lanes = Lanes(READS_AT_ONCE)
        self._improving: Job | None = None
        self._improved_s = 0.0
        self._terms = HighestTerm()
        self.crashes = crashes or CrashJournal(runtime)
        self.read_prepared = PreparedSegmentReader(runtime, execution, self._plan_prepared)

    @property
    def held(self) -> tuple[int, ...]:
        """The sorted ids of the loaded segments."""
        return tuple(sorted(self._segments))

    # --- loading ----------------------------------------------------------------------------------------------------
    async def load(self, load: SegmentLoad) -> None:
        self._terms.accept(load.coordinator_term)
        entries = load.manifest.segments
        for start in range(0, len(entries), LOADS_AT_ONCE):
            loads = [self._load(entry, load) for entry in entries[start : start + LOADS_AT_ONCE]]
            failed = [one for one in await asyncio.gather(*loads, return_exceptions=True) if one is not None]
            if failed:
                raise failed[0]

    async def _load(self, entry: SegmentEntry, load: SegmentLoad) -> None:
        segment_id = entry.segment_id
        async with self._loading.setdefault(segment_id, asyncio.Lock()), self._journaled(entry, load):
            known = self._segments.get(segment_id)
            self._manifest_versions.pop(segment_id, None)
            files = self._files.setdefault(
                segment_id, CachedSegmentFiles(self._file_cache, load.manifest.collection_id)
            )
            try:
                in_memory = [one for one in load.in_memory_fields if self._has_memory(entry.vectors.get(one))]
                segment = known or await load_segment(
                    self._runtime, self._objects, files, entry, load.schema, in_memory
                )
                await self._bring_up_to_date(segment, files, entry, load)
                if self._files.get(segment_id) is not files:
                    raise UnavailableError(f"segment {segment_id} was released while it was being loaded")
                self._segments[segment_id], self._manifest_versions[segment_id] = segment, load.manifest.version
                if known is None:
                    self._count_vectors(_vector_bytes(entry))
                    self._loaded_s.put(files.collection_id, self._runtime.clock.monotonic_s())
                self._update_plan_caching(segment)
            finally:
                if segment_id not in self._segments:
                    self._files.pop(segment_id, None)
                    self._interims.forget(segment_id)
                    files.drop(files.all)

    async def advance(self, load: SegmentLoad, segment_ids: tuple[int, ...], since_version: int) -> tuple[int, ...]:
        self._terms.accept(load.coordinator_term)
        missed = set(segment_ids)

        async def advance_one(segment_id: int) -> None:
            async with self._loading.setdefault(segment_id, asyncio.Lock()):
                if self._manifest_versions.get(segment_id) == since_version:
                    segment, files = self._segments[segment_id], self._files[segment_id]
                    await self._bring_up_to_date(segment, files, segment.entry, load)
                    if self._files.get(segment_id) is files:
                        self._manifest_versions[segment_id] = load.manifest.version
                        missed.discard(segment_id)

        await run_concurrently([partial(advance_one, segment_id) for segment_id in segment_ids], LOADS_AT_ONCE)
        return tuple(sorted(missed))

    def _journaled(self, entry: SegmentEntry, load: SegmentLoad) -> AbstractAsyncContextManager[None]:
        """Return the crash journal's record of a load that opens files; one that only adds deletes needs none."""
        known = self._segments.get(entry.segment_id)
        if known is not None and known.entry.indexes == entry.indexes:
            return nullcontext()
        subject = f"load {load.load_id} of segment {entry.segment_id}"
        return self.crashes.running((subject,), "release the collection and load it to try again")

    async def _bring_up_to_date(
        self, segment: SealedSegment, files: CachedSegmentFiles, entry: SegmentEntry, load: SegmentLoad
    ) -> None:
        segment.extend_schema(load.schema)
        await self._load_indexes(segment, files, entry, load)
        await files.warm(self._due(files, entry, load, Warmup.SYNC))
        later = self._due(files, entry, load, Warmup.ASYNC)
        if later:
            self._runtime.tasks.spawn(self._try(lambda: files.warm(later)), name="files that may come later")
        await files.read(lambda: self._fold_deletes(segment, load.manifest))
        await self._build_interim_indexes(segment, files, load.metrics)

    def _due(
        self, files: CachedSegmentFiles, entry: SegmentEntry, load: SegmentLoad, when: Warmup
    ) -> Sequence[CachedFile[Any]]:
        """Return the files to fetch at this warmup stage.

        Without a cache limit, all are fetched synchronously except text files and deferred indexes.
        """
        if not self._file_cache.is_limited:
            on_demand = {*entry.text_files, *self._deferred_indexes(files, entry, load)}
            return [file for file in files.all if file.ref not in on_demand] if when is Warmup.SYNC else ()
        warmups = _warmups(entry, load)
        return [file for file in files.all if warmups.get(file.ref, Warmup.SYNC) == when]

    def _deferred_indexes(self, files: CachedSegmentFiles, entry: SegmentEntry, load: SegmentLoad) -> list[FileRef]:
        """Return the index files that are opened on first use, so that a start does not read them.

        Once a collection is being read, a new index is opened in advance, so that no search has to wait for it.
        """
        mapped = (one.file for one in entry.indexes if one.index_id not in load.in_memory)
        large = [file for file in mapped if file.size_bytes >= DEFERRED_BYTES_MIN]
        others = self._files.values() if large else ()
        return [] if any(one.was_read and one.collection_id == files.collection_id for one in others) else large

    async def _load_indexes(
        self, segment: SealedSegment, files: CachedSegmentFiles, entry: SegmentEntry, load: SegmentLoad
    ) -> None:
        """Replace the segment's indexes with the entry's. The old ones serve until the new ones are warmed up."""
        index_ids = tuple(sorted(one.index_id for one in entry.indexes))
        has_same = entry.indexes == segment.entry.indexes and entry.data_files == segment.entry.data_files
        if index_ids == segment.index_ids and has_same:
            return
        known = {file.ref: file for file in files.all}
        readable = [one for one in entry.indexes if is_readable(one)]
        # Fields with an unreadable index are scanned until the coordinator has it rebuilt.
        opened = [
            (one, known.get(one.file) or self._index_file(segment, files, one, one.index_id in load.in_memory))
            for one in readable
        ]
        due = self._due(files, entry, load, Warmup.SYNC)
        await files.warm([near for _, near in opened if near in due])
        segment.indexes = {one.field_id: near for one, near in opened if not is_scalar(one.resolved_type)}
        segment.scalar_indexes = tuple(BuiltScalar(one, near) for one, near in opened if is_scalar(one.resolved_type))
        segment.index_ids = index_ids
        self._forget_plans(segment)
        if self._segments.get(entry.segment_id) is segment:
            self._count_vectors(_vector_bytes(entry) - _vector_bytes(segment.entry))
        segment.entry = replace(segment.entry, indexes=entry.indexes, vectors=entry.vectors, texts=entry.texts)
        needed = {*entry.data_files, *(one.file for one in entry.indexes)}
        files.drop([file for file in files.all if file.ref not in needed])

    def _index_file(
        self, segment: SealedSegment, files: CachedSegmentFiles, index: IndexFile, in_memory: bool
    ) -> CachedFile[Any]:
        """Register an index file.

        `in_memory` copies it into process memory, except the parts read from disk on demand.
        """
        kind, run_io = index.resolved_type, self._runtime.compute.run_io
        is_on_disk = not is_scalar(kind) and is_disk_index(kind)
        in_memory = in_memory and (is_on_disk or self._has_memory(index.file))

        vectors = segment.unverified_column(index.field_id)
        vector_file = segment.entry.vectors.get(index.field_id)

        async def opened(data: memoryview) -> VectorIndex | ScalarIndex:
            # Off the event loop, because the first call imports a library.
            if is_on_disk:
                local = await open_local(self._runtime, self._objects, index.file)
                return await run_io(load_index, data, local, in_memory)
            data = await run_io(copy_to_heap, data) if in_memory else data
            loaded = await (run_io(load_scalar, kind, data) if is_scalar(kind) else run_io(load_index, data))
            if isinstance(loaded, KernelSearchable) and vectors is not None and vector_file is not None:
                # The graph kernel may read any vector. Reading the file keeps its pages out of the process's memory.
                await verify_file(self._runtime, self._objects, vector_file)
                vectors.verifier.mark_verified()
            return loaded

        def opened_lazily(data: memoryview, verifier: BlockVerifier) -> Awaitable[VectorIndex | ScalarIndex]:
            return run_io(load_unverified, data, verifier.verify)

        lazily = opened_lazily if has_plain_lists(kind) and not in_memory else None
        return files.add(index.file, opened, stays=in_memory and not is_on_disk, open_lazily=lazily)

    def _has_memory(self, file: FileRef | None) -> bool:
        """Return whether the file fits in the budget for files read into memory."""
        needed = self._file_cache.copied_bytes + (0 if file is None else file.size_bytes)
        return not self._process_bytes_max or needed <= self._process_bytes_max // IN_MEMORY_SHARE

    async def _build_interim_indexes(
        self, segment: SealedSegment, files: CachedSegmentFiles, metrics: Mapping[int, str]
    ) -> None:
        """Give large unindexed fields an interim index, and fields whose index is not resident quantized vectors.

        Until this returns, the growing rows or the segments that this one replaces serve the searches.
        """
        for field_id, metric in metrics.items():
            built = segment.indexes.get(field_id)
            if built is not None and not self._file_cache.is_limited:
                segment.interim.forget(field_id)
                self._interims.forget_field(segment.entry.segment_id, field_id)
            elif built is not None:
                self._interims.forget_field(segment.entry.segment_id, field_id)
                if built.value is None:
                    await self._code(segment, files, field_id, Metric(metric))
            elif self._has_interims and field_id in segment.entry.vectors and segment.deleted_count < segment.row_count:
                size_bytes = segment.entry.vectors[field_id].size_bytes
                if self._interims.admit(segment.entry.segment_id, field_id, size_bytes):
                    await files.read(partial(self._build_interim, segment, field_id, Metric(metric)))

    async def _build_interim(self, segment: SealedSegment, field_id: int, metric: Metric) -> None:
        vectors = segment.vectors(field_id)
        memory, scratch = self._runtime.memory, VECTOR_BUILD_SCRATCH_BYTES
        if segment.interim.wants(field_id, vectors, metric) and not memory.free_space(scratch, BACKGROUND_SHARE):
            self._interims.forget_field(segment.entry.segment_id, field_id)  # The segment is scanned instead.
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
        for segment_id, segment in list(self._segments.items()):
            for index in segment.entry.indexes:
                near = segment.indexes.get(index.field_id)
                if not isinstance(near, CachedFile) or segment_id not in self._files:
                    continue
                if near.miss_count >= MISSES_MIN:
                    near.miss_count = 0
                    await self._code(segment, self._files[segment_id], index.field_id, Metric(index.metric_type))
                if segment.can_search_without_index(index.field_id):
                    done_without.append(near)
        while await self._file_cache.prefetch_hottest(done_without):
            pass

    def _improve_soon(self) -> None:
        """Start `_improve` in the background after a read, rate-limited. Failures are retried after a later read."""
        now_s = self._runtime.clock.monotonic_s()
        if now_s - self._improved_s >= IMPROVE_S and (self._improving is None or self._improving.done()):
            self._improved_s = now_s
            self._improving = self._runtime.tasks.spawn(self._try(self._improve), name="files of segments")

    async def _try(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run optional background work, giving up if the store fails or the thread pools are full."""
        # A read that needs a damaged file reports it.
        with (
            suppress(CorruptedError, UnforeseenError),
            suppress_transient(),
            isolate_errors(self._runtime.tasks, "prefetching"),
        ):
            await work()

    async def scrub(self, segment_id: int, bytes_per_s: int) -> None:
        files = self._files.get(segment_id)
        for file in () if files is None else tuple(files.all):
            try:
                if file.value is not None:
                    await verify_file(self._runtime, self._objects, file.ref, bytes_per_s)
            except (CorruptedError, ObjectNotFoundError):
                if file not in file.files.all:
                    continue  # It was replaced or released meanwhile.
                self._unload(segment_id)
                self._execution.masks.forget_segment(segment_id)
                copy = self._objects.local_path(file.ref.key) if self._file_cache.is_limited else None
                if copy is not None:
                    await self._runtime.compute.run_io(self._runtime.files.remove, copy)
                raise

    async def _fold_deletes(self, segment: SealedSegment, manifest: Manifest) -> None:
        is_shared = segment.entry.segment_id in self._segments
        await fold_deletes(self._runtime, self._objects, segment, manifest, is_shared=is_shared)

    async def release(self, segment_ids: tuple[int, ...], coordinator_term: int) -> None:
        self._terms.accept(coordinator_term)
        self._unload(*segment_ids)
        for segment_id in segment_ids:
            self._execution.masks.forget_segment(segment_id)

    def _unload(self, *segment_ids: int) -> None:
        for segment_id in segment_ids:
            segment, files = self._segments.pop(segment_id, None), self._files.pop(segment_id, None)
            self._manifest_versions.pop(segment_id, None)
            self._interims.forget(segment_id)
            if segment is not None:
                self._count_vectors(-_vector_bytes(segment.entry))
                self._forget_plans(segment)
                segment.plans = None
                self._decoded.forget(segment)
            if files is not None:
                files.drop(files.all)
        if self._is_cache_full:
            needed_bytes = sum(file.size_bytes for held in self._files.values() for file in held.all)
            self._is_cache_full = needed_bytes > self._file_cache.bytes_max

    async def apply_deletes(self, deletes: DeleteRange, segment_ids: tuple[int, ...]) -> None:
        columns = Deletes(deletes.keys, deletes.timestamps, deletes.partition_ids)
        candidates = set(segment_ids if deletes.candidate_ids is None else deletes.candidate_ids)
        for segment_id in segment_ids:
            segment = self._segments.get(segment_id)
            if segment is None or not deletes.after <= segment.deletes_through < deletes.through:
                continue  # They would leave a gap, or are already applied.
            if segment_id in candidates:
                apply = partial(apply_deletes, self._runtime.compute, segment, columns, deletes.through)
                await self._files[segment_id].read(apply)
            else:
                segment.deletes_through = deletes.through

    async def key_filter(self, segment_id: int) -> np.ndarray:
        segment = self._segments.get(segment_id)
        if segment is None:
            raise SegmentNotFoundError(segment_id)
        return await self._runtime.compute.run_io(segment.key_index.filter)

    # --- reading ----------------------------------------------------------------------------------------------------
    async def search(self, read: SegmentRead) -> Hits:
        if read.read.profiled:
            return await with_profile(self._profile(read), self.search(segment_read(read, profiled=False)))
        if read.read.corpus is not None:
            known = await apply_local_idf(read.read, lambda question: self.query(replace(read, read=question)))
            return await self.search(replace(read, read=known))
        vector = read.read.vector
        assert vector is not None
        if vector.params.get(BACKGROUND) and not self._can_hold_vectors(read):
            raise OverloadedError("measuring recall would evict data from memory or the cache")
        parts: Sequence[Hits]
        if vector.node_chain is None:
            parts = await self._run_reads(read)
        else:
            # A node-level function chain must run once, on the merged hits of all segments.
            parts = await self._run_reads(
                replace(read, read=replace(read.read, vector=replace(vector, node_chain=None)))
            )
        if len(parts) == 1 and vector.node_chain is None:
            return parts[0]
        return await run_or_offload(self._runtime.compute, merging_us(parts), merged_on_node, parts, vector)

    async def query(self, read: SegmentRead) -> QueryResult:
        if read.read.profiled:
            return await with_profile(self._profile(read), self.query(segment_read(read, profiled=False)))
        parts: Sequence[QueryResult] = await self._run_reads(read)
        if len(parts) == 1:
            return parts[0]
        return await run_or_offload(self._runtime.compute, merging_us(parts), merge_query_results, parts, read.read)

    def _profile(self, read: SegmentRead) -> Span:
        return record_apart("sealed", self._runtime.clock.monotonic_s, segments=len(read.segment_ids))

    async def read_segments(self, reads: SegmentReads) -> tuple[ReadOutcome, ...]:
        return await run_reads_singly(self, reads)

    async def _run_reads(self, read: SegmentRead) -> Sequence[Any]:
        """Return one result for all segments, or one per segment if files are being evicted, so that few are pinned at
        once.
        """
        segments, visibility = self._ready(read), _visibility(read)
        schema, respond = segments[0].schema, self._execution.read

        async def one(segment: SealedSegment) -> Any:
            files = self._files.get(segment.entry.segment_id)
            if files is None:
                raise SegmentNotFoundError(segment.entry.segment_id)
            try:
                return await files.read(lambda: respond([segment], read.read, schema, visibility))
            except ObjectNotFoundError as error:
                # The file is gone from the store: the segment was replaced and released.
                raise SegmentNotFoundError(segment.entry.segment_id, prefix=error.message) from error
            finally:
                self._note_decoded(segment)
                if self._segments.get(segment.entry.segment_id) is segment:
                    self._update_plan_caching(segment)

        if self._file_cache.is_limited:
            self._improve_soon()
        if _share_one_plan(segments):
            with suppress(*NOT_RESIDENT):  # a file that is opened on first use
                found = await respond(segments, read.read, schema, visibility)
                self._note_decoded(*segments)
                return [found]
        return await self._lanes.each(segments, one)

    def plan_read(self, read: SegmentRead, filter_: Filter, visibility: Visibility) -> FilteredPlan[Any] | None:
        """Return the plan that `search` or `query` would run, for a delegator in this process to run it.

        Return None if they would have to do anything else first, or would fail.
        """
        shard_read, vector = read.read, read.read.vector
        if shard_read.corpus is not None or (vector is not None and BACKGROUND in vector.params):
            return None
        try:
            segments = self._ready(read)
        except (SegmentNotFoundError, DeletesBehindError, SchemaChangedError):
            return None
        if not _share_one_plan(segments):
            return None
        plan = self._execution.plan(segments, shard_read, segments[0].schema, filter_, visibility)
        if (
            vector is None
            or shard_read.filter
            or shard_read.policy
            or shard_read.output_field_ids
            or shard_read.expiry is not None
        ):
            plan.on_done = partial(self._note_decoded, *segments)
        return plan

    def _plan_prepared(self, request: SegmentRead) -> FilteredPlan[Any] | None:
        """Like `plan_read`, for a delegator in another process."""
        read, first = request.read, self._segments.get(request.segment_ids[0])
        if first is None or first.schema.version != request.schema_version:
            return None
        filter_ = parse_filter(read.filter, first.schema, read.templates, read.timezone, read.casts)
        return self.plan_read(request, filter_, _visibility(request))

    def _forget_plans(self, segment: SealedSegment) -> None:
        """Drop the cached plans that may reference the segment's indexes."""
        self.read_prepared.forget_plans()
        self._execution.masks.forget_plans()
        if segment.plans:
            segment.plans.clear()

    def _update_plan_caching(self, segment: SealedSegment) -> None:
        """Let a segment cache plans and be read inline, unless a limited cache has to see each use of its files.

        That is so while an index waits to be fetched, and once it evicts files, which a plan would keep mapped.
        """
        is_resident = not self._is_cache_full and all(index.value is not None for index in segment.indexes.values())
        if is_resident or not self._file_cache.is_limited:
            segment.plans = {} if segment.plans is None else segment.plans
        elif segment.plans is not None:
            self._forget_plans(segment)
            segment.plans = None

    def _stop_caching_plans(self) -> None:
        if not self._is_cache_full:
            self._is_cache_full = True
            for segment in self._segments.values():
                self._update_plan_caching(segment)

    def _count_vectors(self, added_bytes: int) -> None:
        """Account for vector files, and have searches planned again if the total has crossed the memory limit."""
        self._vector_bytes += added_bytes
        exceeds = 0 < self._process_bytes_max < self._vector_bytes
        if exceeds != self._execution.vectors_exceed_memory:
            self._execution.vectors_exceed_memory = exceeds
            for segment in self._segments.values():
                self._forget_plans(segment)

    def _can_hold_vectors(self, read: SegmentRead) -> bool:
        """Return whether an exact search can read the raw vectors without displacing what other reads use."""
        held = (self._files[one] for one in read.segment_ids if one in self._files)
        missing_bytes = sum(file.size_bytes for files in held for file in files.all if file.value is None)
        fits_cache = self._file_cache.resident_bytes + missing_bytes <= self._file_cache.bytes_max
        return fits_cache and not 0 < self._process_bytes_max < RAW_VECTORS_SHARE * self._vector_bytes

    def _note_decoded(self, *segments: SealedSegment) -> None:
        """Account for the segments' decoded columns after a read, unless they were released meanwhile."""
        for segment in segments:
            if self._segments.get(segment.entry.segment_id) is segment:
                self._decoded.note(segment)

    def _ready(self, read: SegmentRead) -> list[SealedSegment]:
        through = read.deletes_through
        segments = []
        for segment_id in read.segment_ids:
            segment = self._segments.get(segment_id)
            if segment is None:
                raise SegmentNotFoundError(segment_id)
            if segment.deletes_through < through:
                raise DeletesBehindError(f"segment {segment_id} has deletes through {segment.deletes_through}")
            if segment.schema.version < read.schema_version:
                raise DeletesBehindError(f"segment {segment_id} has schema version {segment.schema.version}")
            if segment.schema.version > read.schema_version:
                # The read's field names may refer to other fields in this schema.
                raise SchemaChangedError(segment.schema.name)
            segments.append(segment)
        if segments:
            self._files[read.segment_ids[0]].was_read = True
        return segments

    def _loading_collections(self) -> tuple[int, ...]:
        """Return the ids of the collections of which a segment is being loaded, or has just been."""
        since_s = self._runtime.clock.monotonic_s() - LOADING_PAUSE_S_MAX
        opening = {files.collection_id for one, files in self._files.items() if one not in self._segments}
        return tuple(sorted(opening.union(one for one, at_s in self._loaded_s.items() if at_s >= since_s)))

    async def status(self) -> NodeStatus:
        return NodeStatus(
            segments={segment_id: segment.deletes_through for segment_id, segment in self._segments.items()},
            indexes={segment_id: segment.index_ids for segment_id, segment in self._segments.items()},
            sizes={segment_id: segment.entry.size_bytes for segment_id, segment in self._segments.items()},
            memory_bytes=sum(footprint(segment.entry) for segment in self._segments.values()),
            memory_bytes_max=self._memory_bytes_max,
            deleted={one: count for one, segment in self._segments.items() if (count := segment.deleted_count)},
            loading=self._loading_collections(),
        )


def _vector_bytes(entry: SegmentEntry) -> int:
    return sum(file.size_bytes for file in entry.vectors.values())


def _warmups(entry: SegmentEntry, load: SegmentLoad) -> Mapping[FileRef, Warmup]:
    """Return the warmup policy of each of the segment's files. Scalar fields, except texts, share one file."""
    sharing = (field for field in load.schema.fields if not field.data_type.is_vector)
    scalars = [field.field_id for field in sharing if field.field_id not in entry.texts]
    soonest = min((load.field_warmup.get(one, Warmup.SYNC) for one in scalars), key=list(Warmup).index)
    found: dict[FileRef, Warmup] = {entry.scalars: soonest}
    found |= {file: load.field_warmup.get(field_id, Warmup.DISABLE) for field_id, file in entry.vectors.items()}
    for field_id, texts in entry.texts.items():
        found |= {one.file: load.field_warmup.get(field_id, Warmup.DISABLE) for one in texts}
    return found | {one.file: load.index_warmup.get(one.index_id, Warmup.SYNC) for one in entry.indexes}


def _share_one_plan(segments: Sequence[SealedSegment]) -> bool:
    """Return whether the segments can be read together, because none is expected to fetch a file first."""
    return None not in map(_PLANS, segments) and not any(map(_TEXT_FILES, segments))


def _visibility(read: SegmentRead) -> Visibility:
    request = read.read
    return Visibility(request.at_timestamp, request.partition_ids, request.dropped_partition_ids, request.expire_before)
