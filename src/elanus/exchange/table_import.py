"""Imports a table through a client, for `elanus import` and `elanus.import_table`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from elanus.exchange.importing import RowCheck, fill, fitted_batches
from elanus.exchange.new_collection import create_proposed
from elanus.exchange.proposal import Proposal
from elanus.exchange.reporter import Reporter
from elanus.exchange.supplied_fields import SuppliedFields, SupplyPlanner
from elanus.exchange.table_detection import RowFault
from elanus.exchange.table_plan import Table, TableChoices, TablePlan
from elanus.exchange.target import ImportTarget
from elanus.model.types import DataType
from elanus.rows.hive_partitions import fillable_fields

BULK_IMPORT_ROWS_MIN: Final = 250_000
"""Row count from which a bulk import is used; below it, inserts are just as fast."""


@dataclass(frozen=True, kw_only=True)
class WriteOptions:
    """How the rows are written. `keep_keys` is the user's choice for a collection with automatic keys, if any."""

    keep_keys: bool | None = None
    is_dry_run: bool = False


def list_fields(choices: TableChoices, target: ImportTarget) -> dict[str, DataType]:
    """Return the types of the columns that the user has declared, or else of the existing collection's fields."""
    if choices.declared is not None:
        return {
            field.source or name: field.data_type for name, field in choices.declared.fields.items() if not field.auto
        }
    return {} if target.schema is None else fillable_fields(target.schema)


class TableImport:
    """One import. Its front end shows the `plan`, and calls `check`, `create` and `write`. Only the last two write."""

    def __init__(
        self,
        target: ImportTarget,
        table: Table,
        proposal: Proposal,
        choices: TableChoices,
        options: WriteOptions,
        reporter: Reporter,
    ) -> None:
        self._target, self._choices, self._options, self._reporter = target, choices, options, reporter
        supplied = SuppliedFields()
        if target.schema is not None:
            planner = SupplyPlanner(target.client, target.schema, target.row_security, is_dry_run=options.is_dry_run)
            read_keys = partial(table.read_keys, proposal, choices, target.schema)
            supplied = planner.plan(table.found, table.sources, options.keep_keys, read_keys)
        self.plan = TablePlan(table, proposal, choices, target.read_facts(), supplied)

    def check(self) -> RowCheck:
        """Find the invalid rows."""
        with self._reporter.progress("Checking", self.plan.table.found.row_count) as progress:
            return self.plan.check(progress)

    def create(self) -> None:
        """Create the collection, if it is new."""
        if self._target.schema is None:
            is_named = bool(self._choices.texts.analyzer)
            create_proposed(self._target.client, self.plan.proposal, self._reporter, is_analyzer_named=is_named)

    def write(self, row_count: int, on_faults: Callable[[Sequence[RowFault]], None]) -> int:
        """Write the `row_count` valid rows, and return their number. `on_faults` receives the others."""
        target, plan = self._target, self.plan
        is_bulk = target.schema is None and target.local_store is not None and row_count >= BULK_IMPORT_ROWS_MIN
        with self._reporter.progress("Writing", row_count) as progress:
            return fill(
                target.client,
                plan.proposal,
                fitted_batches(plan.table.sources, plan.proposal, on_faults),
                progress,
                replace=plan.replaces_rows,
                objects=f"{target.local_store}/objects" if is_bulk else "",
                options=plan.supplied.options,
                **target.row_security,
            )
