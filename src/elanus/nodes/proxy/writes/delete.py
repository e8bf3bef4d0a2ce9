"""Delete: by primary keys, or by any filter, whose matching keys are then read first.

Rules of a delete that reads first, as every delete does under a row policy:

1. Its records carry the timestamp of the read, and hide only the rows that existed then. So they spare an import that
   the read could not see.
2. They are guarded by that timestamp. Example: an update rewrites a row between the read and the record. The new row
   would be spared, so the shard refuses the record.
3. After a conflict the shard is read with the whole filter again, since an edit can give a row a new key.
4. From then on the delete has priority, so that it ends beside a writer that never stops (`streaming.write_conflicts`).
5. A key is deleted only in the partitions in which it has matched, since tenants' partitions may repeat keys.
   There it must have no other current row (`repeated_keys`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from elanus.base.errors import ElanusError, OutcomeUnknownError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import HIT_US, run_or_offload
from elanus.expr.binding.bound_tree import is_exact
from elanus.model.columns import Column, Rows, concatenate
from elanus.model.errors import BadParameterError, PartitionNotFoundError, RequestError, WriteConflictError
from elanus.model.reads import PARTITION_IDS_ID, QueryResult, ShardRead
from elanus.model.requests import Consistency, DeleteRequest, MutationReply
from elanus.model.types import ConsistencyLevel
from elanus.nodes.cluster.protocol_version import SCOPES_DELETES, ClusterProtocol
from elanus.nodes.protocols.contracts import ShardRoute, ShardWrite
from elanus.nodes.proxy.collection_info import PARTITION_NAMED_TEXT, AdmittedEntry, CollectionEntry
from elanus.nodes.proxy.ddl.names import check_collection
from elanus.nodes.proxy.reads.consistency import freshness
from elanus.nodes.proxy.reads.filters import checked_filter_offloaded, is_always_true, listed_keys
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.shard_router import ShardRouter, route_of
from elanus.nodes.proxy.writes.complete_reads import CompleteReader
from elanus.nodes.proxy.writes.misspelt_keys import check_dynamic_keys
from elanus.nodes.proxy.writes.protected import ProtectedWriter
from elanus.nodes.proxy.writes.repeated_keys import (
    check_current_rows_match,
    list_each_row,
    list_rows_of_keys,
    may_repeat_keys,
)
from elanus.rows.routing import rows_by_shard, shards_of
from elanus.search.merging.reduce import key_ranks

DELETE_KEYS_MAX: Final = 65_536
"""Maximum keys per delete record."""
ATTEMPTS_MAX: Final = 16
"""How often a delete runs its filter. With priority, it rarely needs more than four attempts."""
EDIT_PAUSE_MIN_S: Final = 0.01


class Deleter:
    """Runs deletes."""

    def __init__(self, runtime: Runtime, routes: ShardRouter, reader: Reader, protocol: ClusterProtocol) -> None:
        self._protocol = protocol
        self._runtime = runtime
        self._routes = routes
        self._reader = CompleteReader(runtime.clock, routes, reader)
        self._protected = ProtectedWriter(runtime.clock, routes, reader)

    async def delete(self, request: DeleteRequest) -> MutationReply:
        """Delete the rows that match the request's filter."""
        check_collection(request)
        return await self._routes.with_entry(request, lambda entry: self._delete(entry, request), repeats=False)

    async def _delete(self, entry: AdmittedEntry, request: DeleteRequest) -> MutationReply:
        if not request.filter.strip():
            raise BadParameterError(f"delete plan can't be empty or always true : {request.filter}")
        bound = await checked_filter_offloaded(
            self._runtime.compute, entry, request.filter, request.templates, entry.timezone, "delete"
        )
        if is_always_true(bound):
            raise BadParameterError(f"delete plan can't be empty or always true : {request.filter}")
        if bound.root is not None and not is_exact(bound.root):
            raise BadParameterError(
                "a delete by a bloom filter could delete rows that are false positives: send a roaring "
                "bitmap or the keys"
            )
        scope = delete_scope(entry, request.partition)
        await check_dynamic_keys(self._reader, request, entry, bound, scope)
        keys = listed_keys(entry, bound, exact=True)
        is_restricted = entry.guard is not None and entry.guard.restricts
        if keys is not None and not is_restricted:
            return await self._delete_keys(entry, request, keys, scope)
        count, timestamp = await self._delete_matches(entry, request, scope, is_sample=bound.sample is not None)
        return MutationReply(keys=None, delete_count=count, timestamp=timestamp, is_by_keys=keys is not None)

    async def _delete_keys(
        self, entry: AdmittedEntry, request: DeleteRequest, keys: Column, scope: int
    ) -> MutationReply:
        """Delete the keys without a read. As in Milvus, each counts, whether a row has it or not."""
        if not len(keys):
            return MutationReply(keys=None, is_by_keys=True)
        writes = await run_or_offload(self._runtime.compute, HIT_US * len(keys), delete_records, entry, keys, scope)
        if entry.guard is not None:
            writes = [replace(write, is_authorized=True) for write in writes]
        replies = await self._routes.write_all(request, entry, writes)
        timestamp = max(reply.timestamp for reply in replies)
        return MutationReply(keys=None, delete_count=len(keys), timestamp=timestamp, is_by_keys=True)

    async def _delete_matches(
        self, entry: AdmittedEntry, request: DeleteRequest, scope: int, *, is_sample: bool
    ) -> tuple[int, int]:
        """Read the matching keys and delete them. Return their count, and the timestamp of the newest record."""
        clock = self._runtime.clock
        read = _matching_read(entry, request, scope)
        if self._protocol.active >= SCOPES_DELETES:
            read = list_each_row(entry, read)
        pending = {shard.vchannel for shard in entry.shards}
        count, timestamp, edit_pause_s = 0, 0, 0.0
        try:
            for _ in range(ATTEMPTS_MAX):
                started_s = clock.monotonic_s()
                writes = await self._draft_records(entry, request, read, pending, scope)
                if not writes:
                    return count, timestamp
                if is_sample and len(writes) > len({write.vchannel for write in writes}):
                    # After a conflict of only one of a shard's records, a second sample would delete too many rows.
                    writes = [replace(write, guard_timestamp=None) for write in writes]
                writes = [replace(write, edit_pause_s=edit_pause_s) for write in writes]
                pending = set()
                for write, reply in zip(writes, await self._routes.write_all(request, entry, writes), strict=True):
                    if reply.conflicts is not None:
                        pending.add(write.vchannel)
                        continue
                    count += len(write.touched_keys(entry.primary.field_id))
                    timestamp = max(timestamp, reply.timestamp)
                if not pending:
                    return count, timestamp
                read = replace(read, level=ConsistencyLevel.STRONG)
                edit_pause_s = 2 * max(edit_pause_s, clock.monotonic_s() - started_s, EDIT_PAUSE_MIN_S)
            raise WriteConflictError("other clients keep changing the rows of the delete: send it again")
        except ElanusError as error:
            if not count:
                raise
            progress = f"the delete has removed at least {count} rows, and is safe to repeat"
            raise OutcomeUnknownError(f"outcome unknown: {error.message}; {progress}") from error

    async def _draft_records(
        self, entry: AdmittedEntry, request: DeleteRequest, read: ShardRead, vchannels: Collection[str], scope: int
    ) -> list[ShardWrite]:
        """Read these shards, and return the guarded and authorized records that delete their matching keys."""

        def list_owners(entry: AdmittedEntry) -> Sequence[ShardRoute]:
            """A follower may lack acknowledged rows, which the delete would then spare."""
            return [replace(shard, followers=()) for shard in entry.shards if shard.vchannel in vchannels]

        matches = await self._reader.query(request, entry, read, "delete", list_owners)
        keys = found_keys(matches)
        if not len(keys):
            return []
        matches_of = {shard.vchannel: part for shard, part in zip(list_owners(entry), matches, strict=True)}
        scopes = _found_partitions(matches) if read.with_partitions else scope
        writes = await run_or_offload(self._runtime.compute, HIT_US * len(keys), delete_records, entry, keys, scopes)
        if read.with_repeated_keys and may_repeat_keys(entry):
            for write in writes:
                await self._check_other_rows(request, entry, write, matches_of[write.vchannel])
        writes = [_guard(write, matches_of[write.vchannel].read_timestamp) for write in writes]
        if entry.guard is None:
            return writes
        authorized = await asyncio.gather(*[self._protected.authorize(request, entry, write) for write in writes])
        return [write for write in authorized if write is not None]

    async def _check_other_rows(
        self, request: DeleteRequest, entry: AdmittedEntry, write: ShardWrite, matches: QueryResult
    ) -> None:
        """Raise BadParameterError if the record would remove a current row that is not among its shard's matches."""
        partition_ids = tuple(np.unique(matches.fields[PARTITION_IDS_ID].values).tolist())
        read = list_rows_of_keys(entry, write.touched_keys(entry.primary.field_id), partition_ids)
        (stored,) = await self._reader.query(
            request, entry, read, "delete", lambda entry: [replace(route_of(entry, write), followers=())]
        )
        cost_us = HIT_US * (matches.row_count + stored.row_count)
        await run_or_offload(self._runtime.compute, cost_us, check_current_rows_match, entry, matches, stored)


