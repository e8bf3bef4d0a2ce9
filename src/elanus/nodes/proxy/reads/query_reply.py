"""Builds a query's reply from the shards' results: a count, aggregates, or a page of rows or elements."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.limits import OUTPUT_BYTES_MAX
from elanus.expr import Filter
from elanus.model.columns import Column
from elanus.model.errors import RequestError, UnsupportedError
from elanus.model.reads import ELEMENT_POSITIONS_ID, OrderKey, QueryResult, ShardRead
from elanus.model.requests import OutgoingField, QueryReply
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.outputs import outgoing, to_computed_field
from elanus.nodes.proxy.reads.query_plan import COUNT_FIELD, Cursor, QueryPlan
from elanus.nodes.proxy.reads.reduce import cut_found, merge_parts
from elanus.search.merging.aggregate import finalize_aggregates
from elanus.search.merging.order_by import ordered_rows
from elanus.search.merging.reduce import taken_rows


def query_reply(entry: CollectionEntry, plan: QueryPlan, read: ShardRead, parts: Sequence[QueryResult]) -> QueryReply:
    if plan.is_count:
        count = np.array([sum(part.row_count for part in parts)], np.int64)
        return _reply(entry, parts, (OutgoingField(COUNT_FIELD, Column(count)),), (COUNT_FIELD.name,))
    found = merge_parts(parts, read)
    if plan.aggregation is not None:
        return _groups_reply(entry, plan, parts, found)
    positions = found.fields.get(ELEMENT_POSITIONS_ID)
    if positions is None:
        found = cut_found(found, plan.limit, plan.offset)
    elif found.row_count:
        found = _cut_elements(found, plan)
        positions = found.fields[ELEMENT_POSITIONS_ID]
    _check_size(found.fields.values())
    fields = outgoing(plan.outputs, found.fields, found.row_count, plan.time_form)
    return _reply(entry, parts, fields, plan.outputs.names, positions)


def check_elements(plan: QueryPlan, bound: Filter) -> None:
    """Reject ordering and aggregates in a query with `element_filter`."""
    if bound.elements is None:
        return
    if plan.order:
        raise UnsupportedError("order_by_fields with element_filter")
    if plan.aggregation is not None:
        raise UnsupportedError("aggregates with element_filter")


def _reply(
    entry: CollectionEntry,
    parts: Sequence[QueryResult],
    fields: tuple[OutgoingField, ...],
    names: tuple[str, ...],
    positions: Column | None = None,
) -> QueryReply:
    return QueryReply(
        collection=entry.name,
        primary_field=entry.primary.name,
        fields=fields,
        output_fields=names,
        session_timestamp=max([part.read_timestamp for part in parts]),
        element_places=positions,
    )


def _check_size(columns: Iterable[Column]) -> None:
    if sum([column.nbytes for column in columns]) > OUTPUT_BYTES_MAX:
        raise RequestError(f"query results exceed the maxOutputSize Limit {OUTPUT_BYTES_MAX}")


# --- groups ---------------------------------------------------------------------------------------------------------
def _groups_reply(
    entry: CollectionEntry, plan: QueryPlan, parts: Sequence[QueryResult], found: QueryResult
) -> QueryReply:
    """Build an aggregation's reply, with groups in the requested order, else by value with nulls last."""
    assert plan.aggregation is not None
    groups, aggregates = finalize_aggregates(found, plan.aggregation)
    by_key = dict(zip(plan.aggregation.group_keys, groups, strict=True))
    if groups:
        requested = [(key.field_id, key.path) for key in plan.order]
        others = [key for key in by_key if key not in requested]
        # The columns of paths hold sort keys already.
        order = [OrderKey(0, key.descending, key.nulls_first) for key in plan.order] + [OrderKey(0)] * len(others)
        columns = [by_key[key] for key in (*requested, *others)]
        limit = plan.limit + plan.offset if plan.limit >= 0 else -1
        rows = ordered_rows(columns, order, np.arange(found.row_count), limit)[plan.offset :]
        by_key = {key: column.take(rows) for key, column in by_key.items()}
        aggregates = [column.take(rows) for column in aggregates]
    _check_size([*by_key.values(), *aggregates])
    rest = iter(aggregates)
    fields = tuple(
        to_computed_field(
            field,
            by_key[field.field_id, plan.group_paths.get(field.name, ())] if field.field_id else next(rest),
            plan.time_form,
        )
        for field in plan.results
    )
    return _reply(entry, parts, fields, tuple(field.name for field in plan.results))


# --- elements -------------------------------------------------------------------------------------------------------
def _cut_elements(found: QueryResult, plan: QueryPlan) -> QueryResult:
    """Apply offset and limit to elements, dropping rows that have none on the page."""
    lists: pa.Array = found.fields[ELEMENT_POSITIONS_ID].values
    offsets = np.asarray(lists.offsets)
    positions = np.asarray(lists.values)[offsets[0] : offsets[-1]]
    owners = np.repeat(np.arange(found.row_count), np.diff(offsets))
    chosen = np.flatnonzero(_beyond(found, owners, positions, plan.cursor))
    chosen = chosen[plan.offset : plan.offset + plan.limit if plan.limit >= 0 else None]
    rows, counts = np.unique(owners[chosen], return_counts=True)
    cut = taken_rows(found, rows)
    ends = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
    column = Column(pa.LargeListArray.from_arrays(pa.array(ends), pa.array(positions[chosen])))
    return msgspec.structs.replace(cut, fields={**cut.fields, ELEMENT_POSITIONS_ID: column})


def _beyond(
    found: QueryResult, owners: npt.NDArray[np.int64], positions: npt.NDArray[np.int64], cursor: Cursor | None
) -> npt.NDArray[np.bool_]:
    """Return a mask of the elements after the cursor."""
    if cursor is None or found.keys is None:
        return np.ones(len(positions), np.bool_)
    # Keys ascend and the filter starts at the cursor's key, so only the first row can be the cursor's.
    is_known = str(found.keys.values[0]) == cursor.key
    return np.asarray((owners > 0) | (positions > cursor.position) | (not is_known))
