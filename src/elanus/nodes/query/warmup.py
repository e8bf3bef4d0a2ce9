"""Warmup: fetches a loaded segment's files ahead of its reads, as the `warmup` properties say.

With a disk cache, warmup runs in the background. A load waits for the `sync` files of a new segment or index, because
other segments or the old index serve those rows meanwhile. During a failover some rows are not served at all, so all
loads of that collection stop waiting. A segment that is being moved here goes on waiting, unless it has lost its node.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

from elanus.base.errors import UnavailableError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.tasks import create_detached_future, settle
from elanus.index.scalars.default_indexes import is_default_index
from elanus.model.index import Warmup
from elanus.model.segment import FileRef, SegmentEntry
from elanus.model.types import Metric
from elanus.nodes.protocols.contracts import SegmentLoad
from elanus.nodes.query.index_files import IndexFiles
from elanus.nodes.query.interim_indexes import InterimIndexes, try_prefetch
from elanus.nodes.query.loaded_segments import LoadedSegments
from elanus.segment.cache.eviction import RESERVED_SHARE
from elanus.segment.cache.file_warmup import default_index_files, file_warmups
from elanus.segment.cache.files import CachedFile, CachedSegmentFiles
from elanus.segment.memory_estimate import file_footprints
from elanus.segment.sealed import SealedSegment

DEFERRED_BYTES_MIN: Final = 16 * MIB
"""The size, in bytes, from which an index file is opened by its first search instead of when it is loaded.

