"""The write path: turns inserts and upserts into one record per shard, and builds the reply.

Validation comes first, then id allocation, then sending. `ShardRouter.write_all` handles rejections by shards.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Final

import numpy as np
import pyarrow.compute as pc
from msgspec.structs import replace

from elanus.base.limits import FILLED_BYTES_MAX
from elanus.base.process.memory_budget import MemoryBudget
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import BYTE_US, HIT_US, run_or_offload
from elanus.model.columns import Batch, Column, repeated
from elanus.model.errors import (
    PartitionNotFoundError,
    RequestError,
    SchemaMismatchError,
    UnsupportedError,
)
from elanus.model.requests import DeleteRequest, IncomingField, InsertRequest, MutationReply
from elanus.model.row_policies import RowAction
from elanus.model.schema import DEFAULT_PARTITION
from elanus.nodes.cluster.protocol_version import ClusterProtocol
from elanus.nodes.protocols.contracts import ShardRoute, ShardWrite, WriteReply
from elanus.nodes.proxy.collection_info import PARTITION_NAMED_TEXT, AdmittedEntry, CollectionEntry
from elanus.nodes.proxy.ddl.names import check_collection, check_partition_name
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.shard_router import ShardRouter
from elanus.nodes.proxy.writes.delete import Deleter
from elanus.nodes.proxy.writes.ids import IdSource
from elanus.nodes.proxy.writes.protected import ProtectedWriter
from elanus.nodes.proxy.writes.supplied_values import relax_rules
from elanus.rows.defaults import check_filled, complete
from elanus.rows.routing import Shards, hashed_partitions, numbered_partitions, rows_by_shard, shards_of
from elanus.rows.rules import RowRules
from elanus.rows.validate_request import validate_request_columns
from elanus.search.merging.reduce import key_ranks, newest_rows

WRITE_COPIES: Final = 3
"""Copies of written rows that exist at once: the request, the WAL record and the growing segment."""
_COLUMN_BYTES: Final[Callable[[IncomingField], int]] = attrgetter("column.nbytes")
_TIMESTAMP: Final[Callable[[WriteReply], int]] = attrgetter("timestamp")


class Writer:
    """Runs inserts, and passes deletes on. `upsert.Upserter` runs upserts."""

    def __init__(
        self, runtime: Runtime, routes: ShardRouter, ids: IdSource, reader: Reader, protocol: ClusterProtocol
    ) -> None:
        self._runtime = runtime
        self._routes = routes
        self._ids = ids
        self._deleter = Deleter(runtime, routes, reader, protocol)
        self._protected = ProtectedWriter(runtime.clock, routes, reader)

    async def insert(self, request: InsertRequest) -> MutationReply:
        """Insert rows. Where an insert replaces rows, the last row of a key wins. Elsewhere all are stored."""
        check_collection(request)
        if request.is_partial:
            raise UnsupportedError("a partial update by insert")
        return await self._routes.with_entry(
            request, lambda entry: self._insert(entry, request), repeats=False, row_action=RowAction.INSERT
        )

    async def _insert(self, entry: AdmittedEntry, request: InsertRequest) -> MutationReply:
        check_schema_timestamp(entry, request)
        check_filled_size(entry, request, self._runtime.memory)
        partition_id = partition_to_write(entry, request.partition)
        rules: RowRules = entry
        if request.keeps_keys or request.keeps_outputs:
            rules = relax_rules(entry, request)
            if not request.row_count:
                return MutationReply(keys=None)
        columns = await run_or_offload(self._runtime.compute, checking_us(request), _whole_columns, rules, request)
        primary = entry.primary
        route = _route_replacing if entry.replaces_keys and primary.field_id in columns else _route
        if has_new_keys := primary.field_id not in columns:
            columns[primary.field_id] = await self._ids.draw_keys(primary, request.row_count, entry.view.key_floor)
        elif primary.auto_id:
            await self._ids.reserve(entry.view, columns[primary.field_id], self._runtime.clock.now_ms())
        keys = columns[primary.field_id]
        if entry.guard is not None:
            entry.guard.check_rows(Batch(request.row_count, columns), entry.schema)
        sent = Batch(request.row_count, columns)
        batch = await entry.functions.completed(sent)
        is_free = len(entry.shards) == 1 and entry.partition_key is None and route is _route
        cost_us = 0.0 if is_free else BYTE_US * batch.nbytes + HIT_US * batch.row_count
        writes = await run_or_offload(self._runtime.compute, cost_us, route, entry, batch, partition_id)
        if entry.schema.functions:
            writes = fingerprint_writes(entry, sent, writes)
        if entry.guard is None:
            replies = await self._routes.write_all(request, entry, writes)
        else:
            replies, _ = await self._protected.write_all(request, entry, writes, has_new_keys=has_new_keys)
        return MutationReply(keys=keys, insert_count=request.row_count, timestamp=newest(replies))

    async def delete(self, request: DeleteRequest) -> MutationReply:
        """Delete by primary keys, or by any filter, whose matching keys are then read first."""
        return await self._deleter.delete(request)


def checking_us(request: InsertRequest) -> float:
    """Estimate the microseconds needed to validate the request's values."""
    return BYTE_US * sum(map(_COLUMN_BYTES, request.fields))


