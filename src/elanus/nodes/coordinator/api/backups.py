"""Coordinator handlers for backups and restores."""

from __future__ import annotations

import msgspec

from elanus.meta.backup_manifest import encode_backup_manifest
from elanus.meta.catalog import replace
from elanus.meta.records import RestoreState
from elanus.nodes.coordinator.api.base import DdlRunner, Service, uninterrupted
from elanus.nodes.coordinator.api.rbac import AccessControl
from elanus.nodes.coordinator.backup import capture, restores
from elanus.nodes.coordinator.metadata.ddl_intents import RestoreCollections
from elanus.nodes.protocols.backup import PinnedBackupPoint, Restoration, RestoreDraft, RestoreRequest
from elanus.objects import paths
from elanus.objects.checksums import write_file


class Backups(Service):
    """Takes backup points and commits restores."""

    def __init__(self, ddl: DdlRunner, access: AccessControl) -> None:
        super().__init__(ddl)
        self._access = access

    # --- backups ----------------------------------------------------------------------------------------------------
    async def take_moment(self) -> PinnedBackupPoint:
        await capture.flush_before(self.leader, capture.collections_of(self.leader))
        async with self.ddl.exclusive():
            return await capture.take(self.leader, capture.collections_of(self.leader))

    async def keep_moment(self, moment_id: int) -> None:
        await self.leader.pins.renew_backup_point(moment_id)

    async def end_moment(self, moment_id: int) -> None:
        await self.leader.pins.end_moment(moment_id)

    # --- restores ---------------------------------------------------------------------------------------------------
    async def begin_restore(self, request: RestoreRequest) -> RestoreDraft:
        async with self.ddl.exclusive():
            return await restores.draft(self.leader, request)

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
            point = await restores.completed(leader, record, request.moment)
            access = await restores.with_access(leader, request.moment)
            key = paths.restoration(record.restore_id, record.token)
            file = await write_file(leader.context.runtime, leader.context.objects, key, encode_backup_manifest(point))
            finishing = replace(stored, msgspec.structs.replace(record, state=RestoreState.FINISHING))
            intent_id = (await leader.ids.allocate(1)).first
            await leader.ddl.begin(intent_id, RestoreCollections(record.restore_id, file), finishing + access)
            await leader.catalog.refresh()
            for collection_id in record.collection_ids:
                await self.ddl.announce(collection_id)
            await self._access.push_policy()
