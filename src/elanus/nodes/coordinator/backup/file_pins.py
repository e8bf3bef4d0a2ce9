"""Files that are kept though no manifest names them, or not yet: those of a moment, for whoever copies them, and those
that were brought for a restore, until it is finished.

A record in the meta store says so, and until when. It is renewed while somebody asks for it, and outlives coordinators.
One that nobody has renewed is ended: the collector may have the files of the moment, and those of the restore, whose
collections will never be, are deleted. Their ids are marked as dropped, so that what is written late goes, too.

A restore that is being finished is no longer ended by time: its intent stands, and is carried to its end.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from elanus.base.errors import ElanusError, if_possible
from elanus.base.limits import REASON_LENGTH_MAX
from elanus.base.runtime.periodic import Loop, Pace
from elanus.meta.backup_manifest import Moment, decode_moment, encode_moment
from elanus.meta.catalog import Stored, create, fetch, fetch_all, remove, replace, run
from elanus.meta.records import (
    MOMENTS,
    RESTORES,
    Dropped,
    MomentRecord,
    RestoreRecord,
    RestoreState,
    encode,
    moment_key,
    restore_key,
)
from elanus.meta.store import Compare, Delete, Put, Transaction
from elanus.model.segment import FileRef
from elanus.model.snapshots import KeptSnapshot, SnapshotRestore
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.jobs.garbage_collector import Collector
from elanus.nodes.coordinator.metadata.ddl_log import DefinitionLog
from elanus.nodes.protocols.backup import KEPT_S, KeptMoment, LetGoError
from elanus.nodes.protocols.spill import collect_expired
from elanus.objects import paths
from elanus.objects.checksums import checksum, read_verified
from elanus.objects.store import ObjectNotFoundError

KEPT_MS: Final = int(1000 * KEPT_S)
JOB_KEPT_MS: Final = 3 * 3600 * 1000
"""So long a job that is over can be asked about."""
LOOK_S: Final = 60.0


class Keeping:
    """See the module's head."""

    def __init__(
        self,
        context: CoordinatorContext,
        guard: Compare,
        collector: Collector,
        definitions: DefinitionLog,
        mark: Callable[[int], None],
    ) -> None:
        """`mark` has a collection's files looked at."""
        self._context = context
        self._meta = context.meta
        self._guard = guard
        self._collector = collector
        self._definitions = definitions
        self._mark = mark
        self._loop = Loop(context.runtime, "keeping of files", self.end_old, Pace(LOOK_S), context.events)

    async def start(self) -> None:
        """Keep from the collector what earlier leads have promised to keep, and end what is old. Before anything is
        collected."""
        for stored in await fetch_all(self._meta, MomentRecord, MOMENTS):
            file = stored.record.file
            try:
                data = await read_verified(self._context.runtime, self._context.objects, file)
            except ObjectNotFoundError:  # Whoever took it died before it was whole.
                await run(self._meta, remove(stored), (self._guard,))
                continue
            self._collector.keep(stored.record.moment_id, file.key, decode_moment(data, file.key).files)
        for restore in await fetch_all(self._meta, RestoreRecord, RESTORES):
            self._collector.expect(_plan_of(restore.record), restore.record.collection_ids)
        self._loop.start()

    def _later_ms(self) -> int:
        return self._context.runtime.clock.now_ms() + KEPT_MS

    # --- moments ----------------------------------------------------------------------------------------------------
    async def keep(self, moment_id: int, moment: Moment, snapshot: KeptSnapshot | None = None) -> KeptMoment:
        """Store the moment, and keep its files from now on; a snapshot's until it is dropped."""
        context, data = self._context, encode_moment(moment)
        key = paths.moment(moment_id, context.runtime.random.token())
        file = FileRef(key, len(data), checksum(data))
        record = MomentRecord(moment_id=moment_id, file=file, kept_until_ms=self._later_ms(), snapshot=snapshot)
        transaction = create(record)
        if snapshot is not None:
            transaction = await self._definitions.logged(transaction)
        await run(self._meta, transaction, (self._guard,))
        self._collector.keep(moment_id, key, moment.files)
        try:
            await context.objects.put(key, data)
        except ElanusError:
            with if_possible():  # Else the next lead ends it, as it is not whole.
                await self.end_moment(moment_id)
            raise
        return KeptMoment(moment_id, file)

    async def renew_moment(self, moment_id: int) -> None:
        """Somebody has asked for it. LetGoError."""
        stored = await fetch(self._meta, MomentRecord, moment_key(moment_id))
        if stored is None:
            raise LetGoError("the moment that was taken for this backup is kept no longer: begin again")
        if stored.record.kept_until_ms < self._later_ms() - KEPT_MS // 2:
            later = msgspec.structs.replace(stored.record, kept_until_ms=self._later_ms())
            await run(self._meta, replace(stored, later), (self._guard,))

    async def snapshots(self) -> list[Stored[MomentRecord]]:
        """The moments that are snapshots, the oldest first."""
        found = await fetch_all(self._meta, MomentRecord, MOMENTS)
        return [stored for stored in found if stored.record.snapshot is not None]

    async def change_snapshot(self, stored: Stored[MomentRecord], snapshot: KeptSnapshot) -> None:
        """Store what has changed of it. ConflictError."""
        changed = msgspec.structs.replace(stored.record, snapshot=snapshot)
        await run(self._meta, await self._definitions.logged(replace(stored, changed)), (self._guard,))

    async def end_moment(self, moment_id: int) -> None:
        """Let its files go."""
        stored = await fetch(self._meta, MomentRecord, moment_key(moment_id))
        if stored is not None:
            await self._end_moment(stored)

    async def _end_moment(self, stored: Stored[MomentRecord]) -> None:
        await self._context.objects.delete(stored.record.file.key)
        await run(self._meta, remove(stored), (self._guard,))
        for collection_id in self._collector.let_go(stored.record.moment_id):
            self._mark(collection_id)

    # --- restores ---------------------------------------------------------------------------------------------------
    async def expect(
        self, restore_id: int, collection_ids: tuple[int, ...], job: SnapshotRestore | None = None
    ) -> None:
        """Files of these collections will come; those of a job from the coordinator itself."""
        record = RestoreRecord(
            restore_id=restore_id,
            collection_ids=collection_ids,
            token=self._context.runtime.random.token(),
            kept_until_ms=self._later_ms(),
            job=job,
        )
        await run(self._meta, create(record), (self._guard,))
        self._collector.expect(_plan_of(record), collection_ids)

    async def restore(self, restore_id: int) -> Stored[RestoreRecord]:
        """The record of a restore. LetGoError."""
        stored = await fetch(self._meta, RestoreRecord, restore_key(restore_id))
        if stored is None or stored.record.state is RestoreState.GIVEN_UP:
            raise LetGoError("this restore was given up, as nothing came for it: begin again")
        return stored

    async def renew_restore(self, restore_id: int) -> tuple[int, ...]:
        """Somebody is at it; the collections that are to come. LetGoError."""
        stored = await self.restore(restore_id)
        record = stored.record
        if record.state is RestoreState.EXPECTED and record.kept_until_ms < self._later_ms() - KEPT_MS // 2:
            later = msgspec.structs.replace(record, kept_until_ms=self._later_ms())
            await run(self._meta, replace(stored, later), (self._guard,))
        return record.collection_ids

    async def jobs(self) -> list[RestoreRecord]:
        """The restores that are jobs, the oldest first."""
        found = await fetch_all(self._meta, RestoreRecord, RESTORES)
        return [stored.record for stored in found if stored.record.job is not None]

    async def end_restore(self, restore_id: int, reason: str = "") -> None:
        """Nobody will finish it."""
        stored = await fetch(self._meta, RestoreRecord, restore_key(restore_id))
        if stored is not None and stored.record.state is RestoreState.EXPECTED:
            await self._end_restore(stored, reason)

    async def _end_restore(self, stored: Stored[RestoreRecord], reason: str = "") -> None:
        """Delete all that was brought for nothing, and the record; that of a job stays for a while, to be asked about.
        Nobody can finish what is given up."""
        record, objects = stored.record, self._context.objects
        if record.state is RestoreState.EXPECTED:
            given_up = ended(record, RestoreState.GIVEN_UP, self._context.runtime.clock.now_ms(), reason)
            await run(self._meta, replace(stored, given_up), (self._guard,))
        if record.state is not RestoreState.DONE:
            for collection_id in record.collection_ids:
                mark = Dropped(collection_id=collection_id)
                await run(self._meta, Transaction((), (Put(mark.key, encode(mark)),)), (self._guard,))
                for key in await objects.list(paths.collection_prefix(collection_id)):
                    await objects.delete(key)
        await objects.delete(_plan_of(record))
        if record.job is None or record.state is not RestoreState.EXPECTED:
            await run(self._meta, Transaction((), (Delete(record.key),)), (self._guard,))

    # --- the end ----------------------------------------------------------------------------------------------------
    async def end_old(self) -> None:
        """End what nobody has asked for in time."""
        now_ms = self._context.runtime.clock.now_ms()
        for moment in await fetch_all(self._meta, MomentRecord, MOMENTS):
            if moment.record.snapshot is None and moment.record.kept_until_ms < now_ms:
                await self._end_moment(moment)
        restores = await fetch_all(self._meta, RestoreRecord, RESTORES)
        for restore in restores:
            if _is_old(restore.record, now_ms):
                await self._end_restore(restore)
        if restores:
            await collect_expired(self._context.runtime, self._context.objects)


def _plan_of(record: RestoreRecord) -> str:
    """The file that says what the restore makes, once that is decided."""
    return paths.restoration(record.restore_id, record.token)


def ended(record: RestoreRecord, state: RestoreState, now_ms: int, reason: str = "") -> RestoreRecord:
    """The record of a restore that is over; it is kept a little longer, for whoever asks what came of it."""
    job = record.job
    if job is not None:
        job = msgspec.structs.replace(job, ended_ms=now_ms, reason=reason[:REASON_LENGTH_MAX])
    kept_ms = KEPT_MS if job is None else JOB_KEPT_MS
    return msgspec.structs.replace(record, state=state, kept_until_ms=now_ms + kept_ms, job=job)


def _is_old(record: RestoreRecord, now_ms: int) -> bool:
    """Whether a restore is to be ended, or forgotten. Jobs go on until they are over."""
    is_carried = record.state is RestoreState.FINISHING or (
        record.job is not None and record.state is RestoreState.EXPECTED
    )
    return not is_carried and record.kept_until_ms < now_ms
