"""The catalog in the coordinator's memory: the meta store's records, indexed by name and by id.

It is read when the coordinator is elected. After each transaction the coordinator reads back the records that it
changed; no other process writes them. The indexes are updated per record, so no lookup or read-back scans the catalog.
While a read is in flight, or after it has failed, lookups return the previous state: a collection must not appear to be
gone because the meta store is unreachable.
"""

from __future__ import annotations

import bisect
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from elanus.base.telemetry.events import Events
from elanus.meta.catalog import StoredRecord
from elanus.meta.catalog import stored as decoded
from elanus.meta.records import (
    ALIASES,
    COLLECTIONS,
    DATABASES,
    GROUP_CONFIGS,
    LOADS,
    Alias,
    CatalogRecord,
    Collection,
    CollectionState,
    Database,
    GroupConfigs,
    LoadRecord,
    collection_key,
    load_key,
)
from elanus.meta.store import Item, MetaStore
from elanus.model.channel import pchannel_of
from elanus.model.errors import AliasNotFoundError, CollectionNotFoundError, DatabaseNotFoundError
from elanus.model.properties import Level, history_ms
from elanus.model.protections import list_ineffective
from elanus.model.requests import CollectionRequest
from elanus.model.resource_groups import DEFAULT_GROUP_CONFIG, DEFAULT_RESOURCE_GROUP, ResourceGroupConfig
from elanus.model.schema import DEFAULT_DATABASE

_KINDS: Final[Mapping[str, type[CatalogRecord]]] = {
    COLLECTIONS: Collection,
    LOADS: LoadRecord,
    DATABASES: Database,
    ALIASES: Alias,
    GROUP_CONFIGS: GroupConfigs,
}
"""The cached kinds of record, by key prefix."""


