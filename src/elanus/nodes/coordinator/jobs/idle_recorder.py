"""Makes an `IdleRecord` for each collection whose background work has ended, and checks it again when due."""

from __future__ import annotations

from typing import Final

from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.meta.catalog import run
from elanus.meta.records import Collection, IdleRecord, encode, idle_key
from elanus.meta.store import Delete, Put, Transaction
from elanus.model.segment import Manifest
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.coordinator.status.collections import CollectionStatus, NodeCounts
from elanus.nodes.coordinator.status.models import has_doubtful_pooling
from elanus.nodes.coordinator.status.protections import warn_of_collection

ROUND_S: Final = 5.0
RECORDS_AT_ONCE: Final = 64
PARTITIONS_MAX: Final = 128
"""A collection with more gets no record, which keeps transactions small."""
RECHECK_MS: Final = 7 * 86_400_000
"""Every collection is checked after one to two such periods, for what no fingerprint covers, such as orphaned files."""
NEVER_MS: Final = 1 << 52
"""The due time of a collection in which time alone causes no work."""


class IdleRecorder:
    """Keeps the records of `Leader.idle` up to date."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._idle = leader.idle
        self._runtime = leader.context.runtime

    async def run(self) -> None:
        """Run for as long as the leadership lasts."""
        await self._idle.is_used.wait()
        events = self._leader.context.events
        await Loop(self._runtime, "idle records", self._update, LoopSchedule(ROUND_S), events).run()

    async def _update(self) -> None:
        queue = self._idle.queue
        collection_ids = queue.take()
        for collection_id in collection_ids:
            queue.release(collection_id)
            if collection_id in self._idle.records:  # It is due.
                self._leader.mark(collection_id)
        for start in range(0, len(collection_ids), RECORDS_AT_ONCE):
            try:
                await self._update_batch(collection_ids[start : start + RECORDS_AT_ONCE])
            except BaseException:
                for collection_id in collection_ids[start:]:
                    queue.add(collection_id)
                raise
            await self._runtime.clock.sleep(0)

    async def _update_batch(self, collection_ids: list[int]) -> None:
        leader, idle = self._leader, self._idle
        records: list[IdleRecord] = []
        dropped_ids: list[int] = []
        for collection_id in collection_ids:
            idle.queue.forget(collection_id)  # This round sees every change so far.
            if not leader.catalog.database_of(collection_id):
                dropped_ids.append(collection_id)
            elif idle.needs_record(collection_id):
                collection = leader.catalog.collections[collection_id].record
                manifests = self._settled_manifests(collection)
                if manifests is None:
                    idle.queue.add(collection_id)
                elif (record := self._describe(collection, manifests)) is not None:
                    records.append(record)
        puts = [
            Put(record.key, encode(record)) for record in records if record != idle.latest.get(record.collection_id)
        ]
        deletes = [Delete(idle_key(collection_id)) for collection_id in dropped_ids if collection_id in idle.latest]
        if idle.is_stored and (puts or deletes):
            await run(leader.context.meta, Transaction((), (*puts, *deletes)), (leader.guard,))
        for collection_id in dropped_ids:
            idle.latest.pop(collection_id, None)
        for record in records:
            idle.latest[record.collection_id] = record
            if not leader.catalog.database_of(record.collection_id):  # It was dropped while its record was stored.
                idle.note_change(record.collection_id)
            elif idle.is_closed(record.collection_id) and not idle.queue.is_queued(record.collection_id):
                idle.add(record)

    def _settled_manifests(self, collection: Collection) -> list[Manifest] | None:
        """Return the collection's manifests if placement, the scheduler and the collector are done with them."""
        leader = self._leader
        states = [leader.shards.get(vchannel) for vchannel in collection.vchannels]
        manifests = [state.manifest for state in states if state is not None]
        if len(manifests) < len(states) or leader.is_scheduled(collection.collection_id):
            return None
        is_collected = all(leader.collector.is_done(manifest.vchannel, manifest.version) for manifest in manifests)
        return manifests if is_collected and leader.background.is_settled(collection, manifests) else None

    def _describe(self, collection: Collection, manifests: list[Manifest]) -> IdleRecord | None:
        """Return the collection's record, or None if a start or a status report has to look at it."""
        leader, collection_id = self._leader, collection.collection_id
        status = CollectionStatus(leader, collection, NodeCounts(), {})
        summary = status.summary
        if summary.state not in ("loaded", "released") or summary.oldest_lease or summary.unindexed_rows:
            return None
        if any(status.jobs()) or any(status.warnings()) or len(collection.partitions) > PARTITIONS_MAX:
            return None
        if any(warn_of_collection(collection, summary.database)) or has_doubtful_pooling(collection):
            return None
        if any(manifest.imports or manifest.deletes for manifest in manifests):
            return None
        now_ms = self._runtime.clock.now_ms()
        timer_ms = now_ms + 1000 * leader.background.next_check_in_s(collection_id)
        record = IdleRecord(
            collection_id=collection_id,
            fingerprint=self._idle.fingerprint(collection, (manifest.token for manifest in manifests)),
            due_ms=int(min(timer_ms, NEVER_MS)),
            summary=summary,
            partition_bytes=dict(leader.disk_quotas.measure(collection)),
            recheck_ms=now_ms + RECHECK_MS + self._runtime.random.below(RECHECK_MS),
        )
        known = self._idle.latest.get(collection_id)
        if known is None or known.fingerprint != record.fingerprint or min(known.due_ms, known.recheck_ms) <= now_ms:
            return record
        was_only_read = known.due_ms <= timer_ms + 1000
        return known if was_only_read else record
