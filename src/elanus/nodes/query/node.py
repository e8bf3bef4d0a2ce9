"""The query node: loads sealed segments into `loaded_segments`, and has `sealed_reader` read them.

It tracks which sealed segments are loaded, which of their files are resident (`segment.cache.file_cache`), and the WAL
position through which each segment's deletes are applied. It has no durable state: everything comes from the object
store and the delegators.

Invariants:

- A segment is listed only once its keys can be searched and it has the deletes of the manifest it was loaded with.
- Bytes are verified before they are used: a large file with block checksums by block, and others when they are
  opened. Until a collection is first read, its large indexes are opened only by the reads that need them.
- A range of deletes is applied only if it starts at or below the segment's position; a later one would leave a gap.
- A read is served only if every segment it names is listed and has reached the read's position.
- All state changes happen on the event loop, between awaits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

import numpy as np

from elanus.base.cache_miss import CacheMissError
from elanus.base.errors import CorruptedError, UnavailableError
from elanus.base.lru import LruCache
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import LoopBudget
from elanus.base.runtime.tasks import run_concurrently
from elanus.expr import Filter
from elanus.index.registry import is_readable, is_scalar
from elanus.model.errors import SegmentNotFoundError
from elanus.model.reads import Hits, QueryResult
from elanus.model.segment import Manifest, SegmentEntry
from elanus.nodes.cluster.term_fence import HighestTerm
from elanus.nodes.crash_journal import CrashJournal
from elanus.nodes.protocols.contracts import DeleteRange, NodeStatus, SegmentLoad, SegmentRead
from elanus.nodes.protocols.local_segments import LocalSegments
from elanus.nodes.protocols.reads import ReadOutcome, SegmentReads, run_reads_singly
from elanus.nodes.query.index_files import IndexFiles
from elanus.nodes.query.interim_indexes import InterimIndexes
from elanus.nodes.query.loaded_segments import LoadedSegments
from elanus.nodes.query.sealed_reader import SealedReader
from elanus.nodes.query.warmup import Outage, Warmer
from elanus.objects.cache import CachedObjectStore
from elanus.objects.store import ObjectNotFoundError, ObjectStore
from elanus.search.execute import SegmentExecutor
from elanus.search.pending import StartedRead
from elanus.segment.cache.file_uses import describe_uses
from elanus.segment.cache.files import CachedSegmentFiles
from elanus.segment.deletes import Deletes
from elanus.segment.formats.storage import apply_deletes, fold_deletes, load_segment
from elanus.segment.growing import GrowingReader
from elanus.segment.memory_estimate import footprint
from elanus.segment.reader import Visibility
from elanus.segment.sealed import BuiltScalar, SealedSegment

LOADS_AT_ONCE: Final = 4
"""The most segments that one load opens concurrently, since their files come over the network."""
FAILOVER_LOADS_AT_ONCE: Final = 32
"""The most segments that one load request opens concurrently when this node takes over from a failed one.

