"""Converts the rows of a table to the fields of a proposal, and finds the invalid ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.metadata import version
from typing import NamedTuple

import pyarrow as pa

from elanus.base.array_types import Ints64
from elanus.base.errors import ElanusError
from elanus.exchange.readers.file_readers import TableSource
from elanus.exchange.readers.table_chunks import RowFault, TableChunk
from elanus.exchange.schema.proposal import Proposal
from elanus.exchange.schema.survey import FAULTS_SHOWN
from elanus.exchange.tables.coercion import describe_row, fit_rows

type OnFaults = Callable[[Sequence[RowFault]], None]


class BadRowsError(ElanusError):
    """Some rows cannot be imported. The message lists them."""


@contextmanager
def reporting_os_errors() -> Iterator[None]:
    """Convert an OSError to a one-line ElanusError."""
    try:
        yield
    except OSError as error:
        raise ElanusError(f"{error.filename or 'a file'}: {error.strerror or error}") from error
    except (pa.ArrowException, OverflowError, UnicodeError) as error:
        raise ElanusError(f"a value cannot be converted: {error}") from error


def has_later_types() -> bool:
    """Return whether the installed pymilvus, which creates the collection, supports TEXT and null array elements."""
    return int(version("pymilvus").partition(".")[0]) >= 3


class FittedRows(NamedTuple):
    """The valid rows of a file's chunk, coerced to the fields, and their positions in that chunk."""

    batch: pa.RecordBatch
    file: str
    chunk: TableChunk
    positions: Ints64

    def describe_row(self, row: int, column: str, problem: str) -> RowFault:
        """Return the fault of one of the batch's rows."""
        return describe_row(self.file, self.chunk, column, int(self.positions[row]), problem)


def fit_sources(sources: Sequence[TableSource], proposal: Proposal, on_faults: OnFaults) -> Iterator[FittedRows]:
    """Yield the valid rows of all files. `on_faults` receives the others and may raise."""
    for source in sources:
        for chunk in source.read():
            batch, faults, positions = fit_rows(
                source.path, chunk, proposal, is_text=source.is_text, is_json=source.is_json
            )
            if faults:
                on_faults(faults)
            yield FittedRows(batch, source.path, chunk, positions)


def fitted_batches(sources: Sequence[TableSource], proposal: Proposal, on_faults: OnFaults) -> Iterator[pa.RecordBatch]:
    """Like `fit_sources`, but yield only the batches."""
    return (rows.batch for rows in fit_sources(sources, proposal, on_faults))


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


def check_rows(
    sources: Sequence[TableSource],
    proposal: Proposal,
    progress: Callable[[int], None],
    on_batch: Callable[[pa.RecordBatch], None] = lambda _: None,
    on_faults: OnFaults = lambda _: None,
) -> RowCheck:
    """Convert every row without writing it. The callbacks receive the valid and the invalid rows, and may raise."""
    first: list[str] = []
    row_count = fault_count = 0

    def count(faults: Sequence[RowFault]) -> None:
        nonlocal fault_count
        on_faults(faults)
        fault_count += len(faults)
        first.extend(map(RowFault.describe, sorted(faults, key=lambda fault: fault.line)[: FAULTS_SHOWN - len(first)]))

    for batch in fitted_batches(sources, proposal, count):
        on_batch(batch)
        row_count += batch.num_rows
        progress(row_count + fault_count)
    return RowCheck(row_count, fault_count, first)
