"""Catalog transactions as values, and the functions that read records and run transactions.

Each builder defines the preconditions (compares) and operations of one kind of change. A coordinator guards every
change with `elected` and a pchannel owner with `owns`, so a former leader or owner cannot change anything. A failed
guard means that a successor has taken over, and raises FencedError, which is permanent. Any other failed compare means
that the records changed since they were read, and raises ConflictError: read them again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from elanus.base.errors import Action, CorruptedError, ElanusError, FencedError, check
from elanus.base.limits import META_VALUE_BYTES_MAX
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.records import (
    ELECTION,
    CatalogCheckpoint,
    CatalogRecord,
    Collection,
    Intent,
    Pchannel,
    PrincipalTags,
    ReplayFrom,
    SchemaVersion,
    ShardPointer,
    decode,
    encode,
    owner_key,
    pchannel_prefix,
    replay_key,
)
from elanus.meta.store import (
    NO_LEASE,
    Compare,
    Delete,
    Item,
    MetaStore,
    Operation,
    Put,
    Transaction,
    absent,
    created_at,
    unchanged,
)
from elanus.model.channel import ORIGIN, Position
from elanus.model.row_policies import Tags
from elanus.model.segment import FileRef
from elanus.model.write_ids import SavedWriteIds
from elanus.objects import paths
from elanus.objects.checksums import checksum, read_verified, write_file
from elanus.objects.store import ObjectStore

REMOVALS_MAX: Final = 64
"""Records removed per transaction. Leaves capacity for guards and other operations."""


class ConflictError(ElanusError):
    """A concurrent change modified the records that a transaction depends on. Nothing was written; reread and retry."""

    code = 5
    action = Action.RETRY


@dataclass(frozen=True)
class StoredRecord[R: CatalogRecord]:
    """A record with the revisions of its key."""

    record: R
    create_revision: int
    mod_revision: int


# --- reading --------------------------------------------------------------------------------------------------------
def stored[R: CatalogRecord](kind: type[R], item: Item) -> StoredRecord[R]:
    """Decode the record in an item. Raises CorruptedError or NewerFormatError."""
    return StoredRecord(decode(kind, item.value, f"meta key {item.key}"), item.create_revision, item.mod_revision)


async def fetch[R: CatalogRecord](store: MetaStore, kind: type[R], key: str) -> StoredRecord[R] | None:
    """Read the record under a key. Linearizable."""
    item = await store.get(key)
    return None if item is None else stored(kind, item)


async def fetch_all[R: CatalogRecord](store: MetaStore, kind: type[R], prefix: str) -> list[StoredRecord[R]]:
    """Read all records under a prefix at one revision, in key order. Linearizable."""
    return [stored(kind, item) for item in await store.range(prefix)]


class ChannelRecords(NamedTuple):
    """Both records of a pchannel, read at one revision."""

    owner: StoredRecord[Pchannel]
    replay_from: StoredRecord[ReplayFrom]


async def fetch_channel(store: MetaStore, name: str) -> ChannelRecords | None:
    """Read a pchannel's records, or return None before its first assignment. Linearizable."""
    items = {item.key: item for item in await store.range(pchannel_prefix(name))}
    if owner_key(name) not in items:
        return None
    return ChannelRecords(stored(Pchannel, items[owner_key(name)]), stored(ReplayFrom, items[replay_key(name)]))


# --- guards ---------------------------------------------------------------------------------------------------------
def elected(term: int) -> Compare:
    """Return the guard that the coordinator of `term` (its election key's create revision) is still the leader."""
    return created_at(ELECTION, term)


def owns(owner: StoredRecord[Pchannel]) -> Compare:
    """Return the guard that the pchannel still has the owner and term of this record."""
    return unchanged(owner.record.key, owner.mod_revision)


# --- one record -----------------------------------------------------------------------------------------------------
def create(record: CatalogRecord, lease: int = NO_LEASE) -> Transaction:
    """Build a transaction that stores a record if its key does not exist."""
    return Transaction((absent(record.key),), (Put(record.key, encode(record), lease),))


def replace[R: CatalogRecord](old: StoredRecord[R], new: R) -> Transaction:
    """Build a transaction that replaces `old` with `new` if `old` is unchanged since it was read."""
    check(old.record.key == new.key, f"{new.key} cannot replace {old.record.key}")
    return Transaction((unchanged(new.key, old.mod_revision),), (Put(new.key, encode(new)),))


def create_or_replace[R: CatalogRecord](old: StoredRecord[R] | None, new: R) -> Transaction:
    return create(new) if old is None else replace(old, new)


def remove[R: CatalogRecord](old: StoredRecord[R]) -> Transaction:
    """Build a transaction that deletes a record if it is unchanged since it was read."""
    return Transaction((unchanged(old.record.key, old.mod_revision),), (Delete(old.record.key),))


def remove_all[R: CatalogRecord](records: Sequence[StoredRecord[R]]) -> list[Transaction]:
    """Build as many transactions as are needed to delete all these records."""
    parts = [records[start : start + REMOVALS_MAX] for start in range(0, len(records), REMOVALS_MAX)]
    return [combine(remove(record) for record in part) for part in parts]


def combine(transactions: Iterable[Transaction]) -> Transaction:
    """Merge transactions into one atomic transaction."""
    compares: list[Compare] = []
    operations: list[Operation] = []
    for transaction in transactions:
        compares += [compare for compare in transaction.compares if compare not in compares]
        operations += transaction.operations
    return Transaction(tuple(compares), tuple(operations))


