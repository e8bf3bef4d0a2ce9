"""The sealed segments of a query node: their files, the memory that they use, and the lifetime of their cached plans.

A cached plan (a scorer or a field reader) refers to a segment's indexes and keeps its files mapped. So a segment's
plans are dropped when its files change, and none are cached once the file cache has to evict files.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import numpy as np
from msgspec.structs import replace

from elanus.base.process.memory_budget import Consumer
from elanus.base.runtime.interfaces import Runtime
from elanus.index.contract import Bytes
from elanus.index.vectors import Residency
from elanus.model.errors import DeletesBehindError, SchemaChangedError, SegmentNotFoundError
from elanus.model.segment import FileRef, SegmentEntry
from elanus.nodes.protocols.contracts import SegmentRead
from elanus.nodes.query.bundles import BundleCache
from elanus.nodes.query.interim_memory import InterimMemory
from elanus.nodes.query.residency import ResidencyMonitor
from elanus.objects.store import ObjectStore
from elanus.search.execute import SegmentExecutor
from elanus.segment.cache.file_cache import FileCache
from elanus.segment.cache.files import CachedSegmentFiles
from elanus.segment.memory_estimate import search_footprints
from elanus.segment.sealed import SealedSegment

RAW_VECTORS_SHARE: Final = 3
"""Recall is measured only if the raw vectors take at most 1 / RAW_VECTORS_SHARE of the process's memory limit."""
IN_MEMORY_SHARE: Final = 2
"""Files copied into memory may take 1 / IN_MEMORY_SHARE of the process's memory limit. Further files are mapped."""


