"""Update and undelete: pages through the keys that match a filter, and gives each page to the partial upsert.

Rules:

1. The keys are listed at one timestamp and in ascending order, so an edit ends whatever it or others write. Only this
   listing draws the filter's `random_sample`.
2. Partitions are edited in turn, and a record replaces rows only in its own. So rows keep their partitions.
3. The partial upsert's guard ensures that an updated row still matches, and that an undeleted key is still absent,
   when the record is written. So no concurrent write is lost, and a repeat is safe.
4. The keys are listed under the row policies of a query, and written under those of an upsert.
5. Only one row is atomic. An error says how far the edit got, and comes before the client's timeout.
6. An undelete lists and reads its *source*, which is the collection itself unless the request names another. It holds a
   lease on its timestamp there.
7. An upsert can move a listed row to a new key or partition before the update reaches it. So an update that has missed
   rows makes another pass, over those that match now and did not at the previous listing, up to `PASSES_MAX` in all.
8. An undelete skips a row whose automatic key an upsert has replaced, or is refused (`replaced_keys`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import ClassVar, Final

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from elanus.base.errors import ElanusError, InvariantError
from elanus.base.limits import MIB
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.retry import retry
from elanus.base.runtime.tasks import create_detached_future, settle_by, spawn_awaiting, wait_shielded
from elanus.expr.binding.bound_tree import is_exact
from elanus.expr.parsing.lexer import tokenize
from elanus.model.columns import Batch, Column, Rows
from elanus.model.durations import parse_duration_ms
from elanus.model.errors import BadParameterError, ReadTimeoutError, RequestError, ShardNotReadyError
from elanus.model.history import format_time, parse_time
from elanus.model.reads import QueryResult, ShardRead
from elanus.model.requests import IncomingField, InsertRequest
from elanus.model.row_edits import EditReply, EditRequest, PathValue
from elanus.model.row_policies import EVERY_ROW, RowAction
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.protocols.contracts import ShardRoute
from elanus.nodes.proxy.admission import CallAdmission
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.collection_info import AdmittedEntry
from elanus.nodes.proxy.ddl.names import check_collection
from elanus.nodes.proxy.reads.as_of import readable_timestamp
from elanus.nodes.proxy.reads.filters import checked_filter_offloaded, listed_keys, pinned_partitions
from elanus.nodes.proxy.reads.pinned import PinnedReader
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.reads.reduce import merge_parts
from elanus.nodes.proxy.row_guard import RowGuard
from elanus.nodes.proxy.shard_router import ShardRouter
from elanus.nodes.proxy.writes.complete_reads import CompleteReader
from elanus.nodes.proxy.writes.delete import delete_scope
from elanus.nodes.proxy.writes.misspelt_keys import check_dynamic_keys
from elanus.nodes.proxy.writes.partial import (
    KEYS_TEMPLATE,
    PartialUpserter,
    Patch,
    Replacement,
    RunQuery,
    name_columns,
    positions_of,
)
from elanus.nodes.proxy.writes.replaced_keys import check_no_new_keys, find_replaced_keys
from elanus.nodes.proxy.writes.undelete_source import shared_fields, target_partition_id
from elanus.quotas.errors import RateLimitError
from elanus.quotas.rates import Quota
from elanus.rows.defaults import as_keys, complete
from elanus.rows.field_ops import key_at
from elanus.rows.json_paths import with_values
from elanus.rows.routing import shards_of
from elanus.rows.validate_request import validate_request_columns
from elanus.search.sizing import is_oversized_answer

PAGE_BYTES: Final = 8 * MIB
PAGE_ROWS_MAX: Final = 4096
FIRST_PAGE_ROWS: Final = 64
PASSES_MAX: Final = 4
QUOTA_PAUSE_S: Final = 0.1
TIMEOUT_SHARE: Final = 0.9
"""No page starts after this part of the client's timeout, so that the client still receives the progress."""
REPORT_SHARE: Final = 0.95
"""The progress is reported after this part of it, even if a page is still running."""
_CURSOR_TEMPLATE: Final = "elanus_last_key"
_UNRESTRICTED: Final = RowGuard(RowAction.QUERY, EVERY_ROW.encode())


