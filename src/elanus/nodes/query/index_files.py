"""Opens the index files of loaded segments, and verifies in the background what a graph's walk may read.

A search verifies only the blocks that it reads. A walk may read any part of its graph and any vector, so until both
files are verified, searches use the graph's cold form, or rescore its candidates one by one. A load verifies the files
that it opens. Those that a search opens, as after a restart, are verified just after it. With a disk cache, fetching
a block verifies it, so none of this is needed.

If the loaded files exceed memory, only a graph's links and the quantized vectors that a walk reads are verified when it
is opened. The rest is verified once the files fit, or at once in one of the smallest collections (`residency`).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from elanus.base.chunked_numpy import copy_to_heap
from elanus.base.errors import CorruptedError, ElanusError
from elanus.base.lru import LruCache
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import gather_all
from elanus.index.contract import ColdForm, VectorIndex
from elanus.index.errors import IndexPluginError
from elanus.index.graphs.cold_graph import ColdGraph
from elanus.index.registry import (
    has_blocks,
    is_disk_index,
    is_scalar,
    load,
    load_scalar,
    open_as_missing,
    open_blocks,
    reads_whole_column,
)
from elanus.index.scalars.contract import ScalarIndex
from elanus.model.columns import Column
from elanus.model.segment import FileRef, IndexFile
from elanus.model.status import StatusWarning
from elanus.nodes.query.loaded_segments import LoadedSegments
from elanus.objects.block_checksums import BlockVerifier
from elanus.objects.checksums import open_local, verify_file
from elanus.objects.store import ObjectNotFoundError, ObjectStore
from elanus.segment.cache.files import CachedFile, CachedSegmentFiles
from elanus.segment.formats.mapped_column import MappedColumn
from elanus.segment.formats.open_files import VectorFile
from elanus.segment.sealed import SealedSegment

VERIFY_DELAY_S: Final = 0.25
"""The delay before the checksums of a newly opened graph index are verified, in seconds.

It lets the search that opened the index read first.
"""
POSTPONED_S: Final = 5.0
"""The seconds between checks of whether the loaded files fit into memory. Checksum verification waits until they do."""
VERIFICATIONS_MAX: Final = 2
"""The most graphs that are verified concurrently in the background."""
FAILED_SEGMENTS_MAX: Final = 4096
"""The most segments for which the cause of a failed index load is remembered."""
FAILURE_WARNINGS_MAX: Final = 4
"""The most distinct causes of failed index loads that the node's status reports."""

type OpenedIndex = VectorIndex | ScalarIndex | ColdForm


