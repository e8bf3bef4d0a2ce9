"""Decides when a shard's small segments get a bundle (`segment.bundle`), and caches one for each shard.

A bundle is an in-memory copy of the rows of many small segments, which a read visits as one segment. It is built in the
background, once reads have spent as much on visiting the segments singly as the copy would cost. So segments that are
rarely read, or soon merged, are never copied.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from contextlib import AbstractContextManager, suppress
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from elanus.base.cache_miss import CacheMissError
from elanus.base.errors import CorruptedError, OverloadedError, UnforeseenError
from elanus.base.limits import MIB
from elanus.base.lru import LruCache
from elanus.base.process.memory_budget import RECLAIM_SHARE, Consumer
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Runtime
from elanus.expr import Filter
from elanus.expr.row_policies import restrict
from elanus.index.columns.sparse import SparseVectors
from elanus.model.reads import ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType, Metric
from elanus.segment.bundle import Bundle, BundleReader
from elanus.segment.cache.derived import DerivedCache, Key
from elanus.segment.interim_index import build_interim_head
from elanus.segment.sealed import SealedSegment

MEMBERS_MAX: Final = 1024
"""The most segments in one bundle (a copy of many small segments that is read as one)."""
MEMBER_ROWS_MAX: Final = 1023
"""The most rows of a segment that may be copied into a bundle of small segments.

A larger segment gets indexes, which a bundle lacks.
"""
READ_SHARE: Final = 4
"""A scan uses a bundle (a merged copy of small segments) only if it needs at least 1 / READ_SHARE of those segments."""
SHARDS_MAX: Final = 1024
"""The most shards for which the node counts how much read time it would save by merging their small segments."""
BYTES_MAX: Final = 512 * MIB
"""The largest total size, in bytes, of the small segments that are copied into one merged segment (a bundle)."""
MEMORY_SHARE: Final = 8
"""A bundle (a merged copy of small segments) may take at most 1 / MEMORY_SHARE of the process's memory limit."""
COPIED_SEGMENT_US: Final = 500.0
"""The fixed cost, in microseconds, of adding one small segment to a merged in-memory copy of many (a bundle)."""
COPIED_BYTE_US: Final = 0.001
"""The cost per byte, in microseconds, of copying small segments into one merged segment (a bundle)."""
_WORKING_COPIES: Final = 3
"""The memory needed to merge small segments into one in-memory copy (a bundle), as a multiple of their size."""
_CODE_SHARE: Final = 8
"""A temporary index of dense vectors, at two bits per dimension, is assumed to take 1 / _CODE_SHARE of their memory.

A temporary index of sparse vectors takes about as much as the vectors.
"""
_BUNDLE: Final = "bundle"


class _Contents(NamedTuple):
    """A description of a merged copy of small segments (a bundle): it has the fields `field_ids` of `members`.

    `searches` has a sample search for each vector field that may get a temporary index in the copy. That index is built
    with the sample's metric and parameters.
    """

    schema: CollectionSchema
    members: Sequence[SealedSegment]
    field_ids: Set[int]
    searches: dict[int, VectorQuery]

    def join(self, other: _Contents) -> _Contents:
        members = list(dict.fromkeys([*self.members, *other.members]))
        return _Contents(self.schema, members, self.field_ids | other.field_ids, other.searches | self.searches)


class _CachedBundle(NamedTuple):
    bundle: Bundle
    contents: _Contents

    @property
    def nbytes(self) -> int:
        return self.bundle.memory_bytes


