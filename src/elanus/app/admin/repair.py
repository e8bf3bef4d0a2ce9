"""`elanus repair`: turns the problems of a stopped store into steps, each of which says what it does and loses.

Planning changes nothing. A step first saves what it replaces, and can be planned and run again after an interruption.
The steps for a shard's files are in `repair_shard.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import cast

from msgspec.structs import replace

from elanus.app.admin.backup_location import BackupError
from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.app.admin.check import Problem, ProblemKind, StoppedStore
from elanus.app.admin.rebuild import newest_snapshot, rebuild_meta
from elanus.app.admin.rebuild_channel import highest_owner_term
from elanus.app.admin.repair_shard import plan_shard
from elanus.app.admin.repair_steps import Step, Workspace
from elanus.app.server.data_directory import META_NAME
from elanus.base.errors import CorruptedError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta import catalog
from elanus.meta.integrity import file_fault
from elanus.meta.records import CLUSTER, Cluster, ReplayFrom, replay_key
from elanus.meta.store import MetaStore
from elanus.model.segment import FileRef
from elanus.nodes.coordinator.metadata.catalog_checkpoints import checkpoint_keys
from elanus.objects import paths
from elanus.objects.checksums import read_verified
from elanus.objects.store import ObjectStore
from elanus.wal.local.log import FileLog
from elanus.wal.local.recovery import ChainReader
from elanus.wal.local.salvage import ChannelFiles, Salvage
from elanus.wal.log import Extent, SharedLog

_LAST_RESORT = "restore a backup into a new directory"
_OF_SHARDS = (ProblemKind.DATA, ProblemKind.MANIFEST, ProblemKind.INDEX, ProblemKind.REDUNDANT_MANIFEST)


async def plan_repair(store: StoppedStore, problems: Sequence[Problem], backups: Sequence[ObjectStore]) -> list[Step]:
    """Return the steps for the problems that can be repaired, in the order in which they are to run."""
    if store.meta is None or any(problem.kind is ProblemKind.METADATA for problem in problems):
        return [await _plan_rebuild(store)] if store.directory else []
    steps: list[Step] = []
    by_shard: dict[str, list[Problem]] = {}
    backed_up = await _find_in_backups(store.runtime, problems, backups)
    for problem in problems:
        if problem.file is not None and (copy := backed_up.get(_content_of(problem.file))) is not None:
            steps.append(
                Step(f"restore {problem.file.key} from the backup", partial(_restore, problem.file.key, *copy))
            )
        elif problem.kind in _OF_SHARDS:
            by_shard.setdefault(problem.channel, []).append(problem)
        elif (step := await _plan_other(store, store.meta, problem)) is not None:
            steps.append(step)
    return steps + [await plan_shard(store, store.meta, found) for found in by_shard.values()]


async def _plan_rebuild(store: StoppedStore) -> Step:
    """Plan a new `meta.db`. Raises CorruptedError if what it is made from is damaged too."""
    checkpoints = await checkpoint_keys(store.objects)
    key, values = await newest_snapshot(store.objects)
    draft = CatalogDraft(values, key)
    keys = await store.objects.list(paths.COLLECTIONS_PREFIX)
    for pchannel in draft.pchannels():
        channel = ChannelFiles(store.runtime.files, f"{store.directory}/wal", pchannel)
        term, begins = await store.runtime.compute.run_io(channel.extent)
        if term < max(1, highest_owner_term(keys, pchannel)):
            raise CorruptedError(
                f"{channel.directory} has lost files too, so meta.db cannot be rebuilt; {_LAST_RESORT}"
            )
        known = draft.get(ReplayFrom, replay_key(pchannel))
        reader = ChainReader(store.runtime.files, channel.directory, pchannel)
        try:
            await store.runtime.compute.run_io(
                reader.recover, term + 1, max(begins, known.position if known else begins)
            )
        except CorruptedError as error:
            raise CorruptedError(f"{error.message}, so meta.db cannot be rebuilt; {_LAST_RESORT}") from error
    loss = "" if key == checkpoints[-1] else "any DDL operation that only the newer, damaged checkpoints know of"
    return Step(f"rebuild meta.db from {key}, the WAL and the manifests", _rebuild_metadata, loss)


def _content_of(file: FileRef) -> FileRef:
    """Return what identifies a file in any directory. A fork links its source's files under other keys."""
    return FileRef(file.key.rpartition("/")[2], file.size_bytes, file.checksum)