# --- several records ------------------------------------------------------------------------------------------------
def create_collection(
    collection: Collection, pointers: Sequence[ShardPointer], intent: StoredRecord[Intent] | None
) -> Transaction:
    """Build a transaction that stores a collection, its first schema and its shard pointers, and ends the intent."""
    check(
        tuple(pointer.vchannel for pointer in pointers) == collection.vchannels,
        f"collection {collection.collection_id}: expected one pointer per shard",
    )
    version = SchemaVersion(collection_id=collection.collection_id, schema=collection.schema)
    parts = [create(collection), create(version), *(create(pointer) for pointer in pointers)]
    return combine(parts if intent is None else [*parts, remove(intent)])


def alter_schema(old: StoredRecord[Collection], new: Collection, intent: StoredRecord[Intent] | None) -> Transaction:
    """Build a transaction that stores a new schema version of a collection and ends the intent."""
    check(new.schema.version > old.record.schema.version, f"{new.name}: schema version {new.schema.version} is not new")
    parts = [replace(old, new), create(SchemaVersion(collection_id=new.collection_id, schema=new.schema))]
    return combine(parts if intent is None else [*parts, remove(intent)])


def put_principals(collection_id: int, principals: Mapping[str, Tags]) -> Iterator[Transaction]:
    """Yield as many transactions as are needed to store these principals' tags, replacing any that exist."""
    puts: list[Operation] = []
    size_bytes = 0
    for name, tags in principals.items():
        record = PrincipalTags(collection_id=collection_id, name=name, tags=tags)
        value = encode(record)
        if puts and (len(puts) == REMOVALS_MAX or size_bytes + len(value) > META_VALUE_BYTES_MAX):
            yield Transaction((), tuple(puts))
            puts, size_bytes = [], 0
        puts.append(Put(record.key, value))
        size_bytes += len(value)
    if puts:
        yield Transaction((), tuple(puts))


def tombstone(pointers: Iterable[StoredRecord[ShardPointer]]) -> Transaction:
    """Build a transaction that marks these shards as dropped, so that they reject further commits."""
    return combine(replace(old, msgspec.structs.replace(old.record, dropped=True)) for old in pointers)


def assign(channel: ChannelRecords | None, name: str, owner: int) -> tuple[Transaction, int]:
    """Return a transaction that assigns the pchannel to a node, and the new term. Commit it before notifying nodes."""
    if channel is None:
        first = Pchannel(name=name, term=1, owner=owner)
        return create(first) + create(ReplayFrom(name=name, position=ORIGIN)), 1
    term = channel.owner.record.term + 1
    return replace(channel.owner, Pchannel(name=name, term=term, owner=owner)), term


def advance_replay(
    channel: ChannelRecords,
    position: Position,
    timestamp: int,
    write_ids: SavedWriteIds | None = None,
    oldest_write: int | None = None,
) -> Transaction:
    """Build a transaction that advances the replay start, guarded by the term that was read.

    The caller must ensure that committed manifests cover every record below `position`, and that none of those records
    is later than `timestamp`.
    """
    old = channel.replay_from
    check(position >= old.record.position, f"{old.record.name}: replay cannot go back to {position}")
    new = ReplayFrom(
        name=old.record.name, position=position, timestamp=timestamp, write_ids=write_ids, oldest_write=oldest_write
    )
    return Transaction((owns(channel.owner),)) + replace(old, new)


# --- running --------------------------------------------------------------------------------------------------------
async def run(store: MetaStore, transaction: Transaction, guards: Sequence[Compare] = ()) -> int:
    """Run a transaction under the guards and return its revision.

    Raises FencedError if a guard fails, ConflictError if another compare fails, and OutcomeUnknownError if it may or
    may not have committed.
    """
    result = await store.transact((*guards, *transaction.compares), transaction.operations)
    if not result.succeeded:
        await check_guards(store, guards)
        raise ConflictError(f"changed concurrently: {', '.join(compare.key for compare in transaction.compares)}")
    return result.revision


async def check_guards(store: MetaStore, guards: Iterable[Compare]) -> None:
    """Raise FencedError unless all guards hold. Linearizable."""
    for guard in guards:
        if not guard.holds(await store.get(guard.key)):
            raise FencedError(f"{guard.key} has a new owner")


# --- catalog checkpoints --------------------------------------------------------------------------------------------
async def write_catalog_checkpoint(runtime: Runtime, meta: MetaStore, objects: ObjectStore, intent_id: int) -> FileRef:
    """Write a catalog checkpoint: an object with the whole catalog, from which the meta store can be rebuilt."""
    taken = await meta.snapshot("")
    values = tuple((item.key, item.value) for item in taken.items if item.lease == NO_LEASE)
    key = paths.catalog_snapshot(intent_id, runtime.random.token())
    return await write_file(
        runtime,
        objects,
        key,
        encode(CatalogCheckpoint(taken.revision, values, checksum(msgspec.msgpack.encode(values)))),
    )


async def read_catalog_checkpoint(runtime: Runtime, objects: ObjectStore, ref: FileRef) -> CatalogCheckpoint:
    """Read a catalog checkpoint. Raises CorruptedError, ObjectNotFoundError or NewerFormatError."""
    return decode_snapshot(await read_verified(runtime, objects, ref), ref.key)


def decode_snapshot(data: bytes, key: str) -> CatalogCheckpoint:
    """Decode a catalog checkpoint and verify its checksum. Raises CorruptedError or NewerFormatError."""
    try:
        snapshot = decode(CatalogCheckpoint, data, key)
    except UnicodeDecodeError as error:
        raise CorruptedError(f"{key}: {error}") from error
    if snapshot.checksum and snapshot.checksum != checksum(msgspec.msgpack.encode(snapshot.values)):
        raise CorruptedError(f"{key} is damaged: its checksum does not match")
    return snapshot
