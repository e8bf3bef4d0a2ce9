"""Partial upsert: reads the current rows (Strong), overlays the sent columns, and writes whole rows.

Rules:

1. Optimistic concurrency: a record carries the timestamp at which its rows were read, and the shard rejects it
   (`WriteConflictError`) if one of them was written since. Example: two clients set different fields of one row. Both
   read and one writes; the other's write would revert the first field, so it is rejected and rereads.
2. A condition is evaluated on the rows read, and the guard ensures that it still holds at the record's timestamp. The
   record contains only the rows that met it, so WAL replay evaluates nothing. Example: two clients read version 3 of a
   row, and each writes version 4 on condition that it is greater. The second record is rejected; its proxy rereads,
   finds 4, and reports that the row was not written.
3. Each shard is read and written independently, and a successful write is never repeated.
4. Failures that do not depend on a shard, such as an array over capacity or an unresponsive function, are detected
   before any shard is written.
5. A row with an automatic key gets a new key, as in every Milvus 2 upsert. With a condition or a path it keeps its key,
   as in Milvus 3, because a concurrent writer of the same row must find it again rather than insert a duplicate.
   With the property `primary_key.stable` it always does.
6. With unique keys, a row stays in its partition unless the request names one. With stable keys, such a request looks
   in all partitions, and each row that it finds stays in its own.
7. A shard's part of an upsert is atomic. That of an edit is not (`Patch.is_divisible`): after a conflict, the other
   rows are sent again as they are, and only the rows that have changed are read again.

Subclasses of `Patch` choose other rows and values: `Replacement` here, and those of `row_edits`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from operator import or_
from typing import ClassVar, Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.errors import ElanusError
from elanus.base.runtime.interfaces import Clock
from elanus.base.telemetry.metrics import METRICS
from elanus.model.columns import Batch, Column, Rows, concatenate
from elanus.model.errors import BadParameterError, WriteConflictError
from elanus.model.reads import PARTITION_IDS_ID, QueryResult, ShardRead
from elanus.model.requests import FieldOperation, InsertRequest, MutationReply, WriteCondition
from elanus.model.schema import FieldSchema
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import ShardRoute, ShardWrite, WriteReply
from elanus.nodes.proxy.collection_info import AdmittedEntry
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.shard_router import NOT_STAMPED, ShardRouter, write_error
from elanus.nodes.proxy.writes.complete_reads import CompleteReader
from elanus.nodes.proxy.writes.protected import ProtectedWriter
from elanus.nodes.proxy.writes.repeated_keys import check_one_tenant, list_rows_of_keys, may_repeat_keys
from elanus.nodes.proxy.writes.writer import upsert_record
from elanus.rows.defaults import filler, missing_subfield, omitted_column
from elanus.rows.field_ops import Change, apply_field_change, check_replacements, key_at
from elanus.rows.routing import Shards, rows_by_shard
from elanus.rows.structs import check_lengths
from elanus.rows.validate_column import json_objects
from elanus.rows.write_conditions import check_condition, rows_to_write

RunQuery = Callable[[ShardRead], Awaitable[QueryResult]]

KEYS_TEMPLATE: Final = "elanus_keys"
_ENCODER: Final = msgspec.json.Encoder()
_ROWS: Final = METRICS.counter(
    "elanus_conditional_rows_total", "Rows of conditional upserts, by outcome.", ("outcome",)
)
_WRITTEN: Final = _ROWS.of("written")
_SKIPPED: Final = _ROWS.of("skipped")


class PartialUpserter:
    """Runs partial and conditional upserts as a read-modify-write per shard."""

    def __init__(self, clock: Clock, routes: ShardRouter, reader: Reader) -> None:
        self._routes = routes
        self._reader = CompleteReader(clock, routes, reader)
        self._protected = ProtectedWriter(clock, routes, reader)

    async def upsert(self, request: InsertRequest, patch: Patch, shards: Shards) -> MutationReply:
        """Apply the patch. `shards` holds each row's shard number."""
        entry = patch.entry
        parts = [(shard, patch.part(rows)) for shard, rows in rows_by_shard(shards, len(entry.shards))]
        drafts = await asyncio.gather(*[self._draft_rows(request, entry, shard, part) for shard, part in parts])
        outcomes = await asyncio.gather(
            *[self._write(request, entry, draft, *part) for draft, part in zip(drafts, parts, strict=True)],
            return_exceptions=True,
        )
        done = [draft for outcome in outcomes if isinstance(outcome, list) for draft in outcome]
        errors = [outcome for outcome in outcomes if isinstance(outcome, ElanusError)]
        for outcome in outcomes:
            if isinstance(outcome, BaseException) and not isinstance(outcome, ElanusError):
                raise outcome
        if errors:
            raise write_error(errors, len(errors) + sum(one.record is not None for one in done))
        rows = np.concatenate([one.rows for one in done])
        count, order = len(rows), np.argsort(rows)
        if request.condition is not None:
            _WRITTEN.inc(count)
            _SKIPPED.inc(request.row_count - count)
        return MutationReply(
            keys=concatenate([one.keys for one in done]).take(order),
            written=None if request.condition is None else rows[order],
            insert_count=count,
            delete_count=count,
            upsert_count=count,
            timestamp=max(one.timestamp for one in done),
        )

    async def _draft_rows(self, request: InsertRequest, entry: AdmittedEntry, shard: int, patch: Patch) -> _Draft:
        """Read the current rows and build the record to write."""
        read = patch.stored_rows_read()
        is_unconfined = patch.entry.has_stable_keys and not request.partition and not patch.is_divisible
        if is_unconfined:
            read = msgspec.structs.replace(read, partition_ids=None)
        if self._keeps_partitions(request, patch):
            read = msgspec.structs.replace(read, with_partitions=True)
        query = partial(self._query_shard, request, patch, shard)
        found = await query(read)
        await patch.check_stored(query, found)
        patch, positions = patch.select(positions_of(patch.victims, found), found)
        keys = patch.keys_at(positions)
        if not len(keys):
            return _Draft(None, patch.rows, keys, found.read_timestamp)
        functions = patch.entry.functions
        patched = patch.applied(keys, positions, found)
        batch = await functions.completed(patched)
        batch = await functions.refilled(batch)  # or a row would move from under a backfill that is in progress
        # Use the schema that the patch was validated against, so that a field added since cannot lose its values.
        record = upsert_record(patch.entry, entry.shards[shard], batch, patch.victims, patch.partition_id)
        record = msgspec.structs.replace(
            record,
            guard_timestamp=found.read_timestamp,
            reports_conflicts=patch.is_divisible,
            analyzers=functions.fingerprint_outputs(patched),
        )
        if is_unconfined:
            record = msgspec.structs.replace(record, delete_partition_id=0)
        if read.is_repeatable:  # A filter chose the rows.
            record = msgspec.structs.replace(record, read_timestamp=found.read_timestamp)
        if read.with_partitions and found.row_count:
            stored_ids = found.fields[PARTITION_IDS_ID].values[positions]
            partition_ids = np.where(positions < 0, patch.partition_id, stored_ids)
            record = msgspec.structs.replace(record, partition_ids=partition_ids)
        if entry.guard is not None:
            authorized = await self._protected.authorize(request, entry, record)
            entry.guard.check_rows(batch, patch.entry.schema, patch.rows)
            return _Draft(authorized, patch.rows, keys, found.read_timestamp)
        return _Draft(record, patch.rows, keys, found.read_timestamp)

    async def _query_shard(self, request: InsertRequest, patch: Patch, shard: int, read: ShardRead) -> QueryResult:
        # The patch's entry has the schema that it was validated against.
        (rows,) = await self._reader.query(
            request, patch.entry, read, "query", lambda entry: [patch.route(entry, shard)]
        )
        return rows

    async def _write(
        self, request: InsertRequest, entry: AdmittedEntry, draft: _Draft, shard: int, patch: Patch
    ) -> list[_Draft]:
        """Write the record, rebuilding it after conflicts and shard moves. Return what was written, and when."""
        retries = self._routes.retries()
        written: list[_Draft] = []
        while draft.record is not None:
            sent, outcome = await self._send_unchanged(request, entry, draft)
            if isinstance(outcome, WriteReply):
                written.append(sent._replace(timestamp=outcome.timestamp))
                if len(sent.rows) == len(draft.rows):
                    return written
                patch = patch.part(np.flatnonzero(np.isin(patch.rows, np.setdiff1d(draft.rows, sent.rows))))
            elif not isinstance(outcome, (WriteConflictError, *NOT_STAMPED)) or not await retries.pause():
                raise outcome
            elif isinstance(outcome, NOT_STAMPED):
                entry = await self._routes.refresh(request, entry)
            draft = await self._draft_rows(request, entry, shard, patch)
        return [*written, draft]

    async def _send_unchanged(
        self, request: InsertRequest, entry: AdmittedEntry, draft: _Draft
    ) -> tuple[_Draft, WriteReply | ElanusError]:
        """Send the record, and again without the rows in conflict. Return the last attempt and its outcome."""
        while True:
            assert draft.record is not None
            outcome = await self._routes.send(request, entry, draft.record)
            if isinstance(outcome, ElanusError) or outcome.conflicts is None:
                return draft, outcome
            if outcome.conflicts.all() or not outcome.conflicts.any():
                return draft, WriteConflictError("rows of the edit keep being written by others")
            draft = draft.take(np.flatnonzero(~outcome.conflicts))

    def _keeps_partitions(self, request: InsertRequest, patch: Patch) -> bool:
        """Return whether rule 6 applies."""
        entry = patch.entry
        if entry.partition_key is not None or request.partition or patch.is_divisible:
            return False
        return entry.has_stable_keys or (entry.has_unique_keys and request.is_partial)


