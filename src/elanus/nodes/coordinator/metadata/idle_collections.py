"""The closed collections that need no background work, so that neither a start nor a status report has to visit them.

A collection is *closed* while it is dormant, or released in a store with more collections than may be open. It is
*idle* while its `IdleRecord` matches the settings, its catalog record and its manifests, and is not due. Any change or
read ends that, and the collection is then checked like any other. `jobs.idle_recorder` makes the records.

Only a standalone server stores them, also for its open collections, most of which the next start leaves dormant. A
cluster's new leader must visit every shard, since a delegator may still serve a view from an earlier one.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterable, Set
from operator import attrgetter
from typing import Final

import msgspec

from elanus.base.runtime.keyed_queue import KeyedQueue
from elanus.meta.catalog import fetch_all, stored
from elanus.meta.records import IDLE, SHARDS, Collection, IdleRecord, ShardPointer, shard_key
from elanus.model.collection_pages import CollectionSums
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.nodes.coordinator.status.plugins import plugin_warnings

FINGERPRINT_BYTES: Final = 16
RECHECK_PAUSE_MS: Final = 10_000
"""The pause between the routine checks that became due while no server ran."""


class IdleCollections:
    """The idle collections of one leader. `settings` are those that decide about background work."""

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        dormant_ids: Set[int],
        settings: msgspec.Struct,
        *,
        open_max: int,
        is_stored: bool,
    ) -> None:
        self._context = context
        self._catalog = catalog
        self._dormant_ids = dormant_ids
        self._settings = msgspec.msgpack.encode((context.protocol.newest, settings))
        self._open_max = open_max
        self._is_loaded = False
        self._was_store_large = False
        self.is_stored = is_stored
        self.records: dict[int, IdleRecord] = {}
        """Those of the idle collections."""
        self.sums = CollectionSums()
        """Of their summaries."""
        self.active_ids: set[int] = set()
        """The catalog's other collections."""
        self.latest: dict[int, IdleRecord] = {}
        """Each collection's last record, matching or not."""
        self.queue = KeyedQueue(lambda: context.runtime.clock.now_ms() / 1000, lambda: None)
        """The collections whose record may have to be written or removed, and the idle ones for when they are due.

        It goes by the wall clock, which does not stand still while the machine sleeps.
        """
        self.is_used = asyncio.Event()
        """Set once a collection needs a record, or has one."""

    async def load(self) -> dict[str, int]:
        """Find the idle collections. Return the revisions of their shards' pointers, by key."""
        meta, now_ms = self._context.meta, self._context.runtime.clock.now_ms()
        self._is_loaded = True
        if self.is_stored:
            records = (known.record for known in await fetch_all(meta, IdleRecord, IDLE))
            self.latest = {record.collection_id: record for record in records}
        items = {item.key: item for item in await meta.range(SHARDS)} if self.latest else {}
        revisions: dict[str, int] = {}
        next_recheck_ms = now_ms
        for record in sorted(self.latest.values(), key=attrgetter("recheck_ms")):
            collection_id = record.collection_id
            if not self._catalog.database_of(collection_id):
                self.note_change(collection_id)
            elif self.is_closed(collection_id) and record.due_ms > now_ms:
                collection = self._catalog.collections[collection_id].record
                own_items = [items[key] for key in map(shard_key, collection.vchannels) if key in items]
                tokens = [stored(ShardPointer, item).record.token for item in own_items]
                is_current = record.fingerprint == self.fingerprint(collection, tokens)
                if is_current and not any(plugin_warnings(collection, record.summary.database)):
                    self.add(record, next_recheck_ms)
                    if record.recheck_ms < now_ms:
                        next_recheck_ms += RECHECK_PAUSE_MS
                    revisions |= {item.key: item.mod_revision for item in own_items}
        return revisions

    def is_closed(self, collection_id: int) -> bool:
        if not self._catalog.database_of(collection_id):
            return False
        if collection_id in self._catalog.loads:
            return collection_id in self._dormant_ids
        return self._is_store_large

    def needs_record(self, collection_id: int) -> bool:
        """Return whether the collection is closed, or may be at the next start."""
        if self.is_stored and self._is_store_large:
            return bool(self._catalog.database_of(collection_id))
        return self.is_closed(collection_id)

    @property
    def _is_store_large(self) -> bool:
        return len(self._catalog.collections) > self._open_max

    def fingerprint(self, collection: Collection, manifest_tokens: Iterable[str]) -> bytes:
        """Return a hash of all that a collection's background work and summary depend on, other than the time."""
        catalog = self._catalog
        database = catalog.database_name(collection.database_id), catalog.database_properties(collection.database_id)
        inputs = collection, database, collection.collection_id in catalog.loads, list(manifest_tokens)
        return hashlib.blake2b(self._settings + msgspec.msgpack.encode(inputs), digest_size=FINGERPRINT_BYTES).digest()

    def add(self, record: IdleRecord, recheck_ms: int = 0) -> None:
        """Make a collection idle, whose latest record matches. `recheck_ms` postpones its routine check."""
        self.records[record.collection_id] = record
        self.sums.add(record.summary)
        self.active_ids.remove(record.collection_id)
        self.queue.add_at(record.collection_id, min(record.due_ms, max(record.recheck_ms, recheck_ms)) / 1000)
        self.is_used.set()

    def note_change(self, collection_id: int) -> None:
        """End the collection's idleness, until it has been checked again."""
        if (record := self.records.pop(collection_id, None)) is not None:
            self.sums.subtract(record.summary)
        if collection_id in self._catalog.collections:
            self.active_ids.add(collection_id)
        else:
            self.active_ids.discard(collection_id)
        if not self._is_loaded:
            return
        affected_ids = {collection_id}
        if self._is_store_large and not self._was_store_large:
            affected_ids |= self.active_ids  # They needed no record while the store was small.
        self._was_store_large = self._is_store_large
        for changed_id in sorted(affected_ids):
            if changed_id in self.latest or self.needs_record(changed_id):
                self.queue.add(changed_id)
                self.is_used.set()
