"""What stands in the log: writes, DDL changes of a shard, and changes of the catalog."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

import msgspec

from elanus.model.columns import Batch, Column, Rows
from elanus.model.schema import CollectionSchema


class ChangeKind(StrEnum):
    """What a definition does to a shard; the values stand in logs."""

    CREATE = "create"
    DROP = "drop"
    CREATE_PARTITION = "create_partition"
    DROP_PARTITION = "drop_partition"
    REPLACE_PARTITIONS = "replace_partitions"
    """`partition_ids` come, `dropped_partition_ids` go."""
    ALTER_SCHEMA = "alter_schema"


class ShardChange(msgspec.Struct, frozen=True, kw_only=True):
    """A DDL record of one shard. `intent_id` makes it idempotent: a shard ignores ids not above the last it applied.

    `intent`: the catalog's record of what is under way, for whoever has nothing but the log to carry it on from."""

    vchannel: str
    collection_id: int
    kind: ChangeKind
    intent_id: int
    schema: CollectionSchema | None = None
    partition_ids: tuple[int, ...] = ()
    dropped_partition_ids: tuple[int, ...] = ()
    intent: bytes = b""


class Definition(msgspec.Struct, frozen=True, kw_only=True):
    """A change of the catalog, as it is about to be committed: the values that keys get, and the keys that go.

    Numbers rise. `after` is that of the last definition that was committed before. So a record whose commit never came
    is known by the next one, which doesn't name it."""

    vchannel: str
    number: int
    after: int
    values: dict[str, bytes] = {}
    removed: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class WriteRecord:
    """One request's part for one shard, at one timestamp. The deletes (of `delete_keys`, in one partition or in all: 0)
    take effect just before the rows of `batch`, whose partitions are `partition_ids`."""

    vchannel: str
    timestamp: int
    schema_version: int
    batch: Batch | None = None
    partition_ids: Rows | None = None
    delete_keys: Column | None = None
    delete_partition_id: int = 0


@dataclass(frozen=True, slots=True)
class ChangeRecord:
    """A DDL change at its place among the writes."""

    vchannel: str
    timestamp: int
    change: ShardChange


@dataclass(frozen=True, slots=True)
class DefinitionRecord:
    """A change of the catalog at its place among the writes. Its vchannel is no shard's."""

    vchannel: str
    timestamp: int
    definition: Definition


Record = WriteRecord | ChangeRecord | DefinitionRecord
