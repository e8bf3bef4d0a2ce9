"""Applies the functions of one schema version to rows and query texts."""

from __future__ import annotations

from functools import cached_property

import numpy as np

from elanus.functions.contract import FieldFunction, Services
from elanus.functions.registry import KINDS
from elanus.model.columns import Batch, Column, Rows, concatenate
from elanus.model.schema import CollectionSchema


class SchemaFunctions:
    """The functions of one schema version, created on first use."""

    def __init__(self, schema: CollectionSchema, services: Services) -> None:
        self._schema = schema
        self._services = services

    @cached_property
    def all(self) -> tuple[FieldFunction, ...]:
        """All functions, in schema order."""
        schema = self._schema
        return tuple(KINDS[one.function_type].make(one, schema, self._services) for one in schema.functions)

    def filling(self, field_id: int) -> FieldFunction | None:
        """Return the function that outputs this field, if any."""
        return next((function for function in self.all if field_id in function.output_ids), None)

    async def try_out(self) -> None:
        """Run each function once; see `FieldFunction.try_out`."""
        for function in self.all:
            await function.try_out()

    async def completed(self, batch: Batch) -> Batch:
        """Return the rows with all function outputs. Functions whose outputs are present are skipped."""
        if not self._schema.functions:
            return batch
        columns = dict(batch.columns)
        for function in self.all:
            if not columns.keys() >= set(function.output_ids):
                columns |= await function.outputs(batch.columns)
        return Batch(batch.row_count, columns)

    async def refilled(self, batch: Batch) -> Batch:
        """Backfill the outputs of rows that were written before their function was added."""
        columns = dict(batch.columns)
        for function in self.all:
            valid = columns[function.output_ids[0]].valid
            missing = np.empty(0, np.int64) if valid is None else np.flatnonzero(~valid)
            if len(missing):
                made = await function.outputs(batch.take(missing).columns)
                columns |= {field_id: _put(columns[field_id], missing, column) for field_id, column in made.items()}
        return Batch(batch.row_count, columns)


def _put(column: Column, rows: Rows, values: Column) -> Column:
    """Return the column with `values` in these rows, which are its only nulls."""
    order = np.arange(len(column))
    order[rows] = len(column) + np.arange(len(rows))
    return concatenate([Column(column.values), values]).take(order)
