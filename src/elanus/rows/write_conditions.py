"""Conditional upsert: a row is written only if its sent version compares as required with the stored one."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from elanus.model.columns import Column, Mask, Rows
from elanus.model.errors import BadParameterError
from elanus.model.requests import Comparison, MissingRow, WriteCondition
from elanus.rows.field_ops import Change, key_at
from elanus.rows.rules import RowRules


def check_condition(
    rules: RowRules, condition: WriteCondition, changes: Mapping[str, Change], sent: Mapping[str, Column]
) -> None:
    """Reject a condition that cannot be evaluated, or whose request would not be idempotent."""
    name = condition.field
    field = rules.fields.get(name)
    if field is None:
        raise BadParameterError(f'write_condition names unknown field "{name}"')
    has_role = field.is_primary or field.is_partition_key or field.is_clustering_key
    if has_role or not field.data_type.is_integer:
        raise BadParameterError(f'write_condition needs an integer field that is not a key, and "{name}" is not one')
    column = sent.get(name)
    if column is None or column.valid is not None:
        raise BadParameterError(f'write_condition needs a value of field "{name}" in every row')
    if changes and condition.comparison is Comparison.GREATER_OR_EQUAL:
        raise BadParameterError("write_condition gte requires all fields to be replaced whole: use gt")


def rows_to_write(
    condition: WriteCondition, keys: Column, positions: Rows, sent: Column, stored: Column | None
) -> Mask:
    """Return the mask of rows to write. A stored null is lower than every version.

    `positions` is each key's row in `stored`, or -1 if it does not exist.
    """
    there = positions >= 0
    if condition.missing is MissingRow.REFUSE and not there.all():
        key = key_at(keys, int(np.argmin(there)))
        raise BadParameterError(f"write_condition: there is no row with primary key {key!r}")
    if stored is None or not there.any():
        return there if condition.missing is MissingRow.SKIP else np.ones(len(there), np.bool_)
    known = stored.take(np.where(there, positions, 0))
    is_newer = sent.values > known.values if condition.comparison is Comparison.GREATER else sent.values >= known.values
    if known.valid is not None:
        is_newer = is_newer | ~known.valid
    return np.where(there, is_newer, condition.missing is MissingRow.INSERT)