def _matching_read(entry: CollectionEntry, request: DeleteRequest, scope: int) -> ShardRead:
    """Return the read of the keys that match the filter, at the request's consistency level."""
    fresh = freshness(Consistency(level=request.consistency_level), entry)
    return ShardRead(
        vchannel="",
        level=fresh.level,
        guarantee_timestamp=fresh.guarantee_timestamp,
        partition_ids=(scope,) if scope else None,
        filter=request.filter,
        templates=request.templates,
        is_repeatable=True,
    )


def _guard(write: ShardWrite, read_timestamp: int) -> ShardWrite:
    return replace(write, read_timestamp=read_timestamp, guard_timestamp=read_timestamp, reports_conflicts=True)


def delete_scope(entry: CollectionEntry, name: str) -> int:
    """Return the id of the partition that a delete is limited to, or 0 for all."""
    if not name:
        return 0
    if entry.partition_key is not None:
        raise RequestError(PARTITION_NAMED_TEXT)
    if name not in entry.partitions:
        raise PartitionNotFoundError(name)
    return entry.partitions[name]


def delete_records(entry: CollectionEntry, keys: Column, scopes: int | Rows) -> list[ShardWrite]:
    """Build size-limited delete records, routing each key to its shard.

    `scopes` is the partition of all keys, with 0 for any, or that of each key. Each such pair is deleted once.
    """
    if not isinstance(scopes, int):
        distinct = _find_distinct_pairs(keys, scopes)
        keys, scopes = keys.take(distinct), scopes[distinct]

    def build(shard: int, rows: Rows) -> ShardWrite:
        write = ShardWrite(
            vchannel=entry.shards[shard].vchannel,
            schema_version=entry.schema.version,
            delete_keys=keys.take(rows),
            may_lag=not entry.view.has_history,
        )
        if isinstance(scopes, int):
            return replace(write, delete_partition_id=scopes)
        partition_ids = scopes[rows]
        if partition_ids.min() == partition_ids.max():
            return replace(write, delete_partition_id=int(partition_ids[0]))
        return replace(write, delete_partition_ids=partition_ids)

    return [
        build(shard, rows[start : start + DELETE_KEYS_MAX])
        for shard, rows in rows_by_shard(shards_of(keys, len(entry.shards)), len(entry.shards))
        for start in range(0, len(rows), DELETE_KEYS_MAX)
    ]


def _find_distinct_pairs(keys: Column, partition_ids: Rows) -> Rows:
    """Return one position of each pair of a key and a partition, in key order."""
    partitions, numbers = np.unique(partition_ids, return_inverse=True)
    ranks = np.unique(key_ranks(keys.values), return_inverse=True)[1]
    positions: Rows = np.unique(ranks * len(partitions) + numbers, return_index=True)[1]
    return positions


def _found_partitions(parts: Sequence[QueryResult]) -> Rows:
    """Return the partition of each of the `found_keys`."""
    return np.asarray(concatenate([part.fields[PARTITION_IDS_ID] for part in parts if part.row_count]).values)


def found_keys(parts: Sequence[QueryResult]) -> Column:
    """Concatenate the keys of several shards' results."""
    columns = [part.keys for part in parts if part.keys is not None and part.row_count]
    return concatenate(columns) if columns else Column(np.empty(0, np.int64))