class _Draft(NamedTuple):
    """One shard's record (None if no row is to be written), with its rows' request positions and resulting keys.

    `timestamp` is the read timestamp, or the record's own once it is written.
    """

    record: ShardWrite | None
    rows: Rows
    keys: Column
    timestamp: int

    def take(self, positions: Rows) -> _Draft:
        """Return the draft of some of the record's rows."""
        record = self.record
        assert record is not None
        assert record.batch is not None
        assert record.partition_ids is not None
        assert record.delete_keys is not None
        record = msgspec.structs.replace(
            record,
            batch=record.batch.take(positions),
            partition_ids=record.partition_ids[positions],
            delete_keys=record.delete_keys.take(positions),
        )
        return _Draft(record, self.rows[positions], self.keys.take(positions), self.timestamp)


@dataclass(frozen=True)
class Patch:
    """Columns that replace the current values or, through `changes`, modify them in place.

    `rows` are their positions in the request. `fresh_keys` are the rows' new keys if the collection has automatic ids.
    """

    entry: AdmittedEntry
    partition_id: int
    sent: Mapping[str, Column]
    rows: Rows
    changes: Mapping[str, Change]
    condition: WriteCondition | None
    fresh_keys: Column | None = None
    is_divisible: ClassVar[bool] = False
    """Whether it belongs to an edit, whose rows may be written in several records."""

    def check(self) -> None:
        """Run the checks that need no stored rows."""
        check_replacements(self.entry, self.changes, self.sent)
        if self.condition is not None:
            check_condition(self.entry, self.condition, self.changes, self.sent)

    @property
    def victims(self) -> Column:
        """The primary keys of the rows being replaced."""
        return self.sent[self.entry.primary.name]

    @property
    def _names_positions(self) -> bool:
        return any(change.operation is FieldOperation.REPLACE_AT for change in self.changes.values())

    def part(self, rows: Rows) -> Patch:
        """Return the patch for these rows only."""
        fresh_keys = None if self.fresh_keys is None else self.fresh_keys.take(rows)
        sent = {name: column.take(rows) for name, column in self.sent.items()}
        return replace(self, sent=sent, rows=self.rows[rows], fresh_keys=fresh_keys)

    def stored_rows_read(self) -> ShardRead:
        """Return the read of the rows that the patch replaces."""
        entry = self.entry
        return ShardRead(
            vchannel="",
            level=ConsistencyLevel.STRONG,
            partition_ids=(self.partition_id,) if entry.upsert_scope(self.partition_id) else None,
            filter=f"{entry.primary.name} in {{{KEYS_TEMPLATE}}}",
            templates={KEYS_TEMPLATE: self.victims.values.tolist()},
            output_field_ids=tuple(field.field_id for field in entry.schema.fields),
            precedes_write=True,
        )

    def route(self, entry: AdmittedEntry, shard: int) -> ShardRoute:
        """Return the route for that read, which decides the row policies that it obeys."""
        return entry.shards[shard]

    async def check_stored(self, query: RunQuery, stored: QueryResult) -> None:
        """Raise RequestError if the rows that were read must not be replaced. `query` reads their shard."""
        if self.entry.partition_key is not None and may_repeat_keys(self.entry) and stored.row_count:
            check_one_tenant(self.entry, await query(list_rows_of_keys(self.entry, self.victims, None)))

    def select(self, positions: Rows, stored: QueryResult) -> tuple[Patch, Rows]:
        """Return the patch for the rows to write, and their positions in `stored` (-1: absent)."""
        if self.condition is None:
            return self, positions
        return self.where_condition_holds(self.condition, positions, stored)

    def where_condition_holds(
        self, condition: WriteCondition, positions: Rows, found: QueryResult
    ) -> tuple[Patch, Rows]:
        """Return the patch for the rows that meet the condition, and their positions in `found`."""
        name = condition.field
        stored = found.fields.get(self.entry.fields[name].field_id)
        chosen = np.flatnonzero(rows_to_write(condition, self.victims, positions, self.sent[name], stored))
        return self.part(chosen), positions[chosen]

    def keys_at(self, positions: Rows) -> Column:
        """Return the rows' primary keys after the upsert (rule 5)."""
        if self.fresh_keys is None:
            return self.victims
        if self.condition is None and not self._names_positions and not self.entry.has_stable_keys:
            return self.fresh_keys
        count = len(positions)
        return concatenate([self.victims, self.fresh_keys]).take(np.arange(count) + np.where(positions < 0, count, 0))

    def applied(self, keys: Column, positions: Rows, found: QueryResult) -> Batch:
        """Build whole rows by overlaying the sent columns on the current values; missing rows are created.

        Function outputs are included only if they are unchanged.
        """
        count = len(positions)
        if self._names_positions and (positions < 0).any():
            key = key_at(self.victims, int(np.argmin(positions)))
            raise BadParameterError(f"PATH_REPLACE needs a row to change: there is none with primary key {key!r}")
        columns: dict[int, Column] = {}
        replaced = {self.entry.fields[name].struct_name for name in self.sent if name not in self.changes} - {""}
        for field in self.entry.schema.fields:
            current = found.fields.get(field.field_id)
            if field.is_primary:
                columns[field.field_id] = keys
            elif field.is_dynamic and field.name in self.sent:
                columns[field.field_id] = _merge(self.sent[field.name], current, positions)
            elif field.name in self.changes:
                columns[field.field_id] = apply_field_change(
                    field,
                    self.changes[field.name],
                    self.victims,
                    _arrays(field, current, positions),
                    self.sent.get(field.name) or missing_subfield(self.entry.schema, field, self.sent),
                    self.entry.limits,
                )
            elif field.name in self.sent:
                columns[field.field_id] = self.sent[field.name]
            elif field.struct_name in replaced and field.element_nullable:
                columns[field.field_id] = missing_subfield(self.entry.schema, field, self.sent)
            elif not field.is_function_output:
                columns[field.field_id] = _retained(field, current, positions, count)
            elif self._stays(field) and (positions >= 0).all():
                columns[field.field_id] = found.fields[field.field_id].take(positions)
        self._check_structs(columns)
        return Batch(count, columns)

    def _check_structs(self, columns: Mapping[int, Column]) -> None:
        """Check that separately sent sub-fields have the same lengths as the rest of their struct array."""
        structs = {self.entry.fields[name].struct_name for name in self.sent} - {""}
        if structs:
            named = {field.name: columns[field.field_id] for field in self.entry.schema.fields if field.struct_name}
            check_lengths(self.entry.fields, named, sorted(structs))

    def _stays(self, output: FieldSchema) -> bool:
        """Return whether the patch leaves all inputs of this output's function unchanged."""
        if self.entry.schema.may_hold_dropped_terms(output):
            return False
        function = self.entry.functions.filling(output.field_id)
        return function is not None and self.changed_field_ids().isdisjoint(function.input_ids)

    def changed_field_ids(self) -> set[int]:
        """Return the fields that get new values."""
        return {self.entry.fields[name].field_id for name in self.sent}


