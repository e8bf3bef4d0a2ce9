"""Evaluates each clause of a filter on one row, with the values that the clause reads."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec
import numpy as np

from elanus.expr import Filter, evaluate
from elanus.expr.binding.bound_tree import Operand, OperandKind, operands
from elanus.expr.clauses import clauses_of
from elanus.model.columns import Column
from elanus.model.explain import Clause
from elanus.model.reads import ShardRead
from elanus.model.types import DataType
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.explain.advice import path_label
from elanus.nodes.proxy.reads.filters import checked_filter
from elanus.rows.time_and_geometry import TimeForm, to_output_field

CLAUSES_MAX: Final = 256
"""A filter with more clauses is reported as one."""


class _Row:
    """One row's columns; implements `expr.Source`."""

    row_count = 1

    def __init__(self, columns: Mapping[int, Column]) -> None:
        self._columns = columns

    def column(self, field_id: int) -> Column:
        return self._columns[field_id]


def evaluate_clauses(entry: CollectionEntry, read: ShardRead, columns: Mapping[int, Column]) -> tuple[Clause, ...]:
    """Return the outcome of each clause of the read's filter for the row with these columns."""
    texts = clauses_of(read.filter)
    found = []
    for text in texts if len(texts) <= CLAUSES_MAX else [read.filter]:
        bound = checked_filter(entry, text, read.templates, zone=read.timezone)
        passed = bool(evaluate(bound, _Row(columns))[0])
        found.append(Clause(clause=text, passed=passed, values=_values(entry, bound, columns, read.timezone)))
    return tuple(found)


def _values(entry: CollectionEntry, bound: Filter, columns: Mapping[int, Column], zone: str) -> dict[str, Any]:
    values = {}
    for operand in () if bound.root is None else operands(bound.root):
        field = entry.schema.field_by_id(operand.field_id)
        if field is None or field.data_type.is_vector or operand.field_id not in columns:
            continue
        column = to_output_field(field, columns[field.field_id], TimeForm(zone or entry.timezone)).column
        value = _plain(column, field.data_type)
        if field.struct_name:
            values[field.name] = value
        else:
            steps = (operand.index,) if operand.kind is OperandKind.ELEMENT else operand.path
            values[_label(entry, operand, steps)] = _at(value, steps)
    return values


def _label(entry: CollectionEntry, operand: Operand, steps: tuple[str | int, ...]) -> str:
    return path_label(operand.name, steps, is_dynamic=operand.name not in entry.fields)


def _plain(column: Column, data_type: DataType) -> Any:
    """Return a column's only value as JSON would hold it."""
    if column.valid is not None and not column.valid[0]:
        return None
    if isinstance(column.values, np.ndarray):
        value = column.values[0]
        return float(str(value)) if data_type is DataType.FLOAT else value.item()
    value = column.values[0].as_py()
    return msgspec.json.decode(value) if data_type is DataType.JSON else value


def _at(value: Any, steps: tuple[str | int, ...]) -> Any:
    """Return the part of an array or document at the path, or None if there is none."""
    for step in steps:
        if isinstance(value, dict):
            value = value.get(str(step))
        elif isinstance(value, list) and str(step).isdecimal() and int(step) < len(value):
            value = value[int(step)]
        else:
            return None
    return value
