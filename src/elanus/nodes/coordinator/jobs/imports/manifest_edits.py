"""The manifest edits of a bulk import, for `meta.manifests`. None of them applies twice.

An import is open in each shard's manifest from the start. Its segments accumulate there, invisible to reads but
referenced so that the collector spares them, until one commit publishes them in all shards. Delete files written since
the start stay in the manifest meanwhile, because they also apply to imported rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from elanus.meta.manifests import EditRefusal, ShardEdit
from elanus.model.imports import ImportedSegment
from elanus.model.segment import IndexFile, Manifest, OpenImport, SegmentEntry
from elanus.nodes.coordinator.jobs.imports.replacement import Replacement


def open_edits(job_id: int, vchannels: Sequence[str], *, replaces_rows: bool) -> list[ShardEdit]:
    """Return the edits that open an import."""

    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        if manifest.open_import(job_id) is not None:
            return manifest
        one = OpenImport(job_id, manifest.flushed_through, replaces_rows=replaces_rows)
        return msgspec.structs.replace(manifest, imports=(*manifest.imports, one))

    return [ShardEdit(vchannel, edit) for vchannel in vchannels]


def timestamp_edits(job_id: int, timestamps: Mapping[str, int]) -> list[ShardEdit]:
    """Return the edits that set the timestamp of the imported rows in each shard."""

    def mark(timestamp: int) -> Callable[[Manifest], Manifest | EditRefusal]:
        def change(one: OpenImport) -> OpenImport:
            return one if one.timestamp else msgspec.structs.replace(one, timestamp=timestamp)

        return _changed(job_id, change)

    return [ShardEdit(vchannel, mark(timestamp)) for vchannel, timestamp in timestamps.items()]


def add_group_edits(
    job_id: int, group: int, vchannels: Sequence[str], made: Sequence[ImportedSegment]
) -> list[ShardEdit]:
    """Return the edits that add the segments holding all rows of one file group."""

    def add(vchannel: str) -> Callable[[Manifest], Manifest | EditRefusal]:
        entries = tuple(one.entry for one in made if one.vchannel == vchannel)

        def change(one: OpenImport) -> OpenImport:
            if group in one.groups:
                return one
            return msgspec.structs.replace(one, groups=(*one.groups, group), segments=one.segments + entries)

        return _changed(job_id, change)

    return [ShardEdit(vchannel, add(vchannel)) for vchannel in vchannels]


def indexed(job_id: int, vchannel: str, segment_id: int, file: IndexFile) -> ShardEdit:
    """Return the edit that adds an index file to an imported segment."""

    def with_index(entry: SegmentEntry) -> SegmentEntry:
        if entry.segment_id != segment_id or any(known.index_id == file.index_id for known in entry.indexes):
            return entry
        return msgspec.structs.replace(entry, indexes=(*entry.indexes, file))

    def change(one: OpenImport) -> OpenImport:
        return msgspec.structs.replace(one, segments=tuple(map(with_index, one.segments)))

    return ShardEdit(vchannel, _changed(job_id, change))


def merged(job_id: int, vchannel: str, inputs: Sequence[SegmentEntry], outputs: Sequence[SegmentEntry]) -> ShardEdit:
    """Return the edit that replaces imported segments by their merge. It refuses once they are gone."""
    input_ids = {entry.segment_id for entry in inputs}

    def change(one: OpenImport) -> OpenImport:
        others = (entry for entry in one.segments if entry.segment_id not in input_ids)
        return msgspec.structs.replace(one, segments=(*others, *outputs))

    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        one = manifest.open_import(job_id)
        if one is not None and not input_ids <= {entry.segment_id for entry in one.segments}:
            return EditRefusal("the segments have been merged already")
        return _changed(job_id, change)(manifest)

    return ShardEdit(vchannel, edit)


def announce_edits(job_id: int, timestamps: Mapping[str, int]) -> list[ShardEdit]:
    """Return the edits that say, for each shard, above which timestamp the import is about to commit."""

    def announce(timestamp: int) -> Callable[[Manifest], Manifest | EditRefusal]:
        return _changed(job_id, lambda job: msgspec.structs.replace(job, commits_after=job.commits_after or timestamp))

    return [ShardEdit(vchannel, announce(timestamp)) for vchannel, timestamp in timestamps.items()]


def publish_edits(
    job_id: int,
    vchannels: Sequence[str],
    committed_at: int,
    replacements: Mapping[str, Replacement],
    *,
    is_upsert: bool,
) -> list[ShardEdit]:
    """Return the edits that publish the import's segments, except those of partitions dropped meanwhile.

    Their rows get the timestamp `committed_at`. If that is 0, they keep that of the import's start. An import that
    replaces rows passes its `replacements` by shard. No earlier delete applies to the rows of an upsert.
    """

    def dated(entry: SegmentEntry) -> SegmentEntry:
        if not committed_at:
            return entry
        staged_at = committed_at if is_upsert else entry.timestamp_min
        return msgspec.structs.replace(
            entry, staged_at=staged_at, timestamp_min=committed_at, timestamp_max=committed_at
        )

    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        one = manifest.open_import(job_id)
        if one is None:
            return _lost(job_id)
        if replacements:
            replaced = replacements[manifest.vchannel].apply(manifest)
            if isinstance(replaced, EditRefusal):
                return replaced
            manifest = replaced
        retained = tuple(
            dated(entry) for entry in one.segments if entry.partition_id not in manifest.dropped_partitions
        )
        return msgspec.structs.replace(_without(manifest, job_id), segments=manifest.segments + retained)

    return [ShardEdit(vchannel, edit) for vchannel in vchannels]


def abort_edits(job_id: int, vchannels: Sequence[str]) -> list[ShardEdit]:
    """Return the edits that remove an aborted import."""

    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        return manifest if manifest.open_import(job_id) is None else _without(manifest, job_id)

    return [ShardEdit(vchannel, edit) for vchannel in vchannels]


def _changed(job_id: int, change: Callable[[OpenImport], OpenImport]) -> Callable[[Manifest], Manifest | EditRefusal]:
    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        if manifest.open_import(job_id) is None:
            return _lost(job_id)
        imports = tuple(change(one) if one.job_id == job_id else one for one in manifest.imports)
        return manifest if imports == manifest.imports else msgspec.structs.replace(manifest, imports=imports)

    return edit


def _without(manifest: Manifest, job_id: int) -> Manifest:
    return msgspec.structs.replace(manifest, imports=tuple(one for one in manifest.imports if one.job_id != job_id))


def _lost(job_id: int) -> EditRefusal:
    return EditRefusal(f"import {job_id} is not open")