@dataclass(frozen=True, kw_only=True)
class _Update(Patch):
    """Changes the rows that `matching` still returns."""

    matching: ShardRead
    path_values: tuple[PathValue, ...] = ()
    is_divisible: ClassVar[bool] = True

    def stored_rows_read(self) -> ShardRead:
        templates = self.matching.templates | {KEYS_TEMPLATE: self.victims.values.tolist()}
        return replace(self.matching, templates=templates)

    async def check_stored(self, query: RunQuery, stored: QueryResult) -> None:
        """Refuse to update a row that shares its key with one that does not match, since both would be replaced."""
        if self.entry.has_unique_keys or stored.keys is None or not stored.row_count:
            return
        templates = self.matching.templates | {KEYS_TEMPLATE: stored.keys.values.tolist()}
        matching = replace(self.matching, templates=templates, output_field_ids=(), count_only=True)
        namesakes = await query(replace(matching, filter=f"{self.entry.primary.name} in {{{KEYS_TEMPLATE}}}"))
        if namesakes.row_count > stored.row_count and namesakes.row_count > (await query(matching)).row_count:
            raise BadParameterError(
                "a matching row shares its primary key with one that does not match, and the update would replace "
                "both: upsert the row to keep, or filter by primary key"
            )

    def select(self, positions: Rows, stored: QueryResult) -> tuple[Patch, Rows]:
        present = np.flatnonzero(positions >= 0)
        return self.part(present), positions[present]

    def changed_field_ids(self) -> set[int]:
        return super().changed_field_ids() | {self.entry.fields[path.field].field_id for path in self.path_values}

    def applied(self, keys: Column, positions: Rows, found: QueryResult) -> Batch:
        columns = dict(super().applied(keys, positions, found).columns)
        for path in self.path_values:
            field = self.entry.fields[path.field]
            payload = Column(pa.repeat(pa.scalar(path.value, pa.large_binary()), len(keys)))
            current = columns[field.field_id]
            columns[field.field_id] = with_values(
                field, path.steps, keys, current, payload, creates_objects=True, limits=self.entry.limits
            )
        return Batch(len(keys), columns)


class _Undelete(Replacement):
    """Writes the rows whose keys no row has, whoever owns it.

    Where an insert replaces rows only in its partition, tenants' partitions may repeat keys, so only that one counts.
    """

    is_divisible: ClassVar[bool] = True

    def stored_rows_read(self) -> ShardRead:
        is_confined = self.entry.view.replaces_in_partition and not self.entry.primary.auto_id
        partition_ids = (self.partition_id,) if is_confined else None
        return replace(super().stored_rows_read(), partition_ids=partition_ids, is_repeatable=True)

    async def check_stored(self, query: RunQuery, stored: QueryResult) -> None:
        """Accept any rows, since none is replaced."""

    def route(self, entry: AdmittedEntry, shard: int) -> ShardRoute:
        return _without_policies(entry).shards[shard]

    def select(self, positions: Rows, stored: QueryResult) -> tuple[Patch, Rows]:
        absent = np.flatnonzero(positions < 0)
        return self.part(absent), positions[absent]


@dataclass
class _Edit:
    """The progress of one request."""

    request: EditRequest
    source_request: EditRequest
    """Names the collection whose rows are listed."""
    deadline_s: float
    unsampled_filter: str = ""
    follows_moves: bool = False
    """Whether rule 7 applies."""
    listed_at: int = 0
    previously_listed_at: int = 0
    """The timestamp of the previous pass, or 0 in the first."""
    partition_id: int = 0
    last_key: object = None
    page_rows: int = FIRST_PAGE_ROWS
    listed_count: int = 0
    """The keys that this pass has tried to write."""
    written_count: int = 0
    written_at: int = 0
    is_by_keys: bool = False
    has_compared_keys: bool = False
    """Whether the collection is known to have no automatic key that its source lacks."""
    has_running_page: bool = False
    """Whether the request has ended before its last page."""

    @property
    def action(self) -> str:
        return "undelete" if self.request.is_undelete else "update"

    def timeout_error(self) -> ReadTimeoutError:
        """Return the error of an edit that has used up its time."""
        return ReadTimeoutError(f"the {self.action} needs more time: raise the timeout (the header Request-Timeout)")

    def matching_read(self, key_condition: str, templates: Mapping[str, object], *, samples: bool = False) -> ShardRead:
        """Return the read of the current partition's rows that match the filter and the condition."""
        request = self.request
        filter_ = request.filter if samples else self.unsampled_filter
        return ShardRead(
            vchannel="",
            level=ConsistencyLevel.STRONG,
            partition_ids=(self.partition_id,),
            filter=" and ".join(f"({part})" for part in (key_condition, filter_) if part.strip()),
            templates={**request.templates, **templates},
            is_repeatable=True,
        )

    def page_read(self, entry: AdmittedEntry, keys: Column) -> ShardRead:
        """Return the read of all fields of the matching rows that have these keys."""
        read = self.matching_read(f"{entry.primary.name} in {{{KEYS_TEMPLATE}}}", {KEYS_TEMPLATE: keys.values.tolist()})
        return replace(read, output_field_ids=tuple(field.field_id for field in entry.schema.fields))


