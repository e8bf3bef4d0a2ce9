"""Applies the functions of one schema version to rows and query texts."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import TypeGuard

import numpy as np

from elanus.functions.contract import FieldFunction, Services
from elanus.functions.registry import KINDS
from elanus.functions.text_embedding import EmbeddedText
from elanus.model.columns import Batch, Column, Rows, put_rows
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.text.fields import analyzer_fingerprints, check_analyzable, is_matched_by_plugin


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

    @cached_property
    def _plugin_matched_fields(self) -> tuple[FieldSchema, ...]:
        return tuple(filter(is_matched_by_plugin, self._schema.fields))

    @cached_property
    def _fingerprints(self) -> dict[int, str]:
        return analyzer_fingerprints(self._schema)

    def fingerprint_outputs(self, batch: Batch) -> dict[int, str]:
        """Return, by output field id, the fingerprints of the analyzers whose terms `completed` adds to these rows."""
        fingerprints = self._fingerprints
        if batch.columns.keys().isdisjoint(fingerprints):
            return fingerprints
        return {field_id: version for field_id, version in fingerprints.items() if field_id not in batch.columns}

    def filling(self, field_id: int) -> FieldFunction | None:
        """Return the function that outputs this field, if any."""
        return next((function for function in self.all if field_id in function.output_ids), None)

    async def try_out(self) -> None:
        """Run each function once; see `FieldFunction.try_out`."""
        for function in self.all:
            await function.try_out()

    async def completed(self, batch: Batch) -> Batch:
        """Return the rows with all function outputs. Functions whose outputs are present are skipped.

        Raises BadParameterError for a text on which a plug-in analyzer fails, since it would fail every later match.
        """
        for field in self._plugin_matched_fields:
            await self._services.runtime.compute.run(check_analyzable, field, batch.columns[field.field_id])
        if not self._schema.functions:
            return batch
        columns = dict(batch.columns)
        for function in self.all:
            if not columns.keys() >= set(function.output_ids):
                columns |= await function.outputs(batch.columns)
        return Batch(batch.row_count, columns)

    async def refilled(self, batch: Batch) -> Batch:
        """Compute the outputs that are null, as those of rows that were written before their function was added."""
        columns = dict(batch.columns)
        for function in self.all:
            (field_id,) = function.output_ids
            valid = columns[field_id].valid
            if valid is not None and len(missing := np.flatnonzero(~valid)):
                columns[field_id] = put_rows(columns[field_id], missing, await backfilled(function, columns, missing))
        return Batch(batch.row_count, columns)


def calls_model(function: FieldFunction) -> TypeGuard[EmbeddedText]:
    """Return whether the function's outputs cost a model's time, and may be refused for single rows."""
    return isinstance(function, EmbeddedText)


async def backfilled(function: FieldFunction, columns: Mapping[int, Column], rows: Rows) -> Column:
    """Return a function's output for stored rows. It is null where a model cannot embed the text."""
    inputs = {field_id: columns[field_id].take(rows) for field_id in function.input_ids}
    if calls_model(function):
        return await function.outputs_or_nulls(inputs)
    return (await function.outputs(inputs))[function.output_ids[0]]