class Replacement(Patch):
    """Whole rows. All that they need of the stored rows is whether those exist."""

    def stored_rows_read(self) -> ShardRead:
        return msgspec.structs.replace(super().stored_rows_read(), output_field_ids=())

    def applied(self, keys: Column, positions: Rows, found: QueryResult) -> Batch:
        columns = {self.entry.fields[name].field_id: column for name, column in self.sent.items()}
        return Batch(len(keys), columns | {self.entry.primary.field_id: keys})


def name_columns(entry: AdmittedEntry, columns: Mapping[int, Column]) -> dict[str, Column]:
    """Return the columns by field name instead of by id."""
    return {field.name: columns[field.field_id] for field in entry.schema.fields if field.field_id in columns}


def positions_of(keys: Column, found: QueryResult) -> Rows:
    """Return each key's row in `found`, or -1 if it is absent."""
    if found.keys is None or not found.row_count:
        return np.full(len(keys), -1, np.int64)
    if isinstance(keys.values, np.ndarray):
        at = np.minimum(np.searchsorted(found.keys.values, keys.values), found.row_count - 1)
        return np.where(found.keys.values[at] == keys.values, at, -1)
    positions = pc.index_in(keys.values, value_set=found.keys.values)
    return np.asarray(positions.fill_null(-1)).astype(np.int64)


