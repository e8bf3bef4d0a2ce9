"""All functions of one version of a schema, for whoever takes in rows or texts."""

from __future__ import annotations

from functools import cached_property

import numpy as np

from elanus.functions.contract import FieldFunction, Services
from elanus.functions.registry import KINDS
from elanus.model.columns import Batch, Column, Rows, concatenate
from elanus.model.schema import CollectionSchema


class SchemaFunctions:
    """Each is made at first need."""

    def __init__(self, schema: CollectionSchema, services: Services) -> None:
        self._schema = schema
        self._services = services

    @cached_property
    def all(self) -> tuple[FieldFunction, ...]:
        """In the order of the schema."""
        schema = self._schema
        return tuple(KINDS[one.function_type].make(one, schema, self._services) for one in schema.functions)

    def filling(self, field_id: int) -> FieldFunction | None:
        """The function whose output the field is."""
        return next((function for function in self.all if field_id in function.output_ids), None)

    async def try_out(self) -> None:
        """See `FieldFunction.try_out`."""
        for function in self.all:
            await function.try_out()

    async def completed(self, batch: Batch) -> Batch:
        """The rows with all outputs. A function whose outputs are there already is not asked."""
        if not self._schema.functions:
            return batch
        columns = dict(batch.columns)
        for function in self.all:
            if not columns.keys() >= set(function.output_ids):
                columns |= await function.outputs(batch.columns)
        return Batch(batch.row_count, columns)

    async def refilled(self, batch: Batch) -> Batch:
        """The rows with outputs where they have none yet, since they were written before the function came."""
        columns = dict(batch.columns)
        for function in self.all:
            valid = columns[function.output_ids[0]].valid
            missing = np.empty(0, np.int64) if valid is None else np.flatnonzero(~valid)
            if len(missing):
                made = await function.outputs(batch.take(missing).columns)
                columns |= {field_id: _put(columns[field_id], missing, column) for field_id, column in made.items()}
        return Batch(batch.row_count, columns)


def _put(column: Column, rows: Rows, values: Column) -> Column:
    """The column with other values in these rows; all rows have one then."""
    order = np.arange(len(column))
    order[rows] = len(column) + np.arange(len(rows))
    return concatenate([Column(column.values), values]).take(order)
