"""Small read plans, bound to their segments so that they run again and again with another query vector or other keys.

Binding takes the plan's own steps as far as they do not depend on that argument: visibility, masks, and the choice of a
kernel. What is left yields a few `Location`s, which are merged as a list and whose fields are fetched last. Whatever
needs a further round, such as a repeated key or a tie at the limit, is declined, and the whole plan runs instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import repeat
from math import isfinite
from operator import itemgetter
from typing import Any, Final, TypeAlias

import numpy as np

from elanus.base.runtime.offload import BYTE_US, HIT_US, LoopBudget
from elanus.index.contract import BestRows
from elanus.index.planner import VectorSearch
from elanus.model.columns import Column, Values, concatenate, values_at
from elanus.search.masks import lists_keys_only, rows_with_keys
from elanus.search.plan.filtering import FilteredPlan, row_bytes, take_fields
from elanus.search.plan.searches import SegmentSearchPlan
from elanus.segment.reader import SegmentReader

Location: TypeAlias = tuple[float, Any, int, SegmentReader]
"""A score (0 in a query), a primary key, and the row and its segment."""

_SCORE: Final = itemgetter(0)
_KEY: Final = itemgetter(1)


class StalePlanError(Exception):
    """A query node has replaced an index, a mask or a segment since the plan was bound."""


class BoundSearch:
    """A search for one float32 vector. `cost_us` is what a run costs, apart from decoding the fields."""

    def __init__(self, plan: SegmentSearchPlan, caches: Sequence[tuple[SegmentReader, dict[object, Any]]]) -> None:
        self._field_id, self._shape, self._params = plan.vector.field_id, plan.shape, plan.params
        self._limit = plan.vector.k
        self._caches = caches  # Holding the targets themselves would keep evicted masks in memory.
        self.cost_us: float = sum([targets[plan.shape].cost_us for _, targets in caches])
        self.searched_row_count = sum([reader.row_count for reader, _ in caches])
        self.is_merged = len(caches) == 1 and not caches[0][0].may_repeat_keys
        """Whether `locate` returns the final order."""

    def kernels(self, queries: np.ndarray) -> list[Callable[[], BestRows]]:
        """Return the part of `locate` that may run on any thread: a call for each segment. Raises StalePlanError."""
        targets: list[Any] = [targets.get(self._shape) for _, targets in self._caches]
        if None in targets:
            raise StalePlanError
        return [
            partial(one.kernel.run, VectorSearch(queries, one.first_k, one.metric, self._params)) for one in targets
        ]

    def locate(self, queries: np.ndarray, results: Iterator[BestRows] | None = None) -> list[Location] | None:
        """Return each segment's nearest rows, or None if an unseen row may tie with them. Raises StalePlanError.

        `results` are those of `kernels`, if the caller has run them.
        """
        found: list[Location] = []
        for reader, targets in self._caches:
            target = targets.get(self._shape)
            if target is None or target.vector_index is not reader.index(self._field_id):
                raise StalePlanError
            if results is None:
                nearest = target.kernel.run(VectorSearch(queries, target.first_k, target.metric, self._params))
            else:
                nearest = next(results)
            (rows,), (scores,) = nearest.rows.tolist(), nearest.scores.tolist()
            if rows[-1] < 0:
                rows = [row for row in rows if row >= 0]
            elif self._limit < len(rows) < target.passing and scores[-1] == scores[-2]:
                return None
            found += zip(scores, values_at(reader.key_column, rows), rows, repeat(reader), strict=False)
        return found


class BoundLookup:
    """A query whose filter is nothing but a list of primary keys. `cost_us` is what a run costs for each key."""

    is_merged = False
    searched_row_count = 0

    def __init__(self, plan: FilteredPlan[Any]) -> None:
        self._readers, self._visibility, self._masks = plan.readers, plan.visibility, plan.masking.cache
        self._sealed = [reader for reader in plan.readers if reader.plans is not None]
        sizes = [row_bytes(reader, plan.read.output_field_ids) for reader in plan.readers]
        self.cost_us = len(sizes) * HIT_US + BYTE_US * max(sizes, default=0.0)

    def locate(self, keys: Values) -> list[Location] | None:
        """Return the visible rows that have these keys. Raises StalePlanError."""
        for segment in self._sealed:
            if segment.plans is None:
                raise StalePlanError
        found: list[Location] = []
        for reader in self._readers:
            if rows := rows_with_keys(reader, keys, self._visibility, self._masks).tolist():
                found += zip(repeat(0.0), values_at(reader.key_column, rows), rows, repeat(reader))
        return found


BoundPlan: TypeAlias = BoundSearch | BoundLookup


def bind_plan(plan: FilteredPlan[Any], budget: LoopBudget) -> BoundPlan | None:
    """Bind the plan of a plain search or of a query by keys, or return None if it cannot be within the budget."""
    if not isinstance(plan, SegmentSearchPlan):
        return BoundLookup(plan) if lists_keys_only(plan.filter) else None
    caches = plan.cache_targets(budget)
    return None if caches is None else BoundSearch(plan, caches)


def merge_locations(found: list[Location], limit: int, *, larger_is_better: bool) -> list[Location] | None:
    """Return the first `limit` (-1: all) in the order of `merging.reduce`, or None if a key repeats."""
    if len(set(map(_KEY, found))) < len(found) or not isfinite(sum(map(_SCORE, found))):
        return None
    found.sort(key=_KEY)
    found.sort(key=_SCORE, reverse=larger_is_better)
    return found if limit < 0 else found[:limit]


def rows_by_segment(found: Sequence[Location]) -> dict[SegmentReader, list[int]]:
    """Return the rows in each segment, in their order."""
    rows: dict[SegmentReader, list[int]] = {}
    for _, _, row, reader in found:
        if reader in rows:
            rows[reader].append(row)
        else:
            rows[reader] = [row]
    return rows


def fetch_rows(
    found: Sequence[Location], sources: dict[SegmentReader, list[int]], field_ids: Sequence[int]
) -> list[tuple[Any, ...]]:
    """Return each location's Python values of these fields, which are numbers or strings."""
    values = {}
    for reader, rows in sources.items():
        values[reader] = zip(*[values_at(reader.column(field_id), rows) for field_id in field_ids], strict=True)
    return list(values.popitem()[1]) if len(values) == 1 else [next(values[one[3]]) for one in found]


def fetch_columns(
    found: Sequence[Location], sources: dict[SegmentReader, list[int]], field_ids: Sequence[int]
) -> dict[int, Column]:
    """Return these fields of at least one location."""
    parts = [take_fields(reader, field_ids, np.array(rows)) for reader, rows in sources.items()]
    if len(parts) == 1:
        return parts[0]
    ranks = {reader: rank for rank, reader in enumerate(sources)}
    order = np.argsort(np.argsort([ranks[one[3]] for one in found], kind="stable"))
    return {field_id: concatenate([part[field_id] for part in parts]).take(order) for field_id in field_ids}
