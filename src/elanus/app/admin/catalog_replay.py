"""The catalog that `elanus rebuild` reconstructs: a checkpoint plus the DDL replayed from the WAL."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from elanus.app.admin.store_migration import IDS_AHEAD, TIMESTAMPS_AHEAD_MS
from elanus.meta.records import (
    COLLECTIONS,
    ID_BOUND,
    KEY_BOUND,
    LAST_DEFINITION,
    NODE_ID_BOUND,
    PCHANNELS,
    TIMESTAMP_BOUND,
    CatalogRecord,
    Collection,
    CollectionState,
    IdBound,
    Intent,
    KeyBound,
    LastDefinition,
    NodeIdBound,
    SchemaVersion,
    ShardPointer,
    TimestampBound,
    collection_key,
    decode,
    encode,
    load_key,
    shard_key,
)
from elanus.model.automatic_keys import key_at_time
from elanus.model.requests import PartitionInfo
from elanus.model.timestamp import compose, physical_ms
from elanus.model.wal_records import ChangeKind, ChangeRecord, DdlOperation, DdlRecord, Record, ShardChange
from elanus.objects import paths

NODE_IDS_AHEAD: Final = 1_000_000
"""More than the number of processes that can have started since a checkpoint."""
KEYS_AHEAD: Final = 1 << 36
"""More than the number of automatic keys that can have been drawn since a checkpoint."""


@dataclass
class CatalogDraft:
    """The keys and values of checkpoint `name`, with later changes applied.

    `lost` describes what is known to be missing, for display. `dropped_partitions` holds, by collection, the partitions
    dropped since the checkpoint.
    """

    values: dict[str, bytes]
    name: str
    records: int = 0
    timestamp_max: int = 0
    id_max: int = 0
    lost: list[str] = field(default_factory=list)
    dropped_partitions: dict[int, set[int]] = field(default_factory=dict)
    changed_collections: set[int] = field(default_factory=set)
    written_shards: set[str] = field(default_factory=set)
    _changes: dict[int, ShardChange] = field(default_factory=dict)
    _ddl_records: dict[int, DdlOperation] = field(default_factory=dict)

    def get[R: CatalogRecord](self, kind: type[R], key: str) -> R | None:
        """Return the record under a key, or None."""
        value = self.values.get(key)
        return None if value is None else decode(kind, value, f"{self.name}, {key}")

    def put(self, record: CatalogRecord) -> None:
        """Store a record, replacing any with the same key."""
        self.values[record.key] = encode(record)

    @property
    def last_ddl_number(self) -> int:
        """The number of the last DDL operation that the values include."""
        last = self.get(LastDefinition, LAST_DEFINITION)
        return 0 if last is None else last.number

    def pchannels(self) -> list[str]:
        """Return the sorted names of all pchannels."""
        return sorted(
            {key.removeprefix(PCHANNELS).partition("/")[0] for key in self.values if key.startswith(PCHANNELS)}
        )

    def collections(self) -> list[Collection]:
        """Return all collections, including those being dropped."""
        found = (self.get(Collection, key) for key in list(self.values) if key.startswith(COLLECTIONS))
        return [one for one in found if one is not None]

    # --- WAL replay -------------------------------------------------------------------------------------------------
    def saw(self, record: Record) -> None:
        """Collect a WAL record for `take_changes`, and track the highest ids and timestamps."""
        self.records += 1
        self.timestamp_max = max(self.timestamp_max, record.timestamp)
        if isinstance(record, DdlRecord):
            self.id_max = max(self.id_max, record.operation.number)
            self._ddl_records[record.operation.number] = record.operation
        elif isinstance(record, ChangeRecord):
            self.id_max = max(self.id_max, record.change.intent_id, record.change.collection_id)
            self._changes[record.change.intent_id] = record.change
        else:
            self.written_shards.add(record.vchannel)

    def take_changes(self, newest: int | None = None) -> None:
        """Replay DDL up to number `newest`, by default the last one in the WAL.

        Intents that reached the shards but never committed are restored, for the next coordinator to complete.
        """
        since = self.last_ddl_number
        committed = self._list_committed(since, max(self._ddl_records, default=0) if newest is None else newest)
        last = committed[-1].number if committed else since
        ended = {key for one in committed for key in one.removed}
        steps: dict[int, ShardChange | DdlOperation] = {
            number: change
            for number, change in self._changes.items()
            if number > since and _intent_key(number) not in ended and _intent_key(number) not in self.values
        }
        steps.update((one.number, one) for one in committed)
        for number, step in sorted(steps.items()):
            if isinstance(step, DdlOperation):
                self._define(step)
            elif not step.intent:
                self._take(step, self.get(Collection, collection_key(step.collection_id)))
            elif number > last:
                self.values[_intent_key(number)] = step.intent
        if last:
            self.put(LastDefinition(number=last))

    def _list_committed(self, since: int, newest: int) -> list[DdlOperation]:
        """Return the committed DDL records after `since`, oldest first.

        Each record names its committed predecessor, so records outside that chain never committed. The newest one's
        outcome is unknown, and either is correct.
        """
        found, number = [], newest
        while number > since:
            definition = self._ddl_records.get(number)
            if definition is None:
                self.lost.append(f"DDL operation {number}: its WAL record is missing, or an older release wrote none")
                number = max((one for one in self._ddl_records if one < number), default=0)
                continue
            found.append(definition)
            number = definition.after
        return found[::-1]

    def _define(self, definition: DdlOperation) -> None:
        for key in definition.removed:
            self.values.pop(key, None)
        for key, value in definition.values.items():
            if key.startswith(COLLECTIONS):
                self._change(decode(Collection, value, f"definition {definition.number}, {key}"))
            self.values[key] = value

    def _change(self, collection: Collection) -> None:
        """Replace a collection's record, and note which partitions were dropped."""
        old, stored = self.get(Collection, collection.key), {one.partition_id for one in collection.partitions}
        if old is not None:
            gone = {one.partition_id for one in old.partitions} - stored
            self.dropped_partitions.setdefault(collection.collection_id, set()).update(gone)
        self.changed_collections.add(collection.collection_id)
        self.put(collection)

    def _take(self, change: ShardChange, collection: Collection | None) -> None:
        """Apply a shard change from a release that did not log DDL. Such records lack names and properties."""
        number, name = change.collection_id, "" if change.schema is None else change.schema.name
        if collection is None:
            message = f"collection {number} ({name}) was created after the snapshot: its files are kept, and not served"
            if change.kind == ChangeKind.CREATE:
                self.lost.append(message)
            elif change.kind == ChangeKind.DROP:
                self.lost = [one for one in self.lost if not one.startswith(f"collection {number} ")]
            return
        partitions = collection.partitions
        match change.kind:
            case ChangeKind.DROP:
                self.drop(collection)
                return
            case ChangeKind.CREATE_PARTITION:
                known = {one.partition_id for one in partitions}
                for partition_id in set(change.partition_ids) - known:
                    partitions += (PartitionInfo(partition_id, f"recovered_{partition_id}", 0),)
                    self.lost.append(f"collection {collection.name}: the name of partition recovered_{partition_id}")
            case ChangeKind.DROP_PARTITION:
                partitions = tuple(one for one in partitions if one.partition_id not in change.partition_ids)
            case ChangeKind.REPLACE_PARTITIONS:
                new_ids = dict(zip(change.dropped_partition_ids, change.partition_ids, strict=True))
                partitions = tuple(
                    msgspec.structs.replace(one, partition_id=new_ids.get(one.partition_id, one.partition_id))
                    for one in partitions
                )
            case ChangeKind.ALTER_SCHEMA if (
                change.schema is not None and change.schema.version > collection.schema.version
            ):
                self.put(SchemaVersion(collection_id=number, schema=change.schema))
                collection = msgspec.structs.replace(collection, schema=change.schema)
        self._change(msgspec.structs.replace(collection, partitions=partitions))

    # --- finishing --------------------------------------------------------------------------------------------------
    def drop(self, collection: Collection) -> None:
        """Mark a collection as dropped, as DDL does: hidden and closed to commits.

        The next leader deletes its files.
        """
        self.values.pop(load_key(collection.collection_id), None)
        self.put(msgspec.structs.replace(collection, state=CollectionState.DROPPING))
        for vchannel in collection.vchannels:
            pointer = self.get(ShardPointer, shard_key(vchannel))
            if pointer is not None:
                self.put(msgspec.structs.replace(pointer, dropped=True))

    def raise_bounds(self, now: int, names: Iterable[str]) -> None:
        """Raise the id and timestamp bounds above everything that was ever allocated."""
        fencing_tokens = (paths.fencing_token_of(paths.token_of(name) or "") for name in names)
        leads = [
            fencing_token.number
            for fencing_token in fencing_tokens
            if fencing_token is not None and fencing_token.committer is paths.Committer.COORDINATOR
        ]
        timestamps, ids = self.get(TimestampBound, TIMESTAMP_BOUND), self.get(IdBound, ID_BOUND)
        nodes = self.get(NodeIdBound, NODE_ID_BOUND)
        timestamp = max(now, self.timestamp_max, 0 if timestamps is None else timestamps.value)
        highest = max(now, self.id_max, 0 if ids is None else ids.value, *leads)
        self.put(TimestampBound(value=timestamp + compose(TIMESTAMPS_AHEAD_MS)))
        self.put(IdBound(value=highest + IDS_AHEAD))
        keys = self.get(KeyBound, KEY_BOUND)
        self.put(KeyBound(value=max(key_at_time(physical_ms(now)), 0 if keys is None else keys.value) + KEYS_AHEAD))
        self.put(NodeIdBound(value=(0 if nodes is None else nodes.value) + NODE_IDS_AHEAD))


def _intent_key(number: int) -> str:
    return Intent(intent_id=number, kind="").key
