"""Plans the repair of a shard whose damaged files no backup has. The result is always one new manifest.

In order of preference, it is:

1. the committed manifest without its damaged indexes, which the server builds again;
2. the previous manifest, if the damage came with the last commit. The WAL is kept from that manifest on, and the
   inputs of a compaction stay until the next commit, so nothing is lost;
3. the newest readable manifest without its damaged segments, delete files and deletion vectors.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from dataclasses import dataclass
from functools import partial

import msgspec
from msgspec.structs import replace

from elanus.app.admin.check import Problem, ProblemKind, StoppedStore, read_manifest
from elanus.app.admin.repair_steps import Step, Workspace
from elanus.base.errors import CorruptedError
from elanus.meta import catalog
from elanus.meta.integrity import file_fault
from elanus.meta.manifests import Head, Manifests, without_index_files
from elanus.meta.records import Collection, ShardPointer, collection_key, shard_key
from elanus.meta.store import MetaStore
from elanus.model.columns import to_arrow
from elanus.model.segment import DeleteFile, DeletionVector, FileRef, Manifest, SegmentEntry
from elanus.nodes.coordinator.metadata.ddl import without_partitions
from elanus.objects import paths
from elanus.objects.store import ObjectNotFoundError
from elanus.segment.formats.files import ScalarFile


@dataclass(frozen=True)
class _Commit:
    """The shard's new manifest. `saved_keys` are the objects that it gives up; the keys of `lost` are listed."""

    collection: Collection
    manifest: Manifest
    saved_keys: Sequence[str]
    lost: Sequence[SegmentEntry] = ()


async def plan_shard(store: StoppedStore, meta: MetaStore, problems: Sequence[Problem]) -> Step:
    """Return the step that repairs the problems of one shard."""
    vchannel = problems[0].channel
    shard = f"shard {vchannel} of {problems[0].collection}"
    pointer = await catalog.fetch(meta, ShardPointer, shard_key(vchannel))
    assert pointer is not None
    stored = await catalog.fetch(meta, Collection, collection_key(pointer.record.collection_id))
    assert stored is not None
    collection, record = stored.record, pointer.record
    damaged = {problem.file for problem in problems if problem.file is not None}
    keys = [problem.path for problem in problems]
    current = await _readable(store, record.file)
    if current is not None and all(problem.kind is not ProblemKind.DATA for problem in problems):
        what = f"{shard}: commit a manifest without {', '.join(keys)}; the server builds missing indexes again"
        return Step(what, partial(_commit, _Commit(collection, _without(current, damaged), keys)))

    previous = await _readable(store, record.previous)
    if previous is not None:
        previous = _without_dropped_partitions(previous, collection)
        damaged |= {file for file in previous.files if await file_fault(store.runtime, store.objects, file)}
        # The last commit may have ended an import, whose rows are not in the WAL.
        if not previous.imports and not any(_losses(previous, damaged)):
            what = f"{shard}: go back to manifest {previous.version}; the server replays the WAL from there"
            return Step(what, partial(_commit, _Commit(collection, _without(previous, damaged), keys)))

    base = current or previous
    if base is not None:
        return _plan_discard(shard, _Commit(collection, base, keys), damaged, is_current=current is not None)
    everything = await store.objects.list(paths.shard_prefix(collection.collection_id, vchannel))
    empty = Manifest(vchannel, record.collection_id, 0, "", 0, record.flushed_through)
    segment_count = len({paths.directory_of(key) for key in everything if "/segments/" in key})
    return Step(
        f"{shard}: commit an empty manifest, as neither of its manifests can be read",
        partial(_commit, _Commit(collection, empty, everything)),
        loss=f"all flushed rows of the shard, in up to {segment_count} segments" if segment_count else "",
    )


