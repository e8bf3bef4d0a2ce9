"""Rank fusion: combines the hits of several searches, or reorders those of one, with a ranker.

A row found by several searches appears once, with the values from the first search that found it. If all searches are
element-level, each element counts as a row. The order is total: fused score, then key. Scores that
underflow or overflow because of a decay keep the order that they had before it.

Grouped hits stay grouped. A group's score is the maximum, sum or mean of the scores of its (at most `size`) best rows.
On a tie the larger group comes first, then the one with the smaller first key.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.base.errors import InvariantError
from elanus.functions.rankers import AVERAGE, MAX, SCORE_MIN, SUM, Decay, Ranker
from elanus.functions.scores import Scores
from elanus.model.columns import Rows
from elanus.model.reads import Hits
from elanus.model.types import Metric
from elanus.search.grouping.reduce import group_codes, grouped_rows, groups_of
from elanus.search.merging.path_values import read_numbers
from elanus.search.merging.reduce import concatenate_hits, hit_ranks, key_ranks, position_in_run, queries_of, take_hits

_SCORE_TINY: Final = np.finfo(np.float32).tiny


class GroupOrder(NamedTuple):
    """Grouping of fused hits: the maximum group size, and how member scores combine into the group's score."""

    size: int
    scorer: str


def fuse(
    parts: Sequence[Hits],
    metrics: Sequence[Metric],
    ranker: Ranker,
    order: GroupOrder | None = None,
    *,
    ties_by_search: bool = False,
) -> Hits:
    """Return the distinct rows of all searches, best first.

    `parts` (at least one) correspond to `metrics` and have equal query counts. Each has a key at most once per query.
    With `ties_by_search`, the earlier hit of the earlier search wins a tie, instead of the smaller key.
    """
    filled = [number for number, part in enumerate(parts) if len(part.scores)]
    if not filled:
        return parts[0]
    used = [parts[number] for number in filled]
    hits = concatenate_hits(used)
    queries = queries_of(used, len(hits.counts))
    ranks = hit_ranks(key_ranks(hits.keys.values), hits.elements)
    slots, first = _distinct(queries, ranks)
    merged = _ScoreAccumulator(len(first))
    begin = 0
    for number, part in zip(filled, used, strict=True):
        stop = begin + len(part.scores)
        positions = position_in_run(queries[begin:stop]) + 1
        merged.add(slots[begin:stop], ranker.contributions(number, positions, part.scores, metrics))
        begin = stop
    scores = merged.scores(ranker.merge)
    sign = np.float32(-1 if ranker.descends(metrics) else 1)
    tie_costs = np.zeros_like(scores)
    if isinstance(ranker, Decay):
        unscaled, scores = scores, ranker.scale_scores(scores, _read_input(hits, first, ranker))
        is_saturated = (np.abs(scores) < _SCORE_TINY) | (scores == SCORE_MIN)
        tie_costs = np.where(is_saturated, sign * unscaled, tie_costs)
    costs = sign * scores
    ties = first if ties_by_search else ranks[first]
    by_cost = np.lexsort((ties, tie_costs, costs, queries[first]))
    if order is not None:
        codes = group_codes(groups_of(hits))
        by_cost = _in_groups(by_cost, _Rows(queries[first], codes[first], ties, costs, tie_costs), order)
    fused = take_hits(hits, queries, first[by_cost])
    return msgspec.structs.replace(
        fused,
        scores=scores[by_cost],
        read_timestamp=max(part.read_timestamp for part in parts),
        searched_row_count=sum(part.searched_row_count for part in parts),
    )


def _read_input(hits: Hits, rows: Rows, decay: Decay) -> npt.NDArray[np.float64]:
    """Return the value of the decay's input field for the hits at `rows`, with infinity where it is not a number."""
    column = read_numbers(hits.fields[decay.input_field_id].take(rows), decay.input_path)
    numbers = np.asarray(column.values, np.float64)
    return numbers if column.valid is None else np.where(column.valid, numbers, np.inf)


def _distinct(queries: Rows, ranks: Rows) -> tuple[Rows, Rows]:
    """Number the distinct (query, key) pairs. Return each hit's pair number and each pair's first hit."""
    order = np.lexsort((ranks, queries))
    is_first = np.r_[True, (queries[order][1:] != queries[order][:-1]) | (ranks[order][1:] != ranks[order][:-1])]
    slots = np.empty(len(order), np.int64)
    slots[order] = np.cumsum(is_first) - 1
    return slots, order[is_first]


class _ScoreAccumulator:
    """Accumulates each row's score contributions in float32, one search at a time."""

    def __init__(self, count: int) -> None:
        self._sums = np.zeros(count, np.float32)
        self._best = np.full(count, -np.inf, np.float32)
        self._counts = np.zeros(count, np.int64)

    def add(self, slots: Rows, contributions: Scores) -> None:
        """Add one search's scores: `contributions[i]` goes to the row numbered `slots[i]`. No row may occur twice."""
        self._sums[slots] += contributions
        self._best[slots] = np.maximum(self._best[slots], contributions)
        self._counts[slots] += 1

    def scores(self, merge: str) -> Scores:
        """Return the sum, maximum or mean of the contributions."""
        match merge:
            case _ if merge == SUM:
                return self._sums
            case _ if merge == MAX:
                return self._best
            case _ if merge == AVERAGE:
                return np.asarray(self._sums / self._counts.astype(np.float32), np.float32)
        raise InvariantError(f"no merge {merge}")


class _Rows(NamedTuple):
    """The distinct rows that a hybrid search has found, as parallel arrays.

    `codes` are their group-by group numbers. Rows are ordered by `costs`, which are scores signed so that lower is
    better. `tie_costs` and then `ranks` break ties.
    """

    queries: Rows
    codes: npt.NDArray[np.int64]
    ranks: Rows
    costs: Scores
    tie_costs: Scores


def _in_groups(selected: Rows, rows: _Rows, order: GroupOrder) -> Rows:
    """Arrange the rows of a hybrid search group by group, best group first, with at most `order.size` rows in each.

    `selected` are indexes into `rows`, sorted by query, then best first, then by primary key. Return the kept indexes.
    """
    members, position = grouped_rows(selected, rows.queries, rows.codes, len(selected), order.size)
    starts = np.flatnonzero(position == 0)
    sizes = np.diff(np.r_[starts, len(members)])
    first = members[starts]
    group_costs = rows.costs[first]
    if order.scorer != MAX:
        with np.errstate(over="ignore"):  # A decay may have left scores of `SCORE_MIN`.
            group_costs = np.add.reduceat(rows.costs[members], starts)
    if order.scorer == AVERAGE:
        group_costs = group_costs / sizes.astype(np.float32)
    number = np.empty(len(starts), np.int64)
    by_cost = np.lexsort((rows.ranks[first], -sizes, rows.tie_costs[first], group_costs, rows.queries[first]))
    number[by_cost] = np.arange(len(starts))
    return members[np.lexsort((position, np.repeat(number, sizes)))]