class Catalog:
    """Cached database, collection, alias and load records.

    `changed` gets the id of each collection whose own record, load record or database has changed. `events` gets a
    warning when a record that is read or changed brings a protective property without effect.
    """

    def __init__(self, meta: MetaStore, changed: Callable[[int], None], events: Events) -> None:
        self._meta = meta
        self._events = events
        self._changed = changed
        self.databases: dict[str, StoredRecord[Database]] = {}
        self.collections: dict[int, StoredRecord[Collection]] = {}
        self.aliases: dict[tuple[int, str], StoredRecord[Alias]] = {}
        self.loads: dict[int, StoredRecord[LoadRecord]] = {}
        self.stored_configs: StoredRecord[GroupConfigs] | None = None
        self.created_ids: list[int] = []
        """Ascending, without the collections that are being dropped."""
        self.shard_counts = Counter[str]()
        """The shards of those collections, by pchannel."""
        self._records: dict[str, StoredRecord[Any]] = {}
        self._databases_by_id: dict[int, Database] = {}
        self._names: dict[int, dict[str, int]] = {}
        """Collection ids by database id and name, without the collections that are being dropped."""
        self._alias_names: dict[int, set[str]] = {}
        self._replicas: dict[int, list[tuple[str, int]]] = {}
        """(pchannel, replica count) for the shards of each collection that has several replicas."""
        self._replica_counts = Counter[tuple[str, int]]()

    async def refresh(self) -> None:
        """Read all records again."""
        items = {item.key: item for prefix in _KINDS for item in await self._meta.range(prefix)}
        self._apply({**dict.fromkeys(self._records), **items})

    async def refresh_collection(self, collection_id: int) -> None:
        """Read one collection's records again."""
        await self.refresh_keys((load_key(collection_id), collection_key(collection_id)))

    async def refresh_keys(self, keys: Iterable[str]) -> None:
        """Read these records again; keys of other kinds are ignored."""
        self._apply({key: await self._meta.get(key) for key in keys if key.startswith(tuple(_KINDS))})

    def _apply(self, items: Mapping[str, Item | None]) -> None:
        """Replace the changed records atomically; None stands for a record that is gone."""
        changes: dict[str, StoredRecord[Any] | None] = {}
        for key, item in items.items():
            known = self._records.get(key)
            if (known and known.mod_revision) != (item and item.mod_revision):
                kind = next(kind for prefix, kind in _KINDS.items() if key.startswith(prefix))
                changes[key] = None if item is None else decoded(kind, item)
        removed = [self._records.pop(key) for key in changes if key in self._records]
        added = {key: new for key, new in changes.items() if new is not None}
        for old in removed:
            self._remove(old.record)
        for key, new in added.items():
            self._records[key] = new
            self._add(new)
        for stored in (*removed, *added.values()):
            for collection_id in self._list_concerned(stored.record):
                self._changed(collection_id)
        replaced = {old.record.key: old.record for old in removed}
        for key, new in added.items():
            self._log_ineffective(new.record, replaced.get(key))

    def _log_ineffective(self, record: CatalogRecord, replaced: CatalogRecord | None) -> None:
        if isinstance(record, Database):
            level, database, collection = Level.DATABASE, record.name, ""
        elif isinstance(record, Collection) and (database := self.database_of(record.collection_id)):
            level, collection = Level.COLLECTION, record.name
        else:
            return
        old_properties = replaced.properties if isinstance(replaced, Database | Collection) else {}
        new_properties = {key: text for key, text in record.properties.items() if old_properties.get(key) != text}
        for key, advice in list_ineffective(new_properties, level):
            self._events.warning(
                "property.ineffective", database=database, collection=collection, property=key, advice=advice
            )

    def _list_concerned(self, record: CatalogRecord) -> Iterable[int]:
        if isinstance(record, Collection | LoadRecord):
            return (record.collection_id,)
        if isinstance(record, Database):
            return self._names.get(record.database_id, {}).values()
        return ()

    def _add(self, stored: StoredRecord[Any]) -> None:
        match stored.record:
            case Collection() as record:
                self.collections[record.collection_id] = stored
                if record.state is CollectionState.CREATED:
                    self._names.setdefault(record.database_id, {})[record.name] = record.collection_id
                    bisect.insort(self.created_ids, record.collection_id)
                    self.shard_counts.update(map(pchannel_of, record.vchannels))
                self._count_replicas(record.collection_id)
            case LoadRecord() as load:
                self.loads[load.collection_id] = stored
                self._count_replicas(load.collection_id)
            case Database() as database:
                self.databases[database.name] = stored
                self._databases_by_id[database.database_id] = database
            case Alias() as alias:
                self.aliases[alias.database_id, alias.name] = stored
                self._alias_names.setdefault(alias.collection_id, set()).add(alias.name)
            case GroupConfigs():
                self.stored_configs = stored

    def _remove(self, record: CatalogRecord) -> None:
        match record:
            case Collection():
                del self.collections[record.collection_id]
                if record.state is CollectionState.CREATED:
                    del self.created_ids[bisect.bisect_left(self.created_ids, record.collection_id)]
                    self.shard_counts.subtract(map(pchannel_of, record.vchannels))
                names = self._names.get(record.database_id, {})
                if names.get(record.name) == record.collection_id:
                    del names[record.name]
                    if not names:
                        del self._names[record.database_id]
                self._count_replicas(record.collection_id)
            case LoadRecord():
                del self.loads[record.collection_id]
                self._count_replicas(record.collection_id)
            case Database():
                del self.databases[record.name], self._databases_by_id[record.database_id]
            case Alias():
                del self.aliases[record.database_id, record.name]
                self._alias_names[record.collection_id].discard(record.name)
                if not self._alias_names[record.collection_id]:
                    del self._alias_names[record.collection_id]
            case GroupConfigs():
                self.stored_configs = None

    def _count_replicas(self, collection_id: int) -> None:
        if collection_id in self._replicas:
            self._replica_counts -= Counter(self._replicas.pop(collection_id))
        known, load = self.collections.get(collection_id), self.loads.get(collection_id)
        if known is not None and load is not None and load.record.replica_count > 1:
            shards = [(pchannel_of(one), load.record.replica_count) for one in known.record.vchannels]
            self._replicas[collection_id] = shards
            self._replica_counts.update(shards)

    def replicas_by_channel(self) -> dict[str, int]:
        """Return the largest replica count among the loaded collections of each pchannel, where it exceeds one."""
        return dict(sorted(self._replica_counts))

    @property
    def group_configs(self) -> dict[str, ResourceGroupConfig]:
        """The configuration of every resource group, the default group first."""
        stored = self.stored_configs
        return {DEFAULT_RESOURCE_GROUP: DEFAULT_GROUP_CONFIG, **({} if stored is None else stored.record.configs)}

    def load_id(self, collection_id: int) -> int:
        """Return a number that changes when the collection is released and loaded again; 0 if it is not loaded."""
        load = self.loads.get(collection_id)
        return 0 if load is None else load.create_revision

    def database(self, name: str) -> StoredRecord[Database]:
        """Return the named database; an empty name means the default. Raises DatabaseNotFoundError."""
        stored = self.databases.get(name or DEFAULT_DATABASE)
        if stored is None:
            raise DatabaseNotFoundError(name)
        return stored

    def collection(self, request: CollectionRequest) -> StoredRecord[Collection]:
        """Resolve a request's collection by name, alias or id. Raises CollectionNotFoundError."""
        if request.authorized_id or (not request.collection and request.collection_id):
            known = self.collections.get(request.authorized_id or request.collection_id)
            if known is not None and known.record.state is CollectionState.CREATED:
                return known
            raise CollectionNotFoundError(
                request.database or DEFAULT_DATABASE, request.collection or request.collection_id
            )
        database = self.database(request.database).record
        found = self.find(database.database_id, request.collection)
        if found is None:
            raise CollectionNotFoundError(database.name, request.collection)
        return found

    def find(self, database_id: int, name: str) -> StoredRecord[Collection] | None:
        """Return the collection with this name or alias, or None."""
        collection_id = self._names.get(database_id, {}).get(name)
        if collection_id is None:
            alias = self.aliases.get((database_id, name))
            if alias is None:
                return None
            collection_id = alias.record.collection_id
        return self.collections.get(collection_id)

    def is_name(self, database_id: int, name: str) -> bool:
        """Return whether a collection (not an alias) has this name."""
        return name in self._names.get(database_id, ())

    def alias(self, database: str, name: str) -> StoredRecord[Alias]:
        """Return the named alias. Raises AliasNotFoundError."""
        record = self.database(database).record
        stored = self.aliases.get((record.database_id, name))
        if stored is None:
            raise AliasNotFoundError(record.name, name)
        return stored

    def aliases_of(self, collection_id: int) -> tuple[str, ...]:
        """Return the sorted names of a collection's aliases."""
        return tuple(sorted(self._alias_names.get(collection_id, ())))

    def in_database(self, database_id: int) -> list[Collection]:
        """Return a database's collections, sorted by name."""
        names = sorted(self._names.get(database_id, {}).items())
        return [self.collections[collection_id].record for _, collection_id in names]

    def is_index_dropped(self, collection_id: int, index_id: int) -> bool:
        """Return whether the index, or its collection, is gone or going."""
        stored = self.collections.get(collection_id)
        if stored is None or stored.record.state is not CollectionState.CREATED:
            return True
        return all(index.index_id != index_id for index in stored.record.built_indexes)

    def collection_count(self, database_id: int | None = None) -> int:
        """Return the number of collections in one database, or in all, without those that are being dropped."""
        if database_id is None:
            return sum(map(len, self._names.values()))
        return len(self._names.get(database_id, ()))

    def database_properties(self, database_id: int) -> Mapping[str, str]:
        database = self._databases_by_id.get(database_id)
        return {} if database is None else database.properties

    def history_ms(self, collection: Collection) -> int:
        """Return how long the collection's history is retained; 0 if it is off."""
        return history_ms(collection.properties, self.database_properties(collection.database_id))

    def database_of(self, collection_id: int) -> str:
        """Return the name of the database that a collection is in now; empty if it was dropped."""
        known = self.collections.get(collection_id)
        if known is None or known.record.state is not CollectionState.CREATED:
            return ""
        return self.database_name(known.record.database_id)

    def names_of(self, collection_id: int) -> tuple[str, str] | None:
        """Return a collection's present database and name, or None if it was dropped."""
        database = self.database_of(collection_id)
        return (database, self.collections[collection_id].record.name) if database else None

    def database_name(self, database_id: int) -> str:
        return self._databases_by_id[database_id].name