def _retained(field: FieldSchema, current: Column | None, positions: Rows, count: int) -> Column:
    """Return the current values for existing rows, and the default or null for new ones. Raises if one is required."""
    new = positions < 0
    if current is None or new.all():
        return omitted_column(field, count)
    if not new.any():
        return current.take(positions)
    order = positions.copy()
    order[new] = len(current) + np.arange(np.count_nonzero(new))
    return concatenate([current, omitted_column(field, int(np.count_nonzero(new)))]).take(order)


def _arrays(field: FieldSchema, current: Column | None, positions: Rows) -> Column:
    """Return the current values of a field that is modified in place, with an empty array for new rows."""
    new = positions < 0
    empty = Column(filler(field, 1), None if not field.nullable else np.zeros(1, np.bool_))
    known = empty if current is None else concatenate([current, empty])
    return known.take(np.where(new, len(known) - 1, positions))


def _merge(sent: Column, current: Column | None, positions: Rows) -> Column:
    """Merge dynamic field objects key by key, with the sent values winning. Uses whole-column calls only."""
    known = np.flatnonzero(positions >= 0)
    if current is None or not len(known):
        return sent
    old = json_objects(current.take(positions[known]).values)
    new = json_objects(sent.take(known).values)
    merged = pa.array(list(map(_ENCODER.encode, map(or_, old, new))), pa.large_binary())
    order = np.arange(len(sent))
    order[known] = len(sent) + np.arange(len(known))
    return concatenate([sent, Column(merged)]).take(order)