This applies only while the file's collection has not been read yet.
"""
BACKGROUND_SEGMENTS_MAX: Final = 4
"""The most segments that are warmed up concurrently in the background."""

type _Step = Callable[[], Awaitable[None]]
type Outage = asyncio.Future[None]
"""A future that completes when a failover begins, at which a load must stop waiting for warmup."""


class Warmer:
    """Prefetches the files of a query node's segments ahead of reads, as their `warmup` settings say."""

    def __init__(
        self,
        runtime: Runtime,
        loaded: LoadedSegments,
        interim_indexes: InterimIndexes,
        index_files: IndexFiles,
    ) -> None:
        self._runtime = runtime
        self._loaded = loaded
        self._interim_indexes = interim_indexes
        self._index_files = index_files
        self._outages: WeakValueDictionary[int, Outage] = WeakValueDictionary()
        """By collection id, the future that ends the loads' wait for warmup. It exists while a load is in flight."""
        self._move_outages: WeakValueDictionary[int, Outage] = WeakValueDictionary()
        """By segment id, the future that ends the wait for warmup of a segment that is being moved to this node."""
        self._background_slots = asyncio.Semaphore(BACKGROUND_SEGMENTS_MAX)
        self._jobs: dict[int, Job] = {}
        """The background warmups, by segment id."""
        self._cold_files: dict[int, list[CachedFile[Any]]] = {}
        """The files whose warmup is disabled, by segment id."""

    def begin(self, load: SegmentLoad) -> Outage:
        """Return a future that completes if a failover begins, so that `load` stops waiting for files to be prefetched.

        All loads of a collection share one future. A load that moves a segment between nodes has its own.

        If `load` is itself a failover, and a disk cache can fetch data on demand, this call completes the collection's
        future. It also completes those of any moves of the same segments. Searches can thus resume at once.
        """
        collection_id = load.manifest.collection_id
        if load.is_move:
            return self._move_outages.setdefault(load.manifest.segments[0].segment_id, create_detached_future())
        outage = self._outages.setdefault(collection_id, create_detached_future())
        if load.is_failover and self._loaded.file_cache.is_limited:
            settle(self._outages.pop(collection_id), None)
            for entry in load.manifest.segments:
                if (move_outage := self._move_outages.pop(entry.segment_id, None)) is not None:
                    settle(move_outage, None)
        return outage

    async def warm(self, files: CachedSegmentFiles, entry: SegmentEntry, load: SegmentLoad, outage: Outage) -> None:
        """Fetch the segment's files whose warmup policy is `sync`, and enough of its other indexes to open them.

        With a disk cache, return early once a failover completes the future `outage`.
        """
        await self._run_until(outage, partial(self._fetch_sync_files, files, entry, load))

    async def finish(
        self,
        segment: SealedSegment,
        files: CachedSegmentFiles,
        load: SegmentLoad,
        outage: Outage,
        *,
        has_new_files: bool,
    ) -> None:
        """End a segment's load: build temporary indexes where real ones are missing, and prefetch its remaining files.

        With a size-limited file cache, the prefetching goes on in the background.
        """
        entry = segment.entry
        fetch_sync_files = partial(self._fetch_sync_files, files, entry, load)
        build_interims = partial(self._build_interims, segment, files, load)
        if not self._loaded.file_cache.is_limited:
            await fetch_sync_files()
            await build_interims()
            return
        if has_new_files:
            await self._run_until(outage, build_interims)
        if not load.field_warmup:
            return  # A delegator's load, which knows no policies.
        running = self._jobs.get(entry.segment_id)
        if running is not None and not running.done() and not has_new_files:
            return
        steps: list[_Step] = [partial(files.warm, self._due(files, entry, load, Warmup.ASYNC))]
        if outage.done() or not has_new_files:
            steps = [fetch_sync_files, *steps, build_interims]
        self.forget(entry.segment_id)
        work = self._run_in_background(segment, files, steps)
        self._jobs[entry.segment_id] = self._runtime.tasks.spawn(work, name=f"warmup of segment {entry.segment_id}")
        self._cold_files[entry.segment_id] = list(self._due(files, entry, load, Warmup.DISABLE))

    def cold_bytes(self) -> int:
        """Estimate the bytes of memory needed to fetch the rest of all files that are set not to be prefetched."""
        return int(sum(absent_bytes for _, absent_bytes, _ in self._measure_cold_files()))

    def fetched_cold_bytes(self) -> dict[int, int]:
        """Return, by segment id, the estimated bytes of memory taken by data that reads have fetched on demand.

        Only files that are configured not to be prefetched (warmup disabled) count.
        """
        fetched = Counter[int]()
        for segment_id, _, present_bytes in self._measure_cold_files():
            fetched[segment_id] += int(present_bytes)
        return dict(+fetched)

    def warm_bytes(self) -> int:
        """Return the total size, in bytes, of the loaded segments' evictable files whose warmup is not disabled."""
        total_bytes = 0
        for segment_id, cold_files in self._cold_files.items():
            if segment_id in self._loaded.segments:
                files = self._loaded.files[segment_id].all
                total_bytes += sum(file.size_bytes for file in files if file.may_leave and file not in cold_files)
        return total_bytes

    def graph_bytes(self) -> tuple[int, int]:
        """Return the cache that the loaded graphs need to be searched by (their codes alone, their whole files)."""
        graphs = [file for files in self._loaded.files.values() for file in files.all if file.code_bytes]
        code_bytes = sum(min(file.code_bytes, file.size_bytes) for file in graphs)
        graph_bytes = sum(file.size_bytes for file in graphs)
        return round(code_bytes / (1 - RESERVED_SHARE)), round(graph_bytes / (1 - RESERVED_SHARE))

    def _measure_cold_files(self) -> Iterator[tuple[int, float, float]]:
        """Yield (segment id, unfetched bytes, fetched bytes) for each file that is configured not to be prefetched.

        The two sizes add up to the memory that the whole file is estimated to need, not to its size on disk.
        """
        for segment_id in self._cold_files.keys() & self._loaded.segments.keys():
            footprints = dict(file_footprints(self._loaded.segments[segment_id].entry))
            for file in self._cold_files[segment_id]:
                size_bytes = footprints.get(file.ref, 0)
                absent_bytes = size_bytes * file.absent_bytes / file.size_bytes
                yield segment_id, absent_bytes, size_bytes - absent_bytes

    def forget(self, *segment_ids: int) -> None:
        """Stop the background warmup of these segments."""
        for segment_id in segment_ids:
            self._cold_files.pop(segment_id, None)
            if (job := self._jobs.pop(segment_id, None)) is not None:
                job.cancel()

    async def _run_until(self, outage: Outage, work: _Step) -> None:
        """Run `work`, and cancel it if the future `outage` completes first. The blocks that it fetched stay cached."""
        if not self._loaded.file_cache.is_limited:
            await work()
            return
        if outage.done():
            return
        outcome: asyncio.Future[None] = create_detached_future()

        async def run() -> None:
            (failure,) = await asyncio.gather(work(), return_exceptions=True)
            settle(outcome, failure)

        job = self._runtime.tasks.spawn(run(), name="warmup for a load")
        job.call_when_done(lambda: settle(outcome, UnavailableError("the warmup was interrupted")))
        try:
            await asyncio.wait((outcome, outage), return_when=asyncio.FIRST_COMPLETED)
        finally:
            job.cancel()
        if outcome.done():
            outcome.result()

    async def _run_in_background(self, segment: SealedSegment, files: CachedSegmentFiles, steps: list[_Step]) -> None:
        async with self._background_slots:
            for step in steps:
                absent_bytes = _absent_bytes(files)
                await try_prefetch(self._runtime, step)
                if _absent_bytes(files) != absent_bytes:
                    self._loaded.forget_plans(segment)  # Their costs assumed that these blocks were absent.

    async def _fetch_sync_files(self, files: CachedSegmentFiles, entry: SegmentEntry, load: SegmentLoad) -> None:
        indexes = {index.file for index in entry.indexes if not is_default_index(index.index_id)}
        await files.open_sparse([file for file in files.all if file.ref in indexes])
        due = self._due(files, entry, load, Warmup.SYNC)
        await files.warm(sorted(due, key=lambda file: file.ref not in indexes))  # Indexes get the free space first.
        await self._index_files.verify(due)

    async def _build_interims(self, segment: SealedSegment, files: CachedSegmentFiles, load: SegmentLoad) -> None:
        """Build temporary indexes for the segment's vector fields whose real index is not available.

        With a size-limited cache, skip the fields whose index is configured not to be prefetched, because the build
        would fetch their vectors.
        """
        metrics = load.metrics
        if self._loaded.file_cache.is_limited:
            metrics = {field_id: metric for field_id, metric in metrics.items() if field_id not in load.cold_fields}
        await self._interim_indexes.build(segment, files, metrics)

    def _due(
        self, files: CachedSegmentFiles, entry: SegmentEntry, load: SegmentLoad, when: Warmup
    ) -> Sequence[CachedFile[Any]]:
        """Return the segment's files whose prefetch (warmup) setting is `when`: sync, async or disabled.

        If the file cache has no size limit, the settings are ignored, and nearly all files count as sync. The
        exceptions are text files, BM25 vectors that have an index, default scalar indexes, and indexes that are opened
        on first use.
        """
        if not self._loaded.file_cache.is_limited:
            needed = {*entry.data_files, *(index.file for index in entry.indexes)}
            needed -= {*entry.text_files, *self._deferred_indexes(files, entry, load), *default_index_files(entry)}
            needed.difference_update(_indexed_term_vectors(entry))
            return [file for file in files.all if file.ref in needed] if when is Warmup.SYNC else ()
        if not load.field_warmup:
            return []
        warm_index_fields = load.metrics.keys() - set(load.cold_fields)
        is_move = load.is_move and when is Warmup.SYNC
        warmups = file_warmups(
            entry, load.schema, load.field_warmup, load.index_warmup, warm_index_fields, is_move=is_move
        )
        return [file for file in files.all if warmups.get(file.ref) == when]

    def _deferred_indexes(self, files: CachedSegmentFiles, entry: SegmentEntry, load: SegmentLoad) -> list[FileRef]:
        """Return the index files whose opening is left to the first search, which keeps the node's startup short.

        A new index of a collection that is already being read is not among them, so that no search has to wait for it.
        """
        mapped = (index.file for index in entry.indexes if index.index_id not in load.in_memory)
        large = [file for file in mapped if file.size_bytes >= DEFERRED_BYTES_MIN]
        others = self._loaded.files.values() if large else ()
        return (
            []
            if any(other_files.was_read and other_files.collection_id == files.collection_id for other_files in others)
            else large
        )


def _absent_bytes(files: CachedSegmentFiles) -> int:
    return sum(file.absent_bytes for file in files.all)


def _indexed_term_vectors(entry: SegmentEntry) -> list[FileRef]:
    """Return the files of BM25 sparse vectors that no search reads, because their field has an inverted index."""
    indexed_ids = {index.field_id for index in entry.indexes if index.metric_type == Metric.BM25}
    return [file for field_id, file in entry.vectors.items() if field_id in indexed_ids]