@dataclass(slots=True)
class _UnverifiedGraph:
    """An open graph index whose file or vector file may have unverified checksums.

    `blocks` verifies the index file block by block, and is None if that file is already verified.
    """

    segment_id: int
    index: OpenedIndex
    blocks: BlockVerifier | None
    vector_file: CachedFile[VectorFile] | None
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class IndexFiles:
    """Opens the index files of one query node, and verifies the checksums of graph indexes in the background."""

    def __init__(self, runtime: Runtime, objects: ObjectStore, loaded: LoadedSegments) -> None:
        self._runtime = runtime
        self._objects = objects
        self._loaded = loaded
        self._unverified: dict[CachedFile[Any], _UnverifiedGraph] = {}
        """The graphs whose background verification has not ended, by index file."""
        self._failures: LruCache[int, str] = LruCache(FAILED_SEGMENTS_MAX)
        """By segment id, the error message of the plug-in that failed to load the segment's index."""
        self._slots = asyncio.Semaphore(VERIFICATIONS_MAX)

    def add(
        self, segment: SealedSegment, files: CachedSegmentFiles, index: IndexFile, in_memory: bool
    ) -> CachedFile[Any]:
        """Add an index file to the segment's cached `files`, and return it. The file is opened later.

        With `in_memory`, it is copied into process memory, except for the parts that the index reads from disk on
        demand.
        """
        kind = index.resolved_type
        is_on_disk = not is_scalar(kind) and is_disk_index(kind)
        in_memory = in_memory and (is_on_disk or self._loaded.has_memory(index.file))
        vector_file = next(
            (cached for cached in files.all if cached.ref == segment.entry.vectors.get(index.field_id)), None
        )
        segment_id = segment.entry.segment_id
        damage: list[ElanusError] = []
        if not is_scalar(kind):
            self._failures.pop(segment_id)

        # It must refer neither to the segment nor to its own file, or only the cyclic collector would unmap them.
        async def open_index(data: memoryview, blocks: BlockVerifier | None = None) -> OpenedIndex:
            if damage:  # The read reports it to the coordinator.
                raise damage.pop()
            try:
                opened = await self._open(index, data, blocks, is_on_disk=is_on_disk, in_memory=in_memory)
            except IndexPluginError as error:
                if (stand_in := open_as_missing(data)) is None:
                    raise
                self._failures.put(segment_id, error.message)
                return stand_in
            if reads_whole_column(opened) and not self._loaded.file_cache.is_limited:
                if self._loaded.is_on_disk(files.collection_id):
                    await self._open_for_walks(opened)
                for file in (
                    cached for cached in files.all if cached.ref == index.file
                ):  # None, if it was released meanwhile.
                    graph = self._unverified[file] = _UnverifiedGraph(segment_id, opened, blocks, vector_file)
                    self._runtime.tasks.spawn(self._verify_soon(file, graph, damage), name=f"verify {file.ref.key}")
            return opened

        open_lazily = open_index if has_blocks(index) and not in_memory else None
        added = files.add(index.file, open_index, stays=in_memory and not is_on_disk, open_lazily=open_lazily)
        added.is_viewed = not in_memory
        return added

    async def _open(
        self, index: IndexFile, data: memoryview, blocks: BlockVerifier | None, *, is_on_disk: bool, in_memory: bool
    ) -> OpenedIndex:
        """Open an index off the event loop, because the first call imports a library."""
        kind = index.resolved_type
        run_io = self._runtime.compute.run_io
        if blocks is not None:
            return await run_io(open_blocks, index, data, blocks)
        if is_on_disk:
            return await run_io(load, data, await open_local(self._runtime, self._objects, index.file), in_memory)
        data = await run_io(copy_to_heap, data) if in_memory else data
        if is_scalar(kind):
            return await run_io(load_scalar, kind, data)
        return await run_io(load, data)

    async def _open_for_walks(self, index: OpenedIndex) -> None:
        if isinstance(index, ColdGraph) and index.graph is None:
            await self._runtime.compute.run_io(index.open_for_walks)

    def warn_of_failures(self) -> list[StatusWarning]:
        """Return one warning for each cause of index load failures, which make searches scan the affected segments."""
        causes = Counter(filter(None, map(self._failures.peek, self._loaded.segments)))
        return [
            StatusWarning(
                kind="index_not_loaded",
                message=f"the indexes of {count:,} segments do not load, so searches scan those: {cause}",
                advice="No row is lost. Mend the plug-in and restart, or drop the index and create it again.",
            )
            for cause, count in causes.most_common(FAILURE_WARNINGS_MAX)
        ]

    async def verify(self, files: Iterable[CachedFile[Any]]) -> None:
        """Verify the open graphs among these files now. Raises CorruptedError and the object store's errors."""
        for file in files:
            if (graph := self._unverified.get(file)) is not None and not self._loaded.is_on_disk(file.collection_id):
                await self._verify(file, graph)

    async def _verify_soon(self, file: CachedFile[Any], graph: _UnverifiedGraph, damage: list[ElanusError]) -> None:
        """Verify a graph index after a short delay, once the loaded files fit into memory.

        A failure closes the file, so the next search reopens it. If the file is corrupted or missing, the error is
        appended to `damage` for that search to raise.
        """
        try:
            await self._runtime.clock.sleep(VERIFY_DELAY_S)
            while self._loaded.is_on_disk(file.collection_id) and file in file.files.all:
                with isolate_errors(self._runtime.tasks, f"verification of {file.ref.key}"):
                    await self._open_for_walks(graph.index)
                await self._runtime.clock.sleep(POSTPONED_S)
            async with self._slots:
                if file in file.files.all:
                    with isolate_errors(self._runtime.tasks, f"verification of {file.ref.key}"):
                        await self._verify(file, graph)
        except ElanusError as error:
            if isinstance(error, CorruptedError | ObjectNotFoundError):
                damage.append(error)
            file.close()
            self._forget_plans(graph)
        finally:
            del self._unverified[file]

    async def _verify(self, file: CachedFile[Any], graph: _UnverifiedGraph) -> None:
        async with graph.lock:
            pending = [] if graph.vector_file is None else await _unverified_vectors(graph.vector_file)
            if graph.blocks is not None and not graph.blocks.is_verified(0, file.size_bytes):
                pending.append((file.ref, graph.blocks))
            if pending:
                await gather_all([self._verify_whole(ref, blocks) for ref, blocks in pending])
                if isinstance(cold := graph.index, ColdForm):
                    await self._runtime.compute.run_io(lambda: cold.graph)
                self._forget_plans(graph)

    async def _verify_whole(self, ref: FileRef, blocks: BlockVerifier) -> None:
        """Verify a whole file's checksum. The file is read, not mapped, to keep it out of the process's memory."""
        await verify_file(self._runtime, self._objects, ref)
        blocks.mark_verified()

    def _forget_plans(self, graph: _UnverifiedGraph) -> None:
        if (segment := self._loaded.segments.get(graph.segment_id)) is not None:
            self._loaded.forget_plans(segment)


async def _unverified_vectors(file: CachedFile[VectorFile]) -> list[tuple[FileRef, BlockVerifier]]:
    """Open a vector file. Return [(file, its checksum verifier)] if some rows are unverified, and otherwise []."""

    async def open_column() -> Column:
        return file.get().column

    column = await file.files.read(open_column)
    return [(file.ref, column.verifier)] if isinstance(column, MappedColumn) and not column.is_verified else []