class BundleCache:
    """Builds and caches a query node's bundles: copies of many small segments that are read as one.

    `pin(segments)` must return a context within which a thread may read the segments' files.
    """

    def __init__(
        self,
        runtime: Runtime,
        pin: Callable[[Sequence[SealedSegment]], AbstractContextManager[None]],
        cache: DerivedCache,
    ) -> None:
        self._runtime = runtime
        self._pin = pin
        self.members_min = runtime.thresholds.bundle_members_min
        self.has_codes = True
        """Whether dense vectors get an interim index, as those of a growing segment do."""
        self._bytes_max = min(BYTES_MAX, runtime.memory.limit_bytes // MEMORY_SHARE or BYTES_MAX)
        self._cache = cache
        self._keys: WeakKeyDictionary[SealedSegment, Key] = WeakKeyDictionary()
        """For each bundled segment, the cache key of the last bundle that included it."""
        self._spent_us = LruCache[str, float](SHARDS_MAX)
        """By shard, the microseconds that a bundle would have saved since the last one was built."""
        self._is_building = False

    def split(
        self, segments: Sequence[SealedSegment], read: ShardRead, filter_: Filter
    ) -> tuple[BundleReader | None, Sequence[SealedSegment]]:
        """Split `segments` into those that can be read from a cached, merged copy (a bundle) and the others.

        Return (reader of the copy, other segments). The reader is None if no copy suits this read.
        """
        if (
            len(segments) < self.members_min
            or (needed := _find_needs(segments, read, filter_, self.members_min, self.has_codes)) is None
        ):
            return None, segments
        cached: _CachedBundle | None = self._cache.get((read.vchannel, _BUNDLE), segments[0].schema.version)
        if cached is None:
            self._count_visits(read.vchannel, len(needed.members), needed)
            return None, segments
        bundle, contents = cached
        members = []
        if needed.field_ids <= contents.field_ids and needed.searches.keys() <= contents.searches.keys():
            members = [segment for segment in segments if segment in bundle.spans]
        if len(needed.members) - len(members) >= self.members_min:
            self._count_visits(read.vchannel, len(needed.members) - len(members), needed.join(contents))
        is_lookup = filter_.keys is not None and read.vector is None
        if len(members) < self.members_min or (READ_SHARE * len(members) < len(bundle.spans) and not is_lookup):
            return None, segments
        return BundleReader(bundle, members), [segment for segment in segments if segment not in bundle.spans]

    def forget(self, segment: SealedSegment) -> None:
        """Drop the cached, merged copy of small segments (bundle) that includes `segment`, which has been unloaded."""
        if (key := self._keys.pop(segment, None)) is not None:
            self._cache.remove(key)

    def _count_visits(self, vchannel: str, visit_count: int, contents: _Contents) -> None:
        """Add up the time lost on reading small segments one by one, and merge them once that would have been cheaper.

        `contents` describes the merged copy to build. `visit_count` is the number of separate segment reads that the
        copy would have saved the current request.
        """
        size_bytes = sum(segment.entry.size_bytes + segment.entry.scalar_bytes for segment in contents.members)
        if (
            self._is_building
            or size_bytes > min(self._bytes_max, self._cache.limit_bytes)
            or len(contents.members) > MEMBERS_MAX
        ):
            return
        spent_us = (self._spent_us.pop(vchannel) or 0.0) + self._runtime.thresholds.segment_visit_us * visit_count
        if spent_us < COPIED_SEGMENT_US * len(contents.members) + COPIED_BYTE_US * size_bytes:
            self._spent_us.put(vchannel, spent_us)
            return
        memory = self._runtime.memory
        working_bytes = _WORKING_COPIES * size_bytes
        if not memory.limit_bytes or memory.used_bytes() + working_bytes <= RECLAIM_SHARE * memory.limit_bytes:
            self._is_building = True
            self._runtime.tasks.spawn(self._build(vchannel, contents, working_bytes), name=f"bundle of {vchannel}")

    async def _build(self, vchannel: str, contents: _Contents, working_bytes: int) -> None:
        """Build and cache a merged copy of small segments (a bundle).

        Failures are ignored. Reads then go on using the segments themselves, and report any damaged file.
        """
        runtime = self._runtime
        try:
            if not _are_resident(contents.members):
                return
            with (
                suppress(CacheMissError, CorruptedError, OverloadedError, UnforeseenError),
                isolate_errors(runtime.tasks, f"bundle of {vchannel}"),
                runtime.memory.charge(Consumer.CACHES, working_bytes),
                self._pin(contents.members),
            ):
                bundle = await runtime.compute.run_background(_build_bundle, contents)
                if _are_resident(contents.members):
                    self._cache.put((vchannel, _BUNDLE), _CachedBundle(bundle, contents), contents.schema.version)
                    self._keys.update(dict.fromkeys(contents.members, (vchannel, _BUNDLE)))
        finally:
            self._is_building = False


def _are_resident(segments: Sequence[SealedSegment]) -> bool:
    """Return whether all the segments are still loaded, and none may have files evicted from the cache."""
    return all(segment.is_resident for segment in segments)


def _find_needs(
    segments: Sequence[SealedSegment], read: ShardRead, filter_: Filter, members_min: int, has_codes: bool
) -> _Contents | None:
    """Return what a bundle (a merged copy of small segments) must hold to serve the read; None if none can."""
    vector = read.vector
    schema = segments[0].schema
    if vector is not None and (read.boosts or vector.segment_chain is not None):
        return None  # These read further fields of each segment's hits.
    members = [
        segment
        for segment in segments
        if segment.entry.row_count <= MEMBER_ROWS_MAX and not segment.indexes and not segment.entry.texts
    ]
    if len(members) < members_min:
        return None
    if schema.is_protected or read.policy:
        filter_ = restrict(filter_, read.policy, schema)
    searches = {}
    if vector is not None:
        field = schema.field_by_id(vector.field_id)
        if field is not None and (field.data_type is DataType.SPARSE_FLOAT_VECTOR or has_codes):
            searches[vector.field_id] = replace(vector, queries=vector.queries[:0].copy())
    return _Contents(schema, members, {schema.primary.field_id, *read.field_ids, *filter_.field_ids} - {0}, searches)


def _build_bundle(contents: _Contents) -> Bundle:
    bundle = Bundle(contents.schema, contents.members, contents.field_ids)
    for field_id, search in contents.searches.items():
        vectors = bundle.vectors(field_id, bundle.row_count)
        is_sparse = isinstance(vectors, SparseVectors)
        metric = Metric(search.metric)
        if is_sparse or bundle.interim.wants(field_id, vectors, metric):
            bundle.interim.end(field_id, build_interim_head(vectors, metric, search.params))
            column_bytes = bundle.column(field_id, bundle.row_count).nbytes
            bundle.size_bytes += column_bytes if is_sparse else column_bytes // _CODE_SHARE
    bundle.size_bytes += bundle.interim.code_bytes
    return bundle