def _whole_columns(rules: RowRules, request: InsertRequest) -> dict[int, Column]:
    """Return validated columns for all fields, with defaults filled in."""
    return complete(rules.schema, validate_request_columns(rules, request, is_upsert=False), request.row_count)


def _route(entry: CollectionEntry, batch: Batch, partition_id: int) -> list[ShardWrite]:
    """Build an insert's records, routing each row to the shard and partition of its keys."""
    shards = shards_of(batch.columns[entry.primary.field_id], len(entry.shards))
    return insert_records(entry, batch, row_partitions(entry, batch, partition_id), shards)


def _route_replacing(entry: CollectionEntry, batch: Batch, partition_id: int) -> list[ShardWrite]:
    """Build upsert records from the last row of each key."""
    keys = batch.columns[entry.primary.field_id]
    if len(keys) > 1 and len(pc.unique(keys.values)) < len(keys):
        rows = newest_rows(key_ranks(keys.values), np.arange(len(keys), dtype=np.uint64), -1)
        batch = batch.take(np.sort(rows))
    return upsert_records(entry, batch, batch.columns[entry.primary.field_id], partition_id)


def check_filled_size(entry: CollectionEntry, request: InsertRequest, memory: MemoryBudget) -> None:
    """Raise BadParameterError if the rows would be too large once their nulls and defaults are filled in."""
    if not entry.fillable:
        return
    whole = {field.name for field in request.fields if field.column.valid is None}
    if filled := [field for field in entry.fillable if field.name not in whole]:
        check_filled(filled, request.row_count, min(FILLED_BYTES_MAX, memory.request_bytes_max // WRITE_COPIES))


def check_schema_timestamp(entry: CollectionEntry, request: InsertRequest) -> None:
    """Reject rows built for another schema version. A timestamp of 0 means that the client sent none."""
    if request.schema_timestamp not in (0, entry.view.description.updated_timestamp):
        raise SchemaMismatchError(entry.name)


def partition_to_write(entry: CollectionEntry, name: str) -> int:
    """Return the id of the partition for new rows, or 0 if the partition key decides per row."""
    if entry.partition_key is not None:
        if name:
            raise RequestError(PARTITION_NAMED_TEXT)
        return 0
    if name:
        check_partition_name(name)
    partition_id = entry.partitions.get(name or DEFAULT_PARTITION)
    if partition_id is None:
        raise PartitionNotFoundError(name or DEFAULT_PARTITION)
    return partition_id


def row_partitions(entry: CollectionEntry, batch: Batch, partition_id: int) -> Shards:
    """Return each row's partition id, int64 of shape (rows,)."""
    if entry.partition_key is None:
        return repeated(partition_id, batch.row_count, np.int64)
    keys = batch.columns[entry.partition_key.field_id]
    return hashed_partitions(keys, numbered_partitions(entry.partitions))


def insert_records(entry: CollectionEntry, batch: Batch, partitions: Shards, shards: Shards) -> list[ShardWrite]:
    """Build one record per shard that gets rows. With a single shard, the batch is not copied."""
    version, may_lag = entry.schema.version, not (entry.ttl_ms or entry.view.has_history)
    if len(entry.shards) == 1:
        whole = entry.shards[0].vchannel
        return [
            ShardWrite(vchannel=whole, schema_version=version, batch=batch, partition_ids=partitions, may_lag=may_lag)
        ]
    return [
        ShardWrite(
            vchannel=entry.shards[shard].vchannel,
            schema_version=version,
            batch=batch.take(rows),
            partition_ids=partitions[rows],
            may_lag=may_lag,
        )
        for shard, rows in rows_by_shard(shards, len(entry.shards))
    ]


def upsert_record(
    entry: CollectionEntry, shard: ShardRoute, batch: Batch, victims: Column, partition_id: int
) -> ShardWrite:
    """Build one shard's upsert record. Its delete covers the named partition, or all (`upsert_scope`)."""
    return ShardWrite(
        vchannel=shard.vchannel,
        schema_version=entry.schema.version,
        batch=batch,
        partition_ids=row_partitions(entry, batch, partition_id),
        delete_keys=victims,
        delete_partition_id=entry.upsert_scope(partition_id),
        may_lag=not (entry.ttl_ms or entry.view.has_history),
    )


def upsert_records(entry: CollectionEntry, batch: Batch, victims: Column, partition_id: int) -> list[ShardWrite]:
    """Build one record per shard, routed by the keys being replaced."""
    if len(entry.shards) == 1:
        return [upsert_record(entry, entry.shards[0], batch, victims, partition_id)]
    return [
        upsert_record(entry, entry.shards[shard], batch.take(rows), victims.take(rows), partition_id)
        for shard, rows in rows_by_shard(shards_of(victims, len(entry.shards)), len(entry.shards))
    ]


def fingerprint_writes(entry: CollectionEntry, sent: Batch, writes: list[ShardWrite]) -> list[ShardWrite]:
    """Return the records with the fingerprints of the analyzers that have completed the `sent` rows."""
    analyzers = entry.functions.fingerprint_outputs(sent)
    return [replace(write, analyzers=analyzers) for write in writes]


def newest(replies: Sequence[WriteReply]) -> int:
    """Return the highest timestamp of the records, for Session reads."""
    return max(map(_TIMESTAMP, replies))
