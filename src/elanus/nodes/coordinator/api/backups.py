"""Coordinator handlers for backups and restores."""

from __future__ import annotations

import asyncio
import math
from typing import Final

import msgspec

from elanus.base.errors import suppress_transient
from elanus.meta.backup_manifest import BackupManifest, encode_backup_manifest
from elanus.meta.catalog import create_or_replace, fetch, replace, run
from elanus.meta.records import CLUSTER, LAST_BACKUP, Cluster, GroupConfigs, LastBackup, RestoreState
from elanus.model.errors import BadParameterError
from elanus.model.timestamp import physical_ms
from elanus.nodes.coordinator.api.base import DdlRunner, Service, uninterrupted
from elanus.nodes.coordinator.api.rbac import AccessControl
from elanus.nodes.coordinator.api.resource_groups import check_configs
from elanus.nodes.coordinator.backup import capture, restores, store_settings
from elanus.nodes.coordinator.metadata.ddl_intents import RestoreCollections
from elanus.nodes.protocols.backup import BackupReceipt, PinnedBackupPoint, Restoration, RestoreDraft, RestoreRequest
from elanus.objects import paths
from elanus.objects.checksums import write_file

UNSTORED_RECEIPT_MS_MAX: Final = 240_000
"""How far the stored receipt of an idle backup may lag. A new leader must not find it overdue."""


class Backups(Service):
    """Takes backup points and commits restores."""

    def __init__(self, ddl: DdlRunner, access: AccessControl) -> None:
        super().__init__(ddl)
        self._access = access
        self._receipt_lock = asyncio.Lock()

    # --- backups ----------------------------------------------------------------------------------------------------
    async def take_moment(self) -> PinnedBackupPoint:
        await capture.flush_before(self.leader, capture.collections_of(self.leader))
        async with self.ddl.exclusive():
            return await capture.take_store(self.leader)

    async def peek_moment(self, with_file_resources: bool) -> BackupManifest | None:
        if self.ddl.lock.locked():
            return None
        async with self.ddl.lock:  # `exclusive` would write a catalog checkpoint.
            return await capture.peek_store(self.leader, with_file_resources=with_file_resources)

    async def keep_moment(self, moment_id: int) -> None:
        await self.leader.pins.renew_backup_point(moment_id)

    async def end_moment(self, moment_id: int) -> None:
        await self.leader.pins.end_moment(moment_id)

    async def record_backup(self, receipt: BackupReceipt) -> None:
        if not 0 <= receipt.interval_s < math.inf:
            raise BadParameterError(f"{receipt.interval_s} s is not an interval of backups")
        leader = self.leader
        context = leader.context
        cluster = await fetch(context.meta, Cluster, CLUSTER)
        if cluster is not None and cluster.record.cluster_id != receipt.cluster_id:
            raise BadParameterError(f"that backup is of another store, with the cluster id {receipt.cluster_id}")
        time_ms = min(physical_ms(receipt.timestamp), context.runtime.clock.now_ms())
        record = LastBackup(time_ms=time_ms, interval_s=receipt.interval_s)
        async with self._receipt_lock:
            stored = await fetch(context.meta, LastBackup, LAST_BACKUP)
            may_wait = receipt.is_idle and stored is not None and stored.record.interval_s == receipt.interval_s
            if stored is None or stored.record.time_ms + (UNSTORED_RECEIPT_MS_MAX if may_wait else 0) < time_ms:
                await run(context.meta, create_or_replace(stored, record), (leader.guard,))
            if leader.last_backup is None or leader.last_backup.time_ms < time_ms:
                leader.last_backup = record

    # --- restores ---------------------------------------------------------------------------------------------------
    async def begin_restore(self, request: RestoreRequest) -> RestoreDraft:
        async with self.ddl.exclusive():
            draft = await restores.draft(self.leader, request)
            return msgspec.structs.replace(draft, accepts_deletion_vectors=True)

    async def keep_restore(self, restore_id: int) -> tuple[int, ...]:
        return await self.leader.pins.renew_restore(restore_id)

    async def end_restore(self, restore_id: int) -> None:
        await self.leader.pins.end_restore(restore_id)

    @uninterrupted
    async def finish_restore(self, request: Restoration) -> None:
        leader = self.leader
        await restores.check_files(leader, request.moment)
        async with self.ddl.exclusive():
            stored = await leader.pins.restore(request.restore_id)
            if stored.record.state is RestoreState.DONE:
                return
            if stored.record.state is RestoreState.EXPECTED:
                stored = await leader.pins.rename_plan(stored)
            record = stored.record
            point = await restores.completed(leader, record, request.moment, is_whole=request.is_whole)
            changes = await restores.with_access(leader, request.moment)
            if request.is_whole:
                await self._restore_settings(request.moment)
                point = restores.with_replicas(leader, point, request.moment)
                changes += store_settings.restore_database_properties(leader, request.moment)
            key = paths.restoration(record.restore_id, record.token)
            file = await write_file(leader.context.runtime, leader.context.objects, key, encode_backup_manifest(point))
            finishing = replace(stored, msgspec.structs.replace(record, state=RestoreState.FINISHING))
            intent_id = (await leader.ids.allocate(1)).first
            await leader.ddl.begin(intent_id, RestoreCollections(record.restore_id, file), finishing + changes)
            for collection_id in record.collection_ids:
                await self.ddl.announce(collection_id)
            await self._access.push_policy()
        with suppress_transient():  # Its min/max statistics should not outlive the rows. Otherwise it expires.
            await leader.context.objects.delete(key)

    async def _restore_settings(self, point: BackupManifest) -> None:
        """Restore the file resources, and the resource groups, which need their nodes before replicas are placed."""
        leader = self.leader
        if store_settings.accepts_resource_groups(leader, point):
            check_configs({**leader.catalog.group_configs, **point.resource_groups})
            groups = GroupConfigs(configs=point.resource_groups)
            await self.ddl.commit(create_or_replace(leader.catalog.stored_configs, groups))
            leader.regroup()
        await store_settings.restore_file_resources(leader, point)
