"""The bound plans of release 0.2.0, as adapters that run today's read of each segment."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from itertools import repeat
from math import inf, isfinite
from operator import itemgetter
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np
from msgspec.structs import replace

from elanus.base.runtime.offload import HIT_US, LoopBudget
from elanus.index.contract import BestRows
from elanus.legacy.row_masks import lists_keys_only, rows_with_keys, run_steps
from elanus.model.columns import Column, Values, concatenate, values_at
from elanus.model.reads import ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import ShardRoute
from elanus.search.locations import LOCATIONS_ID, take_fields
from elanus.search.plan.drivers import SEGMENT_US
from elanus.search.plan.filtering import FilteredPlan
from elanus.search.plan.searches import SegmentSearchPlan
from elanus.segment.reader import SegmentReader

Location: TypeAlias = tuple[float, Any, int, SegmentReader]
"""A score (0 in a query), a primary key, and the row and its segment."""

_SCORE: Final = itemgetter(0)
_KEY: Final = itemgetter(1)


class StalePlanError(Exception):
    """A query node has replaced an index, a mask or a segment since the plan was bound."""


class BoundRead(msgspec.Struct):
    """A search for one query vector, or a query by primary keys: the `argument`, of shape (1, dim) or (n,).

    Reads with an equal `key` differ in nothing but their argument and consistency; None equals no other key.
    `plan_read` returns a shard's complete read, and is called only if the shard has no plan under that key.
    `as_rows` asks for the output fields as Python values, which suits numbers and strings.
    """

    shards: Sequence[ShardRoute]
    key: Hashable
    argument: Any
    level: ConsistencyLevel
    guarantee_timestamp: int
    plan_read: Callable[[ShardRoute], ShardRead]
    as_rows: bool


class BoundResult(msgspec.Struct):
    """The result's rows in order, and the `read` that was bound, whose argument may be an earlier one.

    `fields` are a tuple for each row, or a column by field id. They are None without rows or output fields.
    """

    read: ShardRead
    found: list[Location]
    fields: Any
    read_timestamp: int
    searched_row_count: int


class BoundShard(msgspec.Struct):
    """The bound `plans` of `read` on one shard, at `timestamp`. `on_done` has the query nodes account for decoding.

    While `declined_turns` counts down, reads run their whole plan instead. Then the read is bound again.
    """

    read: ShardRead
    plans: Sequence[BoundPlan] = ()
    declined_turns: int = 0
    on_done: Sequence[Callable[[], None]] = ()
    timestamp: int = 0
    cost_us: float = 0.0
    is_merged: bool = False
    larger_is_better: bool = False
    searched_row_count: int = 0
    growing_row_count: int = 0
    sealed_count: int = 0
    pruned_count: int = 0


class BoundSearch:
    """A search of the segments in `caches` for one float32 vector."""

    is_merged = False

    def __init__(self, plan: SegmentSearchPlan, caches: Sequence[tuple[SegmentReader, object]]) -> None:
        self._plan = plan
        self._readers = [reader for reader, _ in caches]
        self.cost_us = SEGMENT_US * len(caches)
        self.searched_row_count = sum(reader.row_count for reader in self._readers)

    def kernels(self, queries: np.ndarray) -> list[Callable[[], BestRows]]:
        """Search each segment, and return a call for each result."""
        return [partial(BestRows, *self._search(reader, queries)) for reader in self._readers]

    def _search(self, reader: SegmentReader, queries: np.ndarray) -> BestRows:
        vector = replace(self._plan.vector, queries=queries)
        plan: Any = replace(
            self._plan, readers=[reader], parts={}, vector=vector, _held=None, _shares=None, _cutoffs=None
        )
        run_steps(plan.read_segment(0, LoopBudget(inf)))
        if not (plan.parts or plan._held):
            return BestRows(np.empty((1, 0), np.float32), np.empty((1, 0), np.int64))
        hits = plan.parts.get(0) or run_steps(plan._collect())
        return BestRows(hits.scores[None], hits.fields[LOCATIONS_ID].values[None])

    def locate(self, queries: np.ndarray, results: Iterator[BestRows] | None = None) -> list[Location]:
        """Return each segment's nearest rows. `results` are those of `kernels`, if the caller has run them."""
        locations: list[Location] = []
        for reader in self._readers:
            nearest = self._search(reader, queries) if results is None else next(results)
            locations += _locate_rows(reader, nearest.rows[0].tolist(), nearest.scores[0].tolist())
        return locations


class BoundLookup:
    """A query by primary keys."""

    is_merged = False
    searched_row_count = 0

    def __init__(self, plan: FilteredPlan[Any]) -> None:
        self._plan = plan
        self.cost_us = HIT_US * len(plan.readers)

    def locate(self, keys: Values) -> list[Location]:
        """Return the visible rows that have these keys."""
        locations: list[Location] = []
        for reader in self._plan.readers:
            rows = rows_with_keys(reader, keys, self._plan.visibility, self._plan.masking.cache).tolist()
            locations += _locate_rows(reader, rows, [0.0] * len(rows))
        return locations


BoundPlan: TypeAlias = BoundSearch | BoundLookup


def _locate_rows(reader: SegmentReader, rows: list[int], scores: list[float]) -> list[Location]:
    return list(zip(scores, values_at(reader.key_column, rows), rows, repeat(reader))) if rows else []


def cache_targets(self: SegmentSearchPlan, budget: LoopBudget) -> list[tuple[SegmentReader, dict[object, Any]]]:
    """Return the segments with their caches, which the first search fills."""
    return [(reader, reader.prepared) for reader in self.readers]


def bind_plan(plan: FilteredPlan[Any], budget: LoopBudget) -> BoundPlan | None:
    """Wrap the plan of a search or of a query by keys; return None for any other."""
    if isinstance(plan, SegmentSearchPlan):
        return BoundSearch(plan, cache_targets(plan, budget))
    return BoundLookup(plan) if lists_keys_only(plan.filter) else None


def bind_shard(plan: Any, read: ShardRead, inline_us_max: float) -> BoundShard:
    """Wrap the parts of an `InlinePlan`. If one cannot be, the result has `declined_turns`."""
    plans: list[Any] = [bind_plan(part, LoopBudget(inline_us_max)) for _, part in plan.parts]
    if None in plans:
        return BoundShard(read, declined_turns=1)
    larger_is_better = read.vector is not None and read.vector.larger_is_better
    return BoundShard(read, plans, timestamp=plan.timestamp, larger_is_better=larger_is_better)


def locate(shards: Sequence[BoundShard], argument: Any) -> list[Location] | None:
    """Return the rows of the result in order, or None if a key repeats."""
    locations = [location for shard in shards for plan in shard.plans for location in plan.locate(argument)]
    if not locations:
        return locations
    return merge_locations(locations, shards[0].read.limit, larger_is_better=shards[0].larger_is_better)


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