Such a load waits only for the footers of the segments' files.
"""
REPORTED_FILES_MAX: Final = 16_384
"""The most files that the node names when asked what its disk cache holds. It names the largest."""
LOADING_COLLECTIONS_MAX: Final = 256
"""The most collections for which the time of the last segment load is remembered."""
LOADING_PAUSE_S_MAX: Final = 5.0
"""The seconds for which a collection still counts as loading after a segment was added, since more may follow."""


class QueryNode(LocalSegments):
    """Loads sealed segments, applies deletes to them, and serves their reads. Implements `contracts.Query`."""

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
        """Create a query node that has no segments loaded.

        `memory_bytes_max` is the capacity that the node reports, for deciding where segments are placed (0: no limit).
        `process_bytes_max` is the process's memory limit, or 0 if unknown. With `interim_indexes`, a large segment gets
        a temporary index until its real one is built.
        """
        self._memory_bytes_max = memory_bytes_max
        self._runtime = runtime
        self._objects = objects
        self._loaded = LoadedSegments(runtime, objects, execution, process_bytes_max)
        self._loaded.bundles.has_codes = interim_indexes
        self._interim_indexes = InterimIndexes(runtime, self._loaded, enabled=interim_indexes)
        self._index_files = IndexFiles(runtime, objects, self._loaded)
        self.warn_of_indexes = self._index_files.warn_of_failures
        self.page_cache = self._loaded.page_cache
        self._warmer = Warmer(runtime, self._loaded, self._interim_indexes, self._index_files)
        self._reader = SealedReader(runtime, execution, self._loaded, self._interim_indexes.improve_soon)
        self._loading: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        """Per-segment locks, which exist only while a load holds or awaits them."""
        self._loaded_s = LruCache[int, float](LOADING_COLLECTIONS_MAX)
        """When a segment was last added, by collection id."""
        self._terms = HighestTerm()
        self.crashes = crashes or CrashJournal(runtime)

    @property
    def held(self) -> tuple[int, ...]:
        """The sorted ids of the loaded segments."""
        return tuple(sorted(self._loaded.segments))

    # --- loading ----------------------------------------------------------------------------------------------------
    async def load(self, load: SegmentLoad) -> None:
        self._terms.accept(load.coordinator_term)
        entries = load.manifest.segments
        outage = self._warmer.begin(load)
        at_once = FAILOVER_LOADS_AT_ONCE if outage.done() else LOADS_AT_ONCE
        for start in range(0, len(entries), at_once):
            loads = [self._load(entry, load, outage) for entry in entries[start : start + at_once]]
            failed = [error for error in await asyncio.gather(*loads, return_exceptions=True) if error is not None]
            if failed:
                raise failed[0]

    async def _load(self, entry: SegmentEntry, load: SegmentLoad, outage: Outage) -> None:
        segment_id = entry.segment_id
        async with self._loading.setdefault(segment_id, asyncio.Lock()), self._journaled(entry, load):
            loaded = self._loaded.segments.get(segment_id)
            self._loaded.manifest_versions.pop(segment_id, None)
            files = self._loaded.files.setdefault(
                segment_id, CachedSegmentFiles(self._loaded.file_cache, load.manifest.collection_id)
            )
            try:
                in_memory = [
                    field_id
                    for field_id in load.in_memory_fields
                    if self._loaded.has_memory(entry.vectors.get(field_id))
                ]
                segment = loaded or await load_segment(
                    self._runtime, self._objects, files, entry, load.schema, in_memory
                )
                await self._bring_up_to_date(segment, files, entry, load, outage)
                if self._loaded.files.get(segment_id) is not files:
                    raise UnavailableError(f"segment {segment_id} was released while it was being loaded")
                self._loaded.publish(segment, load.manifest.version)
                if loaded is None:
                    self._loaded_s.put(files.collection_id, self._runtime.clock.monotonic_s())
            finally:
                if segment_id not in self._loaded.segments:
                    self._warmer.forget(segment_id)
                    self._loaded.files.pop(segment_id, None)
                    self._loaded.interims.forget(segment_id)
                    files.drop(files.all)

    async def advance(self, load: SegmentLoad, segment_ids: tuple[int, ...], since_version: int) -> tuple[int, ...]:
        self._terms.accept(load.coordinator_term)
        outage = self._warmer.begin(load)
        missed = set(segment_ids)

        async def advance_one(segment_id: int) -> None:
            async with self._loading.setdefault(segment_id, asyncio.Lock()):
                if self._loaded.manifest_versions.get(segment_id) == since_version:
                    segment = self._loaded.segments[segment_id]
                    files = self._loaded.files[segment_id]
                    await self._bring_up_to_date(segment, files, segment.entry, load, outage)
                    if self._loaded.files.get(segment_id) is files:
                        self._loaded.manifest_versions[segment_id] = load.manifest.version
                        missed.discard(segment_id)

        await run_concurrently([partial(advance_one, segment_id) for segment_id in segment_ids], LOADS_AT_ONCE)
        return tuple(sorted(missed))

    def _journaled(self, entry: SegmentEntry, load: SegmentLoad) -> AbstractAsyncContextManager[None]:
        """Return a context that records the load in the crash journal, so that a crash can be attributed to it.

        A load that only adds deletes opens no files, and is not recorded.
        """
        loaded = self._loaded.segments.get(entry.segment_id)
        if loaded is not None and loaded.entry.indexes == entry.indexes:
            return nullcontext()
        subject = f"load {load.load_id} of segment {entry.segment_id}"
        return self.crashes.running((subject,), "release the collection and load it to try again")

    async def _bring_up_to_date(
        self, segment: SealedSegment, files: CachedSegmentFiles, entry: SegmentEntry, load: SegmentLoad, outage: Outage
    ) -> None:
        segment.extend_schema(load.schema)
        has_new_files = entry.segment_id not in self._loaded.segments or not _has_files(segment, entry)
        if has_new_files:
            await self._load_indexes(segment, files, entry, load, outage)
        await files.read(lambda: self._fold_deletes(segment, load.manifest))
        await self._warmer.finish(segment, files, load, outage, has_new_files=has_new_files)

    async def _load_indexes(
        self, segment: SealedSegment, files: CachedSegmentFiles, entry: SegmentEntry, load: SegmentLoad, outage: Outage
    ) -> None:
        """Replace the segment's indexes with those that `entry` lists, after prefetching their files.

        Searches use the old indexes until then. The future `outage` completes in a failover, which ends the wait for
        the files.
        """
        files_by_ref = {file.ref: file for file in files.all}
        readable = [index for index in entry.indexes if is_readable(index)]
        # Fields with an unreadable index are scanned until the coordinator has it rebuilt.
        opened = [
            (
                index,
                files_by_ref.get(index.file)
                or self._index_files.add(segment, files, index, index.index_id in load.in_memory),
            )
            for index in readable
        ]
        await self._warmer.warm(files, entry, load, outage)
        segment.indexes = {index.field_id: cached for index, cached in opened if not is_scalar(index.resolved_type)}
        segment.scalar_indexes = tuple(
            BuiltScalar(index, cached)
            for index, cached in opened
            if is_scalar(index.resolved_type) or index.match_field_id
        )
        segment.index_ids = tuple(sorted(index.index_id for index in entry.indexes))
        self._loaded.adopt_files(segment, entry)
        needed = {*entry.data_files, *(index.file for index in entry.indexes)}
        files.drop([file for file in files.all if file.ref not in needed])
        describe_uses(files.all, entry, load.schema)

    async def scrub(self, segment_id: int, bytes_per_s: int) -> None:
        files = self._loaded.files.get(segment_id)
        for file in () if files is None else tuple(files.all):
            try:
                if file.value is not None:
                    await self._loaded.file_cache.scrub(file, bytes_per_s)
            except CorruptedError, ObjectNotFoundError:
                if file not in file.files.all:
                    continue  # It was replaced or released meanwhile.
                self._warmer.forget(segment_id)
                self._loaded.unload(segment_id)
                raise

    async def _fold_deletes(self, segment: SealedSegment, manifest: Manifest) -> None:
        is_shared = segment.entry.segment_id in self._loaded.segments
        await fold_deletes(self._runtime, self._objects, segment, manifest, is_shared=is_shared)

    async def release(self, segment_ids: tuple[int, ...], coordinator_term: int) -> None:
        self._terms.accept(coordinator_term)
        self._warmer.forget(*segment_ids)
        self._loaded.unload(*segment_ids)

    async def apply_deletes(self, deletes: DeleteRange, segment_ids: tuple[int, ...]) -> None:
        columns = Deletes(deletes.keys, deletes.timestamps, deletes.partition_ids, deletes.read_timestamps)
        for segment in self._find_undeleted(deletes, segment_ids):
            apply = partial(apply_deletes, self._runtime.compute, segment, columns, deletes.through)
            await self._loaded.files[segment.entry.segment_id].read(apply)

    def apply_deletes_now(self, deletes: DeleteRange, segment_ids: Iterable[int], budget: LoopBudget) -> bool:
        columns = Deletes(deletes.keys, deletes.timestamps, deletes.partition_ids, deletes.read_timestamps)
        for segment in self._find_undeleted(deletes, segment_ids):
            if not segment.is_resident or not budget.covers(segment.estimate_deletes_us(columns)):
                return False
            try:
                segment.apply_deletes(columns, deletes.through)
            except CacheMissError:
                return False
        return True

    def _find_undeleted(self, deletes: DeleteRange, segment_ids: Iterable[int]) -> Iterator[SealedSegment]:
        """Yield those of the segments to which a batch of deletes must be applied.

        A segment is skipped if it already has this batch, or still lacks an earlier one. A segment that holds none of
        the deleted keys is marked as up to date instead of being yielded.
        """
        candidates = None if deletes.candidate_ids is None else set(deletes.candidate_ids)
        for segment_id in segment_ids:
            segment = self._loaded.segments.get(segment_id)
            if segment is None or not deletes.after <= segment.deletes_through < deletes.through:
                continue  # They would leave a gap, or are already applied.
            if candidates is None or segment_id in candidates:
                yield segment
            else:
                segment.deletes_through = deletes.through

    async def key_filter(self, segment_id: int) -> np.ndarray:
        segment = self._loaded.segments.get(segment_id)
        if segment is None:
            raise SegmentNotFoundError(segment_id)
        copy_filter = partial(self._runtime.compute.run_io, lambda: segment.key_index.filter().copy())
        return await self._loaded.files[segment_id].read(copy_filter)

    # --- reading ----------------------------------------------------------------------------------------------------
    def start_read(
        self,
        read: SegmentRead,
        filter_: Filter,
        visibility: Visibility,
        budget: LoopBudget,
        growing: Sequence[GrowingReader] = (),
    ) -> StartedRead:
        return self._reader.start(read, filter_, visibility, budget, "sealed", growing)

    async def search(self, read: SegmentRead) -> Hits:
        hits = await self._reader.read(read)
        assert isinstance(hits, Hits)
        return hits

    async def query(self, read: SegmentRead) -> QueryResult:
        result = await self._reader.read(read)
        assert isinstance(result, QueryResult)
        return result

    async def read_segments(self, reads: SegmentReads) -> tuple[ReadOutcome, ...]:
        return await run_reads_singly(self, reads)

    # --- status -----------------------------------------------------------------------------------------------------
    def _loading_collections(self) -> tuple[int, ...]:
        """Return the ids of the collections of which a segment is being loaded, or has just been."""
        since_s = self._runtime.clock.monotonic_s() - LOADING_PAUSE_S_MAX
        opening = {
            files.collection_id
            for segment_id, files in self._loaded.files.items()
            if segment_id not in self._loaded.segments
        }
        return tuple(
            sorted(opening.union(collection_id for collection_id, at_s in self._loaded_s.items() if at_s >= since_s))
        )

    async def list_cached_files(self) -> tuple[int, ...]:
        if not isinstance(self._objects, CachedObjectStore):
            return ()
        return self._objects.list_fingerprints(REPORTED_FILES_MAX)

    async def status(self) -> NodeStatus:
        file_cache = self._loaded.file_cache
        code_bytes, graph_bytes = self._warmer.graph_bytes() if file_cache.is_limited else (0, 0)
        return NodeStatus(
            segments={segment_id: segment.deletes_through for segment_id, segment in self._loaded.segments.items()},
            indexes={segment_id: segment.index_ids for segment_id, segment in self._loaded.segments.items()},
            sizes={segment_id: segment.entry.size_bytes for segment_id, segment in self._loaded.segments.items()},
            memory_bytes=sum(footprint(segment.entry) for segment in self._loaded.segments.values()),
            memory_bytes_max=self._memory_bytes_max,
            deleted={
                segment_id: count
                for segment_id, segment in self._loaded.segments.items()
                if (count := segment.deleted_count)
            },
            cold_bytes=self._warmer.cold_bytes(),
            loading=self._loading_collections(),
            is_beyond_memory=self._loaded.is_beyond_memory,
            fetched_cold_bytes=self._warmer.fetched_cold_bytes(),
            warm_bytes=self._warmer.warm_bytes(),
            code_bytes=code_bytes,
            graph_bytes=graph_bytes,
            cache_bytes_max=int(file_cache.bytes_max) if file_cache.is_limited else 0,
        )


def _has_files(segment: SealedSegment, entry: SegmentEntry) -> bool:
    return entry.indexes == segment.entry.indexes and entry.data_files == segment.entry.data_files