def _plan_discard(shard: str, base: _Commit, damaged: Set[FileRef], *, is_current: bool) -> Step:
    segments, delete_count = _losses(base.manifest, damaged)
    losses = [
        f"the {entry.row_count} rows of segment {entry.segment_id} "
        f"({'their keys are not known' if entry.scalars in damaged else 'their keys will be listed'})"
        for entry in segments
    ]
    if delete_count:
        losses.append(f"{delete_count} deletes, so that the rows they deleted or replaced may appear again")
    manifest = _without(base.manifest, damaged)
    abandoned = [entry for job in base.manifest.imports if job not in manifest.imports for entry in job.segments]
    if not is_current and base.manifest.imports:
        abandoned, manifest = (
            [entry for job in base.manifest.imports for entry in job.segments],
            replace(manifest, imports=()),
        )
    if abandoned:
        losses.append(f"the {sum(entry.row_count for entry in abandoned)} rows of the latest imports")
    saved = [*base.saved_keys, *(file.key for entry in (*segments, *abandoned) for file in entry.data_files)]
    saved += [one.file.key for entry in segments for one in entry.deletion_vectors]
    listed = [entry for entry in (*segments, *abandoned) if entry.scalars not in damaged]
    return Step(
        f"{shard}: commit manifest {base.manifest.version} without what is damaged",
        partial(_commit, _Commit(base.collection, manifest, saved, listed)),
        loss="; ".join(losses),
    )


async def _readable(store: StoppedStore, file: FileRef | None) -> Manifest | None:
    try:
        return None if file is None else await read_manifest(store, file)
    except CorruptedError, ObjectNotFoundError:
        return None


def _losses(manifest: Manifest, damaged: Set[FileRef]) -> tuple[list[SegmentEntry], int]:
    """Return the manifest's segments that have a damaged data file, and the number of deletes in damaged files."""
    segments = [entry for entry in manifest.segments if not damaged.isdisjoint(entry.data_files)]
    files: list[DeleteFile | DeletionVector] = [*manifest.deletes, *manifest.deletion_vectors]
    return segments, sum(one.row_count for one in files if one.file in damaged)


def _without(manifest: Manifest, damaged: Set[FileRef]) -> Manifest:
    """Return the manifest without damaged files. An import that has one is removed as a whole, and its job fails."""
    imports = [job for job in manifest.imports if all(damaged.isdisjoint(one.data_files) for one in job.segments)]
    intact = replace(
        manifest,
        segments=tuple(
            replace(entry, deletion_vectors=tuple(one for one in entry.deletion_vectors if one.file not in damaged))
            for entry in manifest.segments
            if damaged.isdisjoint(entry.data_files)
        ),
        deletes=tuple(one for one in manifest.deletes if one.file not in damaged),
        imports=tuple(imports),
    )
    return without_index_files(damaged)(intact)


def _without_dropped_partitions(manifest: Manifest, collection: Collection) -> Manifest:
    known = {partition.partition_id for partition in collection.partitions}
    return without_partitions({entry.partition_id for entry in manifest.segments} - known)(manifest)


async def _commit(commit: _Commit, workspace: Workspace) -> None:
    for key in commit.saved_keys:
        await workspace.save_object(key)
    for entry in commit.lost:
        await _list_keys(workspace, commit.collection, entry)
    async with workspace.metadata() as meta:
        old = await catalog.fetch(meta, ShardPointer, shard_key(commit.manifest.vchannel))
        assert old is not None
        await workspace.save_object(old.record.file.key)
        head = Head(old, replace(commit.manifest, version=old.record.version))
        _, pointer = await Manifests(workspace.runtime, meta, workspace.objects).write(commit.manifest, head)
        await catalog.run(meta, catalog.replace(old, replace(pointer, previous=None)))


async def _list_keys(workspace: Workspace, collection: Collection, entry: SegmentEntry) -> None:
    """Save the segment's primary keys as a JSON array. It may include keys that were deleted or written again."""
    scalars = ScalarFile(await workspace.objects.map(entry.scalars.key), entry.scalars.key)
    keys = to_arrow(scalars.column(collection.schema.primary.field_id)).to_pylist()
    path = await workspace.save(f"lost-keys-{collection.name}-{entry.segment_id}.json", msgspec.json.encode(keys))
    workspace.print_line(f"the keys of the {len(keys)} rows of segment {entry.segment_id} are in {path}")
