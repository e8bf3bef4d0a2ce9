"""Variations of a search that measure it: the exact search, and the same search with other index parameters."""

from __future__ import annotations

from typing import Any

import numpy as np
from msgspec.structs import replace

from elanus.index.effort import EFFORT
from elanus.index.planner import EXACT
from elanus.model.columns import Column
from elanus.model.reads import ShardRead
from elanus.model.recall import TARGET_RECALL


def with_params(read: ShardRead, **params: Any) -> ShardRead:
    """Return the search with these index parameters (None removes one), and only the fields that ranking needs."""
    vector = read.vector
    assert vector is not None
    fields = () if vector.is_plain else read.output_field_ids
    params = {name: value for name, value in (vector.params | params).items() if value is not None}
    return replace(read, vector=replace(vector, params=params, refusal=""), output_field_ids=fields)


def exact(read: ShardRead) -> ShardRead:
    """Return the search without any approximation.

    To compare the two at one timestamp, pass both to `Reader.search_shards`, or pin them with `at_timestamp`.
    """
    return with_params(read, **{EXACT: True, EFFORT: None, TARGET_RECALL: None}, drop_ratio_search=None)


def listed(column: Column) -> list[Any]:
    """Return a short column's values as Python objects, with None for nulls."""
    values = column.values.tolist() if isinstance(column.values, np.ndarray) else column.values.to_pylist()
    return (
        list(values)
        if column.valid is None
        else [v if ok else None for v, ok in zip(values, column.valid, strict=True)]
    )
