"""Words what the import of a table does to the stored rows."""

from __future__ import annotations

from collections.abc import Iterator

from elanus.base.counts import count_of
from elanus.exchange.client import call_errors
from elanus.exchange.tables.stored_rows import StoredRows
from elanus.exchange.tables.table_import import Outcome, RowCounts, WriteOptions
from elanus.exchange.tables.table_plan import TablePlan
from elanus.exchange.tables.target import ImportTarget


def describe_counts(counts: RowCounts, options: WriteOptions) -> str:
    """Return the predicate of a sentence about the import."""
    others = f"{'deletes' if options.deletes_others else 'leaves'} {counts.others:,}"
    return f"adds {count_of(counts.added, 'row')}, replaces {counts.replaced:,} and {others}"


def describe_effect(plan: TablePlan, counts: RowCounts | None, options: WriteOptions) -> Iterator[str]:
    """Yield the lines that end the plan for an existing collection."""
    if counts is not None:
        yield f"the import {describe_counts(counts, options)}"
    may_leave_rows = not options.deletes_others and (counts is None or counts.others)
    if may_leave_rows and not plan.proposal.key_name:
        yield "without keys, no stored row is replaced; --delete-others deletes them after the new rows are written"


def describe_outcome(target: ImportTarget, outcome: Outcome, options: WriteOptions, took_s: float) -> str:
    """Return the line that follows the write. Its total is the collection's."""
    name, counts, written = target.collection, outcome.counts, outcome.written.row_count
    speed = f"after {took_s:.1f} s ({written / took_s:,.0f} rows/s)"
    if counts is None:
        return f"{written:,} rows are written to {name}, {speed}."
    if target.schema is None:
        return f"{counts.added:,} rows are in {name}, {speed}."
    others = f"{counts.others:,} {'deleted' if options.deletes_others else 'left'}"
    details = f"{speed}: {counts.added:,} added, {counts.replaced:,} replaced, {others}."
    try:
        total = StoredRows(target.client, target.schema, target.row_security).count()
    except call_errors():
        return f"{written:,} rows are written to {name}, {details}"
    return f"{total:,} rows are in {name}, {details}"