class LoadedSegments:
    """A query node's sealed segments by id. `segments` are ready for reads; `files` also covers those still loading."""

    def __init__(
        self, runtime: Runtime, objects: ObjectStore, execution: SegmentExecutor, process_bytes_max: int
    ) -> None:
        self.segments: dict[int, SealedSegment] = {}
        self.files: dict[int, CachedSegmentFiles] = {}
        self.manifest_versions: dict[int, int] = {}
        """By segment id, the version of the manifest from which the segment was last loaded."""
        self.file_cache = FileCache(runtime, objects, self._stop_caching_plans)
        self.interims = InterimMemory(process_bytes_max)
        self.graphs = execution.graphs
        self.bundles = BundleCache(runtime, self._pin_files, execution.masks)
        self._execution = execution
        self._is_cache_full = False
        self._process_bytes_max = process_bytes_max
        self.page_cache = ResidencyMonitor(
            runtime,
            self.segments,
            process_bytes_max=process_bytes_max,
            disk_cache_bytes=lambda: self.file_cache.bytes_max,
            on_change=self._apply_residency,
            list_small_parts=self._list_small_parts,
        )
        execution.masks.set_budget(process_bytes_max)
        runtime.memory.track(Consumer.INDEXES, lambda: self.file_cache.copied_bytes + self.interims.total_bytes)

    def publish(self, segment: SealedSegment, manifest_version: int) -> None:
        """Make a loaded segment available to reads, and record the version of the manifest that it was loaded from."""
        segment_id = segment.entry.segment_id
        if segment_id not in self.segments:
            collection_id = self.files[segment_id].collection_id
            self.page_cache.replace_entry(None, segment.entry, collection_id)
            segment.residency = self.page_cache.residency_of(collection_id)
        self.segments[segment_id] = segment
        self.manifest_versions[segment_id] = manifest_version
        self.update_plan_caching(segment)

    def adopt_files(self, segment: SealedSegment, entry: SegmentEntry) -> None:
        """Record that the segment now uses the index, vector and text files that the manifest's `entry` lists."""
        if self.segments.get(entry.segment_id) is segment:
            self.forget_plans(segment)
            self.page_cache.replace_entry(segment.entry, entry, self.files[entry.segment_id].collection_id)
        segment.entry = replace(segment.entry, indexes=entry.indexes, vectors=entry.vectors, texts=entry.texts)

    def unload(self, *segment_ids: int) -> None:
        """Drop these segments with their files, masks and plans."""
        self._execution.masks.forget(*segment_ids)
        for segment_id in segment_ids:
            segment = self.segments.pop(segment_id, None)
            files = self.files.pop(segment_id, None)
            self.manifest_versions.pop(segment_id, None)
            self.interims.forget(segment_id)
            if segment is not None and files is not None:
                self.page_cache.replace_entry(segment.entry, None, files.collection_id)
                segment.is_resident = False
                segment.prepared = {}
                self.bundles.forget(segment)
            if files is not None:
                files.drop(files.all)
        if self._is_cache_full:
            needed_bytes = sum(file.size_bytes for segment_files in self.files.values() for file in segment_files.all)
            self._is_cache_full = needed_bytes > self.file_cache.bytes_max

    def find_ready(self, read: SegmentRead) -> list[SealedSegment]:
        """Return the read's segments. Raises SegmentNotFoundError, DeletesBehindError or SchemaChangedError."""
        through = read.deletes_through
        segments = []
        for segment_id in read.segment_ids:
            segment = self.segments.get(segment_id)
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
            self.files[read.segment_ids[0]].was_read = True
        return segments

    def forget_plans(self, segment: SealedSegment) -> None:
        """Drop the objects that a segment caches to speed up reads, since they refer to its indexes and files."""
        segment.prepared = {}

    def update_plan_caching(self, segment: SealedSegment) -> None:
        """Set `segment.is_resident`: whether the segment may cache search plans and be read on the event loop.

        It always may if the file cache has no size limit. Otherwise it may not while one of its indexes waits to be
        fetched, because the cache must see each use of its files. Nor may it once the cache evicts files, because a
        cached plan would keep them mapped.
        """
        is_resident = not self._is_cache_full and not segment.awaits_index
        if is_resident or not self.file_cache.is_limited:
            segment.is_resident = True
        else:
            segment.is_resident = False
            segment.prepared = {}

    @contextmanager
    def _pin_files(self, segments: Sequence[SealedSegment]) -> Iterator[None]:
        try:
            with self.file_cache.reading([self.files[segment.entry.segment_id] for segment in segments]):
                yield
        finally:
            self.note_decoded(*segments)

    def _stop_caching_plans(self) -> None:
        if not self._is_cache_full:
            self._is_cache_full = True
            for segment in self.segments.values():
                self.update_plan_caching(segment)

    @property
    def is_beyond_memory(self) -> bool:
        """Whether the vectors and their indexes exceed the page cache."""
        return self.page_cache.residency is Residency.DISK

    def is_on_disk(self, collection_id: int) -> bool:
        """Return whether a collection's vectors are left on disk. Those of the smallest ones never are."""
        return self.page_cache.residency_of(collection_id) is Residency.DISK

    def _apply_residency(self) -> None:
        """Tell each segment whether its vectors now fit into memory, and drop its cached plans if that has changed."""
        self._execution.vectors_exceed_memory = self.page_cache.residency is not Residency.MEMORY
        for segment_id, segment in self.segments.items():
            residency = self.page_cache.residency_of(self.files[segment_id].collection_id)
            if segment.residency is not residency:
                segment.residency = residency
                self.forget_plans(segment)

    def _list_small_parts(self) -> list[Bytes]:
        """Return the complete, open files of the small collections' vectors and their indexes."""
        parts = []
        for segment_id, segment in self.segments.items():
            files = self.files[segment_id]
            if files.collection_id in self.page_cache.small_collection_ids:
                # A DISKANN file counts only with its codes.
                searched = {
                    ref for ref, size_bytes in search_footprints(segment.entry) if 2 * size_bytes > ref.size_bytes
                }
                complete = (file for file in files.all if file.ref in searched and not file.absent_bytes)
                parts += [np.frombuffer(file.data, np.uint8) for file in complete if file.data is not None]
        return parts

    def has_memory(self, file: FileRef | None) -> bool:
        """Return whether the file fits in the budget for files read into memory."""
        needed = self.file_cache.copied_bytes + (0 if file is None else file.size_bytes)
        return not self._process_bytes_max or needed <= self._process_bytes_max // IN_MEMORY_SHARE

    def can_hold_vectors(self, read: SegmentRead) -> bool:
        """Return whether an exact search can read the raw vectors without fetching them or displacing other data."""
        vector = read.read.vector
        if vector is not None and self.file_cache.is_limited:
            for segment_id in self.segments.keys() & read.segment_ids:
                ref = self.segments[segment_id].entry.vectors.get(vector.field_id)
                if any(file.absent_bytes for file in self.files[segment_id].all if file.ref == ref):
                    return False
        is_over_budget = 0 < self._process_bytes_max < RAW_VECTORS_SHARE * self.page_cache.vector_bytes
        return not is_over_budget and not self.is_beyond_memory

    def note_decoded(self, *segments: SealedSegment) -> None:
        """Count the memory of the columns that a read has decoded in these segments. Unloaded segments are skipped."""
        for segment in segments:
            if self.segments.get(segment.entry.segment_id) is segment:
                self._execution.masks.note(segment)
