"""Writes to a collection with row-level security, which must not touch the key of a *foreign* row.

A row is foreign if it fails the principal's `using` condition. A delete names only keys, so it would remove a foreign
row together with the principal's own row of that key. Rules:

1. Before a record is sent, its shard is asked (Strong) for the foreign rows with its keys. An insert or upsert is then
   denied, and a delete leaves those keys out. All shards are asked before any is written.
2. The record is guarded by that read's timestamp, as a partial upsert's is (`partial`). If one of its keys was written
   since, perhaps by a change of owner, the shard rejects it and it is checked again. A delete has an older guard of its
   own, and spares all later rows (`delete`).
3. Only records that passed here are marked `is_authorized`, and a protected shard accepts no others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from elanus.base.errors import ElanusError
from elanus.base.runtime.interfaces import Clock
from elanus.model.columns import Column
from elanus.model.errors import WriteConflictError
from elanus.model.reads import QueryResult, ShardRead
from elanus.model.requests import CollectionRequest
from elanus.model.row_policies import RowAccessDeniedError
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import ShardRoute, ShardWrite, WriteReply
from elanus.nodes.proxy.collection_info import AdmittedEntry, CollectionEntry
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.row_guard import RowGuard, guarded_routes
from elanus.nodes.proxy.shard_router import NOT_STAMPED, ShardRouter, route_of, write_error
from elanus.nodes.proxy.writes.complete_reads import CompleteReader
from elanus.rows.field_ops import key_at

_RETRIED: Final = (WriteConflictError, *NOT_STAMPED)


class ProtectedWriter:
    """Authorizes and sends the records of requests whose entry has a `RowGuard`."""

    def __init__(self, clock: Clock, routes: ShardRouter, reader: Reader) -> None:
        self._routes = routes
        self._reader = CompleteReader(clock, routes, reader)

    async def write_all(
        self,
        request: CollectionRequest,
        entry: AdmittedEntry,
        writes: Sequence[ShardWrite],
        *,
        has_new_keys: bool = False,
    ) -> tuple[list[WriteReply], int]:
        """Like `ShardRouter.write_all`, and also return how many keys were deleted.

        `has_new_keys` says that the server has just allocated all keys, so no row can have one.
        """
        assert entry.guard is not None
        if has_new_keys or not entry.guard.restricts:
            marked = [replace(write, is_authorized=True) for write in writes]
            return await self._routes.write_all(request, entry, marked), sum(map(_deleted_count, writes))
        records = await asyncio.gather(*[self.authorize(request, entry, write) for write in writes])
        outcomes = await asyncio.gather(
            *[self._write(request, entry, record) for record in records if record is not None], return_exceptions=True
        )
        done, errors = [], []
        for outcome in outcomes:
            if isinstance(outcome, ElanusError):
                errors.append(outcome)
            elif isinstance(outcome, BaseException):
                raise outcome
            elif outcome is not None:
                done.append(outcome)
        if errors:
            raise write_error(errors, len(errors) + len(done))
        return [reply for reply, _ in done], sum(count for _, count in done)

    async def _write(
        self, request: CollectionRequest, entry: AdmittedEntry, record: ShardWrite | None
    ) -> tuple[WriteReply, int] | None:
        """Send an authorized record, checking it again after conflicts and shard moves."""
        retries = self._routes.retries()
        while record is not None:
            outcome = await self._routes.send(request, entry, record)
            if isinstance(outcome, WriteReply):
                return outcome, _deleted_count(record)
            if not isinstance(outcome, _RETRIED) or not await retries.pause():
                raise outcome
            if not isinstance(outcome, WriteConflictError):
                entry = await self._routes.refresh(request, entry)
            record = await self.authorize(request, entry, replace(record, guard_timestamp=None))
        return None

    async def authorize(self, request: CollectionRequest, entry: AdmittedEntry, write: ShardWrite) -> ShardWrite | None:
        """Return the record to send, or None for a delete of only foreign keys. Raises RowAccessDeniedError.

        A record that is guarded already keeps its guard, which is older.
        """
        guard = entry.guard
        assert guard is not None
        if not guard.restricts:
            return replace(write, is_authorized=True)
        keys = write.touched_keys(entry.primary.field_id)
        foreign = await self._foreign_rows(request, entry, guard, write, keys)
        if foreign.keys is not None and foreign.row_count:
            if write.batch is not None:
                key = key_at(foreign.keys, 0)
                raise RowAccessDeniedError(guard.action, f" using expression: primary key {key!r} is taken")
            is_foreign = pc.is_in(_as_array(keys), value_set=_as_array(foreign.keys))
            own = np.flatnonzero(~np.asarray(is_foreign))
            if not len(own):
                return None
            scopes = None if write.delete_partition_ids is None else write.delete_partition_ids[own]
            write = replace(write, delete_keys=keys.take(own), delete_partition_ids=scopes)
        timestamp = foreign.read_timestamp if write.guard_timestamp is None else write.guard_timestamp
        return replace(write, guard_timestamp=timestamp, is_authorized=True)

    async def _foreign_rows(
        self, request: CollectionRequest, entry: AdmittedEntry, guard: RowGuard, write: ShardWrite, keys: Column
    ) -> QueryResult:
        """Read the foreign rows with these keys in all partitions."""

        def owner_of(entry: CollectionEntry) -> Sequence[ShardRoute]:
            owner = replace(route_of(entry, write), followers=())
            return guarded_routes([owner], RowGuard(guard.action, guard.foreign))

        read = ShardRead(
            vchannel=write.vchannel,
            level=ConsistencyLevel.STRONG,
            filter=f"{entry.primary.name} in {{keys}}",
            templates={"keys": keys.values.tolist()},
        )
        return (await self._reader.query(request, entry, read, guard.action.label, owner_of))[0]


def _deleted_count(write: ShardWrite) -> int:
    return 0 if write.delete_keys is None else len(write.delete_keys)


def _as_array(keys: Column) -> pa.Array:
    return pa.array(keys.values) if isinstance(keys.values, np.ndarray) else pa.array(keys.values.tolist())
