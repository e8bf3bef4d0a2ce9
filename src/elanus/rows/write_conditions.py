"""Which rows of a conditional upsert are written: those whose sent version compares as asked to the stored one."""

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
    """Refuse one that cannot be decided, or that would not say what happens when it is sent twice."""
    name = condition.field
    field = rules.fields.get(name)
    if field is None:
        raise BadParameterError(f'write_condition names unknown field "{name}"')
    has_role = field.is_primary or field.is_partition_key or field.is_clustering_key
    if has_role or not field.data_type.is_integer:
        raise BadParameterError(f'write_condition needs an integer field without a role, and "{name}" is none')
    column = sent.get(name)
    if column is None or column.valid is not None:
        raise BadParameterError(f'write_condition needs a value of field "{name}" in every row')
    if changes and condition.comparison is Comparison.GREATER_OR_EQUAL:
        raise BadParameterError("write_condition gte only goes with fields that are replaced whole: take gt")


def rows_to_write(condition: WriteCondition, keys: Column, places: Rows, sent: Column, stored: Column | None) -> Mask:
    """Which rows are written. `places`: of each key its row in `stored`, -1 where it is not there. A stored null is
    lower than every version."""
    there = places >= 0
    if condition.missing is MissingRow.REFUSE and not there.all():
        key = key_at(keys, int(np.argmin(there)))
        raise BadParameterError(f"write_condition: there is no row with primary key {key!r}")
    if stored is None or not there.any():
        return there if condition.missing is MissingRow.SKIP else np.ones(len(there), np.bool_)
    known = stored.take(np.where(there, places, 0))
    is_newer = sent.values > known.values if condition.comparison is Comparison.GREATER else sent.values >= known.values
    if known.valid is not None:
        is_newer = is_newer | ~known.valid
    return np.where(there, is_newer, condition.missing is MissingRow.INSERT)
