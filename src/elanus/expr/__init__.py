"""The filter language: parses text into a typed tree, and evaluates the tree to a mask of the rows where it is TRUE."""

from __future__ import annotations

from elanus.expr.binding.bound_tree import Filter
from elanus.expr.column_source import ShredCache, ShredSource, SortedSource, Source
from elanus.expr.errors import FilterError
from elanus.expr.evaluate import effort, element_mask, element_positions, evaluate, select_rows
from elanus.expr.execution.index_lookup import IndexedSource, Lookup
from elanus.expr.filters import (
    field_values,
    lowest_key,
    named_values,
    parse_filter,
    parse_filter_offloaded,
    primary_key_values,
)

__all__ = [
    "Filter",
    "FilterError",
    "IndexedSource",
    "Lookup",
    "ShredCache",
    "ShredSource",
    "SortedSource",
    "Source",
    "effort",
    "element_mask",
    "element_positions",
    "evaluate",
    "field_values",
    "lowest_key",
    "named_values",
    "parse_filter",
    "parse_filter_offloaded",
    "primary_key_values",
    "select_rows",
]
