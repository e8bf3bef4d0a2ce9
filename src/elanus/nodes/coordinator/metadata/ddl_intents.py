"""DDL intents: each holds enough to complete its operation after any crash.

An intent is stored before the first WAL record and removed by the transaction that commits its result. Each of its WAL
records carries its id. A shard ignores ids up to the last one that it applied, so replaying an intent is harmless.
"""

from __future__ import annotations

import msgspec

from elanus.meta.records import Collection, Intent
from elanus.model.index import IndexDefinition
from elanus.model.requests import PartitionInfo
from elanus.model.schema import CollectionSchema
from elanus.model.segment import FileRef


class CreateCollection(msgspec.Struct, frozen=True, tag="create_collection"):
    """Create these shards, then store the record."""

    collection: Collection


class DropCollection(msgspec.Struct, frozen=True, tag="drop_collection"):
    """Drop all shards, then hide the record."""

    collection_id: int


class CreatePartition(msgspec.Struct, frozen=True, tag="create_partition"):
    """Add a partition to all shards, then to the record."""

    collection_id: int
    partition: PartitionInfo


class DropPartition(msgspec.Struct, frozen=True, tag="drop_partition"):
    """Drop a partition from all shards, then its segments and its entry. The history restarts at `timestamp`."""

    collection_id: int
    partition_id: int
    timestamp: int = 0


class AlterSchema(msgspec.Struct, frozen=True, tag="alter_schema"):
    """Send the new schema to all shards, then update the record.

    `timestamp` becomes the collection's update time. `index` is added with the schema; the indexes of dropped fields
    are removed. `properties`, if set, replace the collection's.
    """

    collection_id: int
    schema: CollectionSchema
    timestamp: int
    index: IndexDefinition | None = None
    properties: dict[str, str] | None = None


class TruncateCollection(msgspec.Struct, frozen=True, tag="truncate_collection"):
    """Replace every partition by an empty one of the same name, in all shards, then in the record.

    `partitions` are the new ones, in the order of those they replace. The history restarts at `timestamp`."""

    collection_id: int
    partitions: tuple[PartitionInfo, ...]
    timestamp: int = 0


class RestoreCollections(msgspec.Struct, frozen=True, tag="restore_collections"):
    """Create everything in the restore's backup manifest (`meta.backup_manifest`)."""

    restore_id: int
    file: FileRef


Body = (
    CreateCollection
    | DropCollection
    | CreatePartition
    | DropPartition
    | AlterSchema
    | TruncateCollection
    | RestoreCollections
)
_DECODER = msgspec.msgpack.Decoder(Body)


def encode_body(body: Body) -> bytes:
    """Encode a value for `Intent.body`."""
    return msgspec.msgpack.encode(body)


def decode_body(intent: Intent) -> Body:
    body: Body = _DECODER.decode(intent.body)
    return body


def collection_of(body: Body) -> int:
    """Return the id of the intent's collection, or 0 if it affects several."""
    match body:
        case CreateCollection():
            return body.collection.collection_id
        case RestoreCollections():
            return 0
        case _:
            return body.collection_id
