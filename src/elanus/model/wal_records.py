"""WAL record types: writes, shard DDL changes and catalog changes."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

import msgspec
import numpy as np

from elanus.model.columns import Batch, Column, Rows
from elanus.model.schema import CollectionSchema
from elanus.model.write_ids import WriteId

RECORD_VERSION: Final = 1
READ_TIMESTAMP_VERSION: Final = 5
"""Of a write with a read timestamp or an awaited version."""
KEY_SCOPES_VERSION: Final = 11
"""Of a delete that names a partition for each key."""


class ChangeKind(StrEnum):
    """The effect of a DDL operation on a shard. The values are stored in the WAL."""

    CREATE = "create"
    DROP = "drop"
    CREATE_PARTITION = "create_partition"
    DROP_PARTITION = "drop_partition"
    REPLACE_PARTITIONS = "replace_partitions"
    """Adds `partition_ids` and drops `dropped_partition_ids`."""
    ALTER_SCHEMA = "alter_schema"


class ShardChange(msgspec.Struct, frozen=True, kw_only=True):
    """A DDL record of one shard. `intent_id` makes it idempotent: a shard ignores ids up to the last it applied.

    `intent` is the catalog's record of the operation in progress, so that it can be resumed from the WAL alone.
    """

    vchannel: str
    collection_id: int
    kind: ChangeKind
    intent_id: int
    schema: CollectionSchema | None = None
    partition_ids: tuple[int, ...] = ()
    dropped_partition_ids: tuple[int, ...] = ()
    intent: bytes = b""


class DdlOperation(msgspec.Struct, frozen=True, kw_only=True):
    """A catalog change, logged just before its commit: the keys to set and the keys to remove.

    `number` increases with each record. `after` is the number of the last committed change. A record that was never
    committed is therefore detected by the next one, whose `after` skips it.
    """

    vchannel: str
    number: int
    after: int
    values: dict[str, bytes] = {}
    removed: tuple[str, ...] = ()

    @property
    def is_noop(self) -> bool:
        """Whether the record changes nothing, and only lets truncation delete the records before it."""
        return self.number == 0


@dataclass(frozen=True, slots=True)
class WriteRecord:
    """One shard's part of a write request, at one timestamp.

    The deletes of `delete_keys` (in `delete_partition_id`, or in all partitions if 0) take effect just before the rows
    of `batch`, whose partitions are `partition_ids`. If a filter chose those keys at `read_timestamp`, they spare newer
    rows. `awaited_version` announces the commit of an import: from this record on, only a manifest of at least that
    version tells which rows a timestamp has. With `precedes_swap`, that version has the import's rows, all shards have
    loaded theirs, and Strong reads wait for it too. A release that ignores this field lets them go on. `analyzers`
    has, by function output field, the fingerprint of the analyzer that made the terms of all these rows, if known.
    `delete_partition_ids` has a partition for each of `delete_keys`, in place of `delete_partition_id`.
    """

    vchannel: str
    timestamp: int
    schema_version: int
    batch: Batch | None = None
    partition_ids: Rows | None = None
    delete_keys: Column | None = None
    delete_partition_id: int = 0
    write_id: WriteId | None = None
    read_timestamp: int = 0
    awaited_version: int = 0
    precedes_swap: bool = False
    analyzers: dict[int, str] | None = None
    delete_partition_ids: Rows | None = None

    @property
    def format_version(self) -> int:
        """The oldest format version whose readers apply the record rightly."""
        if self.delete_partition_ids is not None:
            return KEY_SCOPES_VERSION
        return READ_TIMESTAMP_VERSION if self.read_timestamp or self.awaited_version else RECORD_VERSION

    @property
    def delete_scopes(self) -> Rows:
        """The partition in which each of `delete_keys` is deleted, or 0 for all."""
        if self.delete_partition_ids is not None:
            return self.delete_partition_ids
        return np.full(0 if self.delete_keys is None else len(self.delete_keys), self.delete_partition_id, np.int64)

    @property
    def may_start_import(self) -> bool:
        """Whether it only takes a timestamp, as the record does from which deletes apply to a bulk import's rows."""
        return self.batch is None and self.delete_keys is None and not self.awaited_version


@dataclass(frozen=True, slots=True)
class ChangeRecord:
    """A shard DDL change, ordered among the writes."""

    vchannel: str
    timestamp: int
    change: ShardChange


@dataclass(frozen=True, slots=True)
class DdlRecord:
    """A catalog change, ordered among the writes. Its vchannel belongs to no shard."""

    vchannel: str
    timestamp: int
    operation: DdlOperation


Record = WriteRecord | ChangeRecord | DdlRecord