class RowEditor:
    """Runs updates and undeletes."""

    def __init__(
        self, runtime: Runtime, routes: ShardRouter, reader: Reader, cache: CollectionCache, admission: CallAdmission
    ) -> None:
        self._runtime = runtime
        self._routes = routes
        self._cache = cache
        self._admission = admission
        self._reader = CompleteReader(runtime.clock, routes, reader)
        self._history_reader = reader
        self._pinned = PinnedReader(runtime, cache.coordinator, routes, reader)
        self._upserter = PartialUpserter(runtime.clock, routes, reader)

    async def edit_rows(self, request: EditRequest) -> EditReply:
        """Update or undelete the matching rows. After an error, some may have been written."""
        check_collection(request)
        clock = self._runtime.clock
        started_s = clock.monotonic_s()
        entry = await self._cache.fetch(request)
        request = replace(request, authorized_id=entry.collection_id)  # The name may move between two pages.
        source_request = request
        if request.source:
            source_request = replace(request, collection=request.source, authorized_id=request.authorized_source_id)
            check_collection(source_request)
            entry = await self._cache.fetch(source_request)
            source_request = replace(source_request, authorized_id=entry.collection_id)
        edit = _Edit(request, source_request, started_s + TIMEOUT_SHARE * request.timeout_s)
        await self._run_on_target(edit, self._validate_target)
        partition_ids = await self._run_on_source(edit, self._validate_filter)
        as_of = request.as_of
        if parse_duration_ms(as_of) is not None:
            as_of = format_time(parse_time(as_of, clock.now_ms()))
        if as_of:
            edit.listed_at = await readable_timestamp(self._cache, entry, as_of)
        try:
            matched_count = await self._edit_until(started_s + REPORT_SHARE * request.timeout_s, edit, partition_ids)
        except ElanusError as error:
            if not (edit.written_count or edit.has_running_page) or request.is_dry_run:
                raise
            progress = f"the {edit.action} has written at least {edit.written_count} rows, and is safe to repeat"
            raise error.with_message(f"{error.message}; {progress}") from error
        return EditReply(
            matched_count=matched_count,
            written_count=edit.written_count,
            timestamp=edit.written_at,
            as_of=as_of,
            is_by_keys=edit.is_by_keys,
        )

    async def _edit_until(self, report_s: float, edit: _Edit, partition_ids: tuple[int, ...]) -> int:
        """Like `_edit_in_passes`, but raise ReadTimeoutError at `report_s`. The page that is running then still ends.

        A page retries a shard that is unavailable for longer than most clients wait.
        """
        tasks, outcome = self._runtime.tasks, create_detached_future()
        passes = self._edit_in_passes(edit, partition_ids)
        job = spawn_awaiting(tasks, settle_by(outcome, passes), passes, name=edit.action)

        async def wait() -> int:
            matched_count: int = await wait_shielded(outcome)
            return matched_count

        try:
            return await tasks.timeout(report_s - self._runtime.clock.monotonic_s(), wait())
        except TimeoutError:
            edit.has_running_page = True
            raise edit.timeout_error() from None
        except asyncio.CancelledError:
            job.cancel()
            raise

    async def _edit_in_passes(self, edit: _Edit, partition_ids: tuple[int, ...]) -> int:
        """Edit the partitions, and return how many rows matched. A row that has moved counts once."""
        listed_counts = []
        for _ in range(PASSES_MAX):
            written_before, edit.listed_count = edit.written_count, 0
            for partition_id in partition_ids:
                edit.partition_id, edit.last_key = partition_id, None
                while await self._edit_page(edit):
                    pass
            listed_counts.append(edit.listed_count)
            has_missed_rows = edit.written_count - written_before < edit.listed_count
            if not has_missed_rows or not edit.follows_moves:
                break
            edit.previously_listed_at, edit.listed_at = edit.listed_at, 0
        return max(listed_counts[0], edit.written_count)

    async def _run_on_target[T](self, edit: _Edit, step: Callable[[_Edit, AdmittedEntry], Awaitable[T]]) -> T:
        return await self._routes.with_entry(edit.request, partial(step, edit), row_action=RowAction.UPSERT)

    async def _run_on_source[T](self, edit: _Edit, step: Callable[[_Edit, AdmittedEntry], Awaitable[T]]) -> T:
        async def run(entry: AdmittedEntry) -> T:
            if not edit.request.is_undelete or not edit.listed_at:
                return await step(edit, entry)
            is_first_page, text = edit.last_key is None, edit.request.filter
            async with self._pinned.pin(entry, edit.listed_at, is_first_page=is_first_page, filter=text) as pinned:
                return await step(edit, pinned)

        return await self._routes.with_entry(edit.source_request, run, row_action=RowAction.QUERY)

    async def _validate_target(self, edit: _Edit, entry: AdmittedEntry) -> None:
        request = edit.request
        if request.is_undelete:
            entry.require_partitions(None, edit.action)
            return
        if not request.filter.strip():
            raise BadParameterError("an update needs a filter")
        _validate_values(entry, request)

    async def _validate_filter(self, edit: _Edit, entry: AdmittedEntry) -> tuple[int, ...]:
        """Check the filter before anything is written, and return the ids of the partitions to list."""
        request = edit.request
        compute = self._runtime.compute
        bound = await checked_filter_offloaded(compute, entry, request.filter, request.templates, entry.timezone)
        if bound.elements is not None or (bound.root is not None and not is_exact(bound.root)):
            raise BadParameterError(f"an {edit.action} must match whole rows exactly: use no element or bloom filter")
        edit.is_by_keys = listed_keys(entry, bound, exact=True) is not None
        edit.unsampled_filter = request.filter if bound.sample is None else _without_sample(request.filter)
        scope = delete_scope(entry, request.partition)
        partition_ids: tuple[int, ...] | None = (scope,) if scope else None
        entry.require_partitions(partition_ids, edit.action)
        if not request.is_undelete:
            await check_dynamic_keys(self._reader, request, entry, bound, scope)
        if entry.partition_key is not None:
            partition_ids = pinned_partitions(entry, bound, None)
        if partition_ids is None:
            partition_ids = tuple(entry.partitions.values())
        can_move = len(partition_ids) > 1 or (entry.primary.auto_id and not entry.has_stable_keys)
        edit.follows_moves = can_move and bound.sample is None and not (request.is_undelete or request.is_dry_run)
        return partition_ids

    async def _edit_page(self, edit: _Edit) -> bool:
        """Edit the partition's next page, and return whether another may follow."""
        if self._runtime.clock.monotonic_s() > edit.deadline_s:
            raise edit.timeout_error()
        limit = edit.page_rows
        try:
            page = (await self._run_on_source(edit, self._list_keys)).keys
            if page is None or not len(page):
                return False
            await self._admit(edit, Quota.QUERY, edit.source_request)
            keys = page
            if edit.previously_listed_at:
                keys = await self._run_on_source(edit, partial(self._omit_listed_keys, page))
            if edit.request.is_undelete:
                source, rows = await self._run_on_source(edit, partial(self._read_source_page, keys))
                await self._run_on_target(edit, partial(self._undelete_page, source, rows))
            elif len(keys):
                await self._run_on_target(edit, partial(self._update_page, keys))
        except ShardNotReadyError:
            raise
        except ReadTimeoutError:
            if edit.request.is_undelete or not edit.listed_at:
                raise
            edit.listed_at = 0  # The timestamp is no longer retained, so the update goes on at a new one.
            return True
        except RequestError as error:
            if limit == 1 or not is_oversized_answer(error):
                raise
            edit.page_rows = max(1, limit // 4)
            return True
        edit.listed_count += len(keys)
        edit.last_key = key_at(page, len(page) - 1)
        return len(page) == limit

    async def _list_keys(self, edit: _Edit, entry: AdmittedEntry) -> QueryResult:
        if edit.last_key is None:
            read = edit.matching_read("", {}, samples=True)
        else:
            after = f"{entry.primary.name} > {{{_CURSOR_TEMPLATE}}}"
            read = edit.matching_read(after, {_CURSOR_TEMPLATE: edit.last_key}, samples=True)
        read = replace(read, limit=edit.page_rows, at_timestamp=edit.listed_at)
        parts = await self._reader.query(edit.source_request, entry, read, edit.action)
        edit.listed_at = max(part.read_timestamp for part in parts)
        is_uneven = any(part.read_timestamp < edit.listed_at for part in parts)
        if is_uneven and edit.follows_moves:  # The next pass takes whatever matched at `listed_at` for listed.
            read = replace(read, at_timestamp=edit.listed_at)
            parts = await self._reader.query(edit.source_request, entry, read, edit.action)
        return merge_parts(parts, read)

    async def _omit_listed_keys(self, keys: Column, edit: _Edit, entry: AdmittedEntry) -> Column:
        """Return those of the keys that the previous pass did not list in this partition."""
        read = replace(edit.page_read(entry, keys), output_field_ids=(), at_timestamp=edit.previously_listed_at)
        try:
            listed = await self._query(edit, entry, read)
        except ShardNotReadyError:
            raise
        except ReadTimeoutError:  # That timestamp is no longer retained. The reply's counts show the missed rows.
            return keys.take(np.arange(0))
        return keys.take(np.flatnonzero(positions_of(keys, listed) < 0))

    async def _read_page(self, edit: _Edit, entry: AdmittedEntry, read: ShardRead) -> QueryResult:
        """Read a page's whole rows, and size the next page by them."""
        rows = await self._query(edit, entry, replace(read, answer_bytes_max=2 * PAGE_BYTES))
        if rows.row_count:
            request = edit.request
            value_bytes = sum(field.column.nbytes for field in request.values)
            value_bytes += sum(len(path.value) for path in request.path_values)
            edit.page_rows = max(1, min(PAGE_ROWS_MAX, PAGE_BYTES // (rows.nbytes // rows.row_count + value_bytes)))
        return rows

    async def _update_page(self, keys: Column, edit: _Edit, entry: AdmittedEntry) -> None:
        read = edit.page_read(entry, keys)
        rows = await self._read_page(edit, entry, read)
        if rows.keys is None or not rows.row_count:
            return
        positions = np.arange(rows.row_count)
        values = _validate_values(entry, edit.request)
        sent = {name: column.take(np.zeros_like(positions)) for name, column in values.items()}
        sent[entry.primary.name] = rows.keys
        path_values = edit.request.path_values
        patch = _Update(entry, edit.partition_id, sent, positions, {}, None, matching=read, path_values=path_values)
        if edit.request.is_dry_run:
            await patch.check_stored(partial(self._query, edit, entry), rows)
        await self._upsert(edit, patch)

    async def _read_source_page(
        self, keys: Column, edit: _Edit, source: AdmittedEntry
    ) -> tuple[AdmittedEntry, QueryResult]:
        read = replace(edit.page_read(source, keys), at_timestamp=edit.listed_at)
        return source, await self._read_page(edit, source, read)

    async def _undelete_page(self, source: AdmittedEntry, rows: QueryResult, edit: _Edit, entry: AdmittedEntry) -> None:
        if rows.keys is None or not rows.row_count:
            return
        stored = {name: rows.fields[field_id] for name, field_id in shared_fields(source, entry).items()}
        sent = name_columns(entry, complete(entry.schema, stored, rows.row_count)) | stored
        partition_id = target_partition_id(source, entry, edit.partition_id)
        patch: Patch = _Undelete(entry, partition_id, sent, np.arange(rows.row_count), {}, None)
        present = await self._query(edit, _without_policies(entry), patch.stored_rows_read())
        patch, _ = patch.select(positions_of(rows.keys, present), present)
        if entry.primary.auto_id and len(patch.rows):
            patch = await self._omit_replaced_rows(edit, source, patch)
        await self._upsert(edit, patch)

    async def _omit_replaced_rows(self, edit: _Edit, source: AdmittedEntry, patch: Patch) -> Patch:
        """Apply rule 8 to the rows whose keys are absent."""
        target = _without_policies(patch.entry)
        if source.collection_id == target.collection_id and source.pin is not None:
            is_replaced = await find_replaced_keys(self._history_reader, target, patch.victims, source.pin)
            return patch.part(np.flatnonzero(~is_replaced))
        if not edit.has_compared_keys and not (source.has_stable_keys and target.has_stable_keys):

            def query(entry: AdmittedEntry, read: ShardRead) -> Awaitable[QueryResult]:
                return self._query(edit, entry, replace(read, at_timestamp=entry.pin.timestamp if entry.pin else 0))

            await check_no_new_keys(query, _without_policies(source), target)
            edit.has_compared_keys = True
        return patch

    async def _upsert(self, edit: _Edit, patch: Patch) -> None:
        """Write the patch, at the quota cost of an upsert that sends its columns."""
        if edit.request.is_dry_run or not len(patch.rows):
            edit.written_count += len(patch.rows)
            return
        entry = patch.entry
        names = {partition_id: name for name, partition_id in entry.partitions.items()}
        fields = tuple(
            IncomingField(name=name, data_type=entry.fields[name].data_type, column=column)
            for name, column in patch.sent.items()
        )
        upsert = edit.request.about_same(InsertRequest, partition=names.get(patch.partition_id, ""), fields=fields)
        await self._admit(edit, Quota.UPSERT, upsert)
        reply = await self._upserter.upsert(upsert, patch, shards_of(patch.victims, len(entry.shards)))
        edit.written_count += reply.upsert_count
        edit.written_at = max(edit.written_at, reply.timestamp)

    async def _query(self, edit: _Edit, entry: AdmittedEntry, read: ShardRead) -> QueryResult:
        request = edit.request if entry.collection_id == edit.request.authorized_id else edit.source_request
        return merge_parts(await self._reader.query(request, entry, read, edit.action), read)

    async def _admit(self, edit: _Edit, quota: Quota, request: EditRequest | InsertRequest) -> None:
        """Wait for the quota. A refusal would not do, since a repeat would spend it on the same pages again."""
        admit = partial(self._admission.admit, quota, request)
        pauses = Backoff.fixed(QUOTA_PAUSE_S)
        await retry(self._runtime.clock, admit, pauses, on=RateLimitError, deadline_s=edit.deadline_s)


def _validate_values(entry: AdmittedEntry, request: EditRequest) -> dict[str, Column]:
    """Return an update's values as one row with a placeholder key. Raises RequestError if they are invalid."""
    primary = entry.primary
    if not request.values and not request.path_values:
        raise BadParameterError("an update must set at least one field")
    if any(field.name == primary.name for field in request.values):
        raise BadParameterError(f"an update cannot set the primary key {primary.name}: insert a new row instead")
    for path in request.path_values:
        field = entry.fields.get(path.field)
        if field is None or field.data_type is not DataType.JSON:
            raise BadParameterError(f"cannot set a path in {path.field}: it is not a JSON field")
    placeholder = as_keys(primary, Column(np.zeros(1, np.int64)))
    key = IncomingField(name=primary.name, data_type=primary.data_type, column=placeholder)
    return validate_request_columns(entry, InsertRequest(fields=(key, *request.values), row_count=1), is_upsert=True)


def _without_sample(filter_: str) -> str:
    """Return a valid filter's text with a true condition in place of its `random_sample(…)`, of which it has one."""
    tokens = tokenize(filter_)
    for position, (name, following) in enumerate(pairwise(tokens)):
        if name.kind == "name" and name.value[0].lower() == "random_sample" and following.kind == "(":
            arguments = tokens[position + 1 :]
            depths = accumulate((token.kind == "(") - (token.kind == ")") for token in arguments)
            closing = next(token for token, depth in zip(arguments, depths, strict=True) if depth == 0)
            return f"{filter_[: name.start]}(1 == 1){filter_[closing.end :]}"
    raise InvariantError("a filter with a sample does not call random_sample")


def _without_policies(entry: AdmittedEntry) -> AdmittedEntry:
    return entry if entry.guard is None else AdmittedEntry(entry.guarded(_UNRESTRICTED))
