"""Upsert: a delete and an insert of the same keys, in one record per shard.

Rules:

1. The keys of a batch must be distinct, so that each key identifies one row.
2. With automatic ids, the given key identifies the row to replace, and the new row gets a new id. That id is chosen to
   hash to the same shard, so the delete and the insert are one record and a crash cannot separate them.
   With the property `primary_key.stable`, only a key that no row has is replaced, which takes a read.
   With the option `keeps_keys`, each row is stored under the given key, and replaces that key in every partition.

A partial upsert (`partial`) first builds whole rows from the stored ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import msgspec
import numpy as np

from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import run_or_offload
from elanus.model.columns import Batch, Column
from elanus.model.errors import BadParameterError
from elanus.model.requests import InsertRequest, MutationReply
from elanus.model.row_policies import RowAction
from elanus.nodes.proxy.collection_info import AdmittedEntry
from elanus.nodes.proxy.ddl.names import check_collection
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.shard_router import ShardRouter
from elanus.nodes.proxy.writes.ids import IdSource
from elanus.nodes.proxy.writes.partial import PartialUpserter, Patch, Replacement, name_columns
from elanus.nodes.proxy.writes.protected import ProtectedWriter
from elanus.nodes.proxy.writes.repeated_keys import has_repeats
from elanus.nodes.proxy.writes.supplied_values import relax_rules
from elanus.nodes.proxy.writes.writer import (
    check_filled_size,
    check_schema_timestamp,
    checking_us,
    fingerprint_writes,
    newest,
    partition_to_write,
    upsert_records,
)
from elanus.rows.defaults import complete
from elanus.rows.field_ops import validate_updates
from elanus.rows.routing import Shards, shards_of
from elanus.rows.rules import RowRules
from elanus.rows.validate_request import validate_request_columns


class Upserter:
    """Full and partial upserts."""

    def __init__(self, runtime: Runtime, routes: ShardRouter, ids: IdSource, reader: Reader) -> None:
        self._routes = routes
        self._ids = ids
        self._reader = reader
        self._clock = runtime.clock
        self._memory = runtime.memory
        self._protected = ProtectedWriter(runtime.clock, routes, reader)
        self._partial = PartialUpserter(runtime.clock, routes, reader)

    async def upsert(self, request: InsertRequest) -> MutationReply:
        """Replace rows by primary key, inserting those that do not exist."""
        check_collection(request)
        return await self._routes.with_entry(
            request, lambda entry: self._upsert(entry, request), repeats=False, row_action=RowAction.UPSERT
        )

    async def _upsert(self, entry: AdmittedEntry, request: InsertRequest) -> MutationReply:
        check_schema_timestamp(entry, request)
        check_filled_size(entry, request, self._memory)
        partition_id = partition_to_write(entry, request.partition)
        changes = validate_updates(entry, request) if request.updates else {}
        rules: RowRules = entry
        if request.keeps_keys or request.keeps_outputs:
            rules = relax_rules(entry, request)
            if not request.row_count:
                return MutationReply(keys=None)
        sent = await run_or_offload(self._reader.compute, checking_us(request), _validate, rules, request)
        shards = shards_of(sent[entry.primary.name], len(entry.shards))
        if request.keeps_keys or not (request.is_partial or entry.has_stable_keys):
            return await self._upsert_whole(request, entry, partition_id, sent, shards)
        rows = np.arange(request.row_count)
        if request.is_partial:
            patch = Patch(entry, partition_id, sent, rows, changes, request.condition)
            patch.check()
        else:
            whole = name_columns(entry, complete(entry.schema, sent, request.row_count))
            patch = Replacement(entry, partition_id, whole, rows, {}, None)
        entry.require_loaded("query")
        return await self._partial.upsert(request, replace(patch, fresh_keys=await self._fresh(entry, shards)), shards)

    async def _fresh(self, entry: AdmittedEntry, shards: Shards) -> Column | None:
        """Allocate new keys for rows of these shards, or return None unless the collection has automatic ids."""
        if not entry.primary.auto_id:
            return None
        return await self._ids.draw_for_shards(entry.primary, shards, len(entry.shards), entry.view.key_floor)

    async def _upsert_whole(
        self,
        request: InsertRequest,
        entry: AdmittedEntry,
        partition_id: int,
        sent: Mapping[str, Column],
        shards: Shards,
    ) -> MutationReply:
        victims, count = sent[entry.primary.name], request.row_count
        columns = complete(entry.schema, sent, count)
        keeps_keys = request.keeps_keys and entry.primary.auto_id
        if keeps_keys:
            await self._ids.reserve(entry.view, victims, self._clock.now_ms())
            keys = victims
        else:
            keys = await self._fresh(entry, shards) or victims
        batch = Batch(count, {**columns, entry.primary.field_id: keys})
        if entry.guard is not None:
            entry.guard.check_rows(batch, entry.schema)
        completed = await entry.functions.completed(batch)
        cost_us = checking_us(request)
        writes = await run_or_offload(
            self._reader.compute, cost_us, upsert_records, entry, completed, victims, partition_id
        )
        if entry.schema.functions:
            writes = fingerprint_writes(entry, batch, writes)
        if keeps_keys and not request.partition:
            writes = [msgspec.structs.replace(write, delete_partition_id=0) for write in writes]
        if entry.guard is None:
            replies = await self._routes.write_all(request, entry, writes)
        else:
            replies, _ = await self._protected.write_all(request, entry, writes)
        return MutationReply(
            keys=keys, insert_count=count, delete_count=count, upsert_count=count, timestamp=newest(replies)
        )


def _validate(rules: RowRules, request: InsertRequest) -> dict[str, Column]:
    """Validate the sent columns and return them by name."""
    sent = validate_request_columns(rules, request, is_upsert=True)
    if has_repeats(sent[rules.primary.name]):
        raise BadParameterError("duplicate primary keys are not allowed in the same batch")
    return sent