async def _find_in_backups(
    runtime: Runtime, problems: Sequence[Problem], backups: Sequence[ObjectStore]
) -> dict[FileRef, tuple[FileRef, ObjectStore]]:
    """Return intact copies of the damaged files, each with its backup, by `_content_of`."""
    copies: dict[FileRef, tuple[FileRef, ObjectStore]] = {}
    damaged_files = [problem.file for problem in problems if problem.file is not None]
    for backup in backups if damaged_files else ():
        if not await backup.list(paths.COLLECTIONS_PREFIX):  # Otherwise a typo would have these files given up.
            raise BackupError(
                "a location of --from-backup holds no files of a backup: check it, and that it is mounted"
            )
    for file in damaged_files:
        for backup in backups:
            if _content_of(file) not in copies and not await file_fault(runtime, backup, file):
                copies[_content_of(file)] = (file, backup)
    return copies


async def _plan_other(store: StoppedStore, meta: MetaStore, problem: Problem) -> Step | None:
    match problem.kind:
        case ProblemKind.CHECKPOINT:
            what = f"remove the catalog checkpoint {problem.path}; the next start writes a new one"
            return Step(what, lambda workspace: workspace.remove_object(problem.path))
        case ProblemKind.CLUSTER_ID:
            return Step(f"write the metadata store's id to {paths.CLUSTER}.object", _write_cluster_id)
        case ProblemKind.TORN_WRITE if not problem.channel:
            what = f"mark the torn WAL batch {problem.path} as seen"
            return Step(what, lambda workspace: workspace.remove_file(Path(problem.path)))
        case ProblemKind.WAL | ProblemKind.TORN_WRITE if store.directory:
            return await _plan_wal(store, meta, problem)
    return None


async def _plan_wal(store: StoppedStore, meta: MetaStore, problem: Problem) -> Step:
    records = await catalog.fetch_channel(meta, problem.channel)
    assert records is not None
    channel = ChannelFiles(store.runtime.files, f"{store.directory}/wal", problem.channel)
    salvage = await store.runtime.compute.run_io(channel.salvage, records.replay_from.record.position)
    gaps = "".join(f"batch {term}.{sequence}, " for term, sequence in salvage.gaps)
    return Step(
        f"write a new WAL for {channel.pchannel} from its {len(salvage.batches)} readable batches",
        partial(_rewrite_wal, channel, salvage),
        loss=f"the unflushed writes in {gaps}{'and in ' if gaps else ''}any batch that a damaged file ended with; "
        "their keys are not known",
    )


async def _restore(key: str, copy: FileRef, backup: ObjectStore, workspace: Workspace) -> None:
    data = await read_verified(workspace.runtime, backup, copy)
    await workspace.remove_object(key)
    await workspace.objects.put(key, data)


async def _write_cluster_id(workspace: Workspace) -> None:
    async with workspace.metadata() as meta:
        cluster = await catalog.fetch(meta, Cluster, CLUSTER)
    assert cluster is not None
    await workspace.remove_object(paths.CLUSTER)
    await workspace.objects.put(paths.CLUSTER, cluster.record.cluster_id.encode())


async def _rewrite_wal(channel: ChannelFiles, salvage: Salvage, workspace: Workspace) -> None:
    async with workspace.metadata() as meta:
        records = await catalog.fetch_channel(meta, channel.pchannel)
        assert records is not None
        owner = replace(records.owner.record, term=records.owner.record.term + 1)
        await catalog.run(meta, catalog.replace(records.owner, owner))
    old = channel.names()
    await workspace.runtime.compute.run_io(channel.write_chain, salvage, owner.term)
    for name in old:
        await workspace.remove_file(Path(channel.path(name)))


class _InspectedLog(FileLog):
    """The local WAL with `SharedLog.extent`, the only call of that protocol that a rebuild adds to `Log`."""

    async def extent(self, pchannel: str) -> Extent:
        """See `SharedLog`."""
        return await self._runtime.compute.run_io(ChannelFiles(self._runtime.files, self._directory, pchannel).extent)


async def _rebuild_metadata(workspace: Workspace) -> None:
    for suffix in ("", "-wal", "-shm"):
        await workspace.remove_file(Path(workspace.directory, META_NAME + suffix))
    await workspace.save_object(paths.CLUSTER)
    await workspace.objects.delete(paths.CLUSTER)  # It may be damaged too, and the store gets a new id anyway.
    log = cast("SharedLog", _InspectedLog(workspace.runtime, f"{workspace.directory}/wal"))
    async with workspace.metadata() as meta:
        rebuilt = await rebuild_meta(
            workspace.runtime,
            meta,
            workspace.objects,
            log,
            workspace.print_line,
            allow_data_loss=workspace.allow_data_loss,
        )
    for lost in rebuilt.lost:
        workspace.print_line(f"lost: {lost}")
