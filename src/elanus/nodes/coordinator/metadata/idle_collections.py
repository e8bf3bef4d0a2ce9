"""The dormant collections that are known to need no background work, so that a start need not read their manifests.

A collection is *idle* while its `IdleRecord` matches the settings, its catalog record and its manifests, and is not
due. Any change or read ends that, and the collection is then checked like any other. `jobs.idle_recorder` writes the
records.

Only a standalone server uses them. A cluster's new leader must visit every shard, since a delegator may still serve a
view from an earlier one.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
from collections.abc import Iterable, Iterator, Set
from typing import Final

import msgspec

from elanus.meta.catalog import fetch_all, stored
from elanus.meta.records import IDLE, SHARDS, Collection, IdleRecord, ShardPointer, shard_key
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog

FINGERPRINT_BYTES: Final = 16


class IdleCollections:
    """The idle collections of one leader. `settings` are those that decide about background work."""

    def __init__(
        self, context: CoordinatorContext, catalog: Catalog, dormant_ids: Set[int], settings: msgspec.Struct
    ) -> None:
        self._context = context
        self._catalog = catalog
        self._dormant_ids = dormant_ids
        self._settings = msgspec.msgpack.encode((context.protocol.newest, settings))
        self._is_enabled = False
        self.records: dict[int, IdleRecord] = {}
        """Those of the idle collections."""
        self.stored: dict[int, IdleRecord] = {}
        """Those in the meta store, matching or not."""
        self.changed_ids: dict[int, None] = {}
        """The collections whose record may have to be written or removed."""
        self.is_used = asyncio.Event()
        """Set once a collection is dormant, or has a record."""
        self._due: list[tuple[int, int]] = []
        """A heap of (due time, collection id), with outdated entries."""

    async def load(self) -> dict[str, int]:
        """Find the idle collections. Return the revisions of their shards' pointers, by key."""
        meta, now_ms = self._context.meta, self._context.runtime.clock.now_ms()
        self._is_enabled = True
        self.stored = {known.record.collection_id: known.record for known in await fetch_all(meta, IdleRecord, IDLE)}
        items = {item.key: item for item in await meta.range(SHARDS)} if self.stored else {}
        revisions: dict[str, int] = {}
        for collection_id, record in self.stored.items():
            known = self._catalog.collections.get(collection_id)
            if known is None:
                self.note_change(collection_id)
            elif collection_id in self._dormant_ids and record.due_ms > now_ms:
                own_items = [items[key] for key in map(shard_key, known.record.vchannels) if key in items]
                tokens = [stored(ShardPointer, item).record.token for item in own_items]
                if record.fingerprint == self.fingerprint(known.record, tokens):
                    self.add(record)
                    revisions |= {item.key: item.mod_revision for item in own_items}
        return revisions

    def fingerprint(self, collection: Collection, manifest_tokens: Iterable[str]) -> bytes:
        """Return a hash of all that a collection's background work depends on, other than the time."""
        inputs = collection, self._catalog.database_properties(collection.database_id), list(manifest_tokens)
        return hashlib.blake2b(self._settings + msgspec.msgpack.encode(inputs), digest_size=FINGERPRINT_BYTES).digest()

    def add(self, record: IdleRecord) -> None:
        """Make a collection idle, whose record is stored and matches."""
        self.records[record.collection_id] = record
        heapq.heappush(self._due, (record.due_ms, record.collection_id))
        if len(self._due) > 2 * len(self.stored):
            self._due = sorted((known.due_ms, collection_id) for collection_id, known in self.records.items())
        self.is_used.set()

    def note_change(self, collection_id: int) -> None:
        """End the collection's idleness, until it has been checked again."""
        self.records.pop(collection_id, None)
        if self._is_enabled and (collection_id in self._dormant_ids or collection_id in self.stored):
            self.changed_ids[collection_id] = None
            self.is_used.set()

    def take_due(self) -> Iterator[int]:
        """Yield the idle collections whose time has come."""
        now_ms = self._context.runtime.clock.now_ms()
        while self._due and self._due[0][0] <= now_ms:
            _, collection_id = heapq.heappop(self._due)
            if collection_id in self.records and self.records[collection_id].due_ms <= now_ms:
                yield collection_id
