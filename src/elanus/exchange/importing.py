"""Checks the rows of files against a proposal, and fills a collection with them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from importlib.metadata import version
from typing import Any, NamedTuple

import pyarrow as pa

from elanus.base.errors import ElanusError
from elanus.exchange.bulk_import import bulk_import_batches
from elanus.exchange.client import MilvusServer
from elanus.exchange.coercion import fit
from elanus.exchange.file_readers import TableSource
from elanus.exchange.proposal import (
    FAULTS_SHOWN,
    Proposal,
)
from elanus.exchange.supplied_fields import Support, probe_options
from elanus.exchange.table_detection import RowFault
from elanus.exchange.writing import write_table
from elanus.wire.proto.own_options import KEEP_KEYS


class BadRowsError(ElanusError):
    """Some rows cannot be imported. The message lists them."""


def has_later_types() -> bool:
    """Return whether the installed pymilvus, which creates the collection, supports TEXT and null array elements."""
    return int(version("pymilvus").partition(".")[0]) >= 3


def fitted_batches(
    sources: Sequence[TableSource], proposal: Proposal, on_faults: Callable[[Sequence[RowFault]], None]
) -> Iterator[pa.RecordBatch]:
    """Yield the valid rows of all files, coerced to the fields. `on_faults` receives the others and may raise."""
    for source in sources:
        for chunk in source.read():
            batch, faults = fit(source.path, chunk, proposal, is_text=source.is_text, is_json=source.is_json)
            if faults:
                on_faults(faults)
            yield batch


class RowCheck(NamedTuple):
    """The number of valid rows, the number of invalid ones, and descriptions of the first of those."""

    row_count: int
    fault_count: int = 0
    faults: Sequence[str] = ()

    def describe_faults(self) -> str:
        """Return a heading, and a line for each of the first invalid rows."""
        heading = f"{self.fault_count:,} of {self.row_count + self.fault_count:,} rows cannot be imported:"
        more_count = self.fault_count - len(self.faults)
        return "\n".join([heading, *self.faults, *([f"… and {more_count:,} more"] if more_count else [])])


def check_rows(sources: Sequence[TableSource], proposal: Proposal, progress: Callable[[int], None]) -> RowCheck:
    """Convert every row without writing it."""
    first: list[str] = []
    row_count = fault_count = 0

    def count(faults: Sequence[RowFault]) -> None:
        nonlocal fault_count
        fault_count += len(faults)
        first.extend(map(str, sorted(faults, key=lambda fault: fault.line)[: FAULTS_SHOWN - len(first)]))

    for batch in fitted_batches(sources, proposal, count):
        row_count += batch.num_rows
        progress(row_count + fault_count)
    return RowCheck(row_count, fault_count, first)


def fill(
    client: Any,
    proposal: Proposal,
    batches: Iterator[pa.RecordBatch],
    progress: Callable[[int], None],
    *,
    replace: bool,
    objects: str = "",
    options: Sequence[str] | None = None,
    **row_security: Any,
) -> int:
    """Write all batches and return the row count.

    `replace` upserts, which makes the import repeatable. Pass `objects`, the directory of a local server's object
    store, to load many new rows with a bulk import. `row_security` has those arguments of `write`. `options` are those
    of `SuppliedFields`. Without them, rows with automatic keys keep their keys if the server can replace such rows, and
    are inserted otherwise.
    """
    if objects:
        return bulk_import_batches(client, objects, proposal.collection, batches, progress)

    def counted() -> Iterator[pa.RecordBatch]:
        count = 0
        for batch in batches:
            yield batch
            count += batch.num_rows
            progress(count)

    if options is None:
        options = ()
        if replace and MilvusServer(client).describe(proposal.collection)[0].primary.auto_id:
            replace = probe_options(client, proposal.collection, [KEEP_KEYS], row_security) is Support.GRANTED
            options = (KEEP_KEYS,) if replace else ()
    return write_table(client, proposal.collection, counted(), row_security, upsert=replace, options=options).row_count
