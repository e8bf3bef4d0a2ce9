"""The grouped search of one segment, from before `GroupCollector` grouped the candidates of all.

Each round fetches the k nearest rows for the queries that still lack groups, without the groups that they have in full.
k grows by the factor `GROWTH` each round, up to the number of remaining rows, at which point every query is done.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from elanus.base.runtime.offload import HIT_US
from elanus.index.contract import BestRows, Bools, Floats, RowMask
from elanus.model.columns import Rows
from elanus.model.reads import Grouping, Hits, VectorQuery
from elanus.search.grouping.keys import cached_groups, group_values, row_groups, row_groups_us
from elanus.search.grouping.reduce import Codes, group_codes, grouped_rows
from elanus.search.locations import encode_locations, take_fields
from elanus.search.merging.reduce import best_rows, key_ranks
from elanus.search.plan.drivers import Steps
from elanus.segment.reader import SegmentReader

GROWTH: Final = 4
FIRST_K_MIN: Final = 64
FIRST_ROWS_PER_HIT: Final = 2
"""Rows fetched in the first round, per requested hit."""
ENTRIES_MAX: Final = 4 << 20
"""Limit on queries times k in one search. More queries are searched in blocks."""
BATCHES_MAX: Final = 16
"""Limit on separate query batches, as long as a deeper round for all is far from ranking every row."""
DEEP_SHARE: Final = 16
"""A round is close to ranking every row once it fetches one row in this many."""

Search: TypeAlias = Callable[[Rows, int, RowMask | None], Steps[BestRows]]
"""Finds the k nearest rows for the queries with the given indexes, within a mask (None: all eligible rows)."""


class _Candidates(NamedTuple):
    """Hits, each with the index of its query."""

    queries: Rows
    rows: Rows
    scores: Floats


class _QueryBatch(NamedTuple):
    """A batch of queries (ascending) that fetch their k nearest rows outside the complete groups `left_out`."""

    queries: Rows
    k: int
    left_out: Codes
    known: _Candidates


class _UnfinishedQueries(NamedTuple):
    """The unfinished part of a batch.

    `queries` are the batch positions of the queries that still lack groups. `best` are the best hits so far of all
    queries in the batch, and `position` is each hit's rank in its group.
    """

    queries: Rows
    best: _Candidates
    position: Rows


class _Groups(NamedTuple):
    """Each row's group, each group's number of eligible rows, and the rows with a duplicate key (None: none).

    Only the best hit of a key counts, so rows with a duplicate key take part in every round.
    """

    codes: Codes
    sizes: Rows
    repeated: Bools | None


_NOTHING: Final = _Candidates(np.empty(0, np.int64), np.empty(0, np.int64), np.empty(0, np.float32))


@dataclass(frozen=True)
class GroupedSearch:
    """A grouped search of the rows in `mask` (None: all) of one segment."""

    reader: SegmentReader
    vector: VectorQuery
    grouping: Grouping
    mask: RowMask | None
    larger_is_better: bool
    nearest: Search

    def steps(self, field_ids: Sequence[int], timestamp: int, position: int | None = None) -> Steps[Hits]:
        """Return the best groups of each query, with these fields, as read at `timestamp`.

        With the segment's `position`, the hits also have their `locations`.
        """
        first_k = max(FIRST_K_MIN, FIRST_ROWS_PER_HIT * self.vector.k * self.grouping.size)
        shares = [_QueryBatch(np.arange(len(self.vector.queries)), first_k, np.empty(0, np.int64), _NOTHING)]
        ended: list[_Candidates] = []
        while shares:
            share = shares.pop()
            rest = self.mask
            if len(share.left_out):
                rest = yield self._rows_us, partial(self._rest, share.left_out)
            row_count = self.reader.row_count if rest is None else rest.count
            k = min(share.k, row_count)
            step = max(1, ENTRIES_MAX // max(k, 1))
            for start in range(0, len(share.queries), step):
                request = share._replace(queries=share.queries[start : start + step], k=k)
                found = (yield from self.nearest(request.queries, k, rest)) if k else None
                cost_us = HIT_US * k * len(request.queries)
                chosen, left = yield cost_us, partial(self._choose, request, found, k == row_count)
                ended.append(chosen)
                if left is not None:
                    cost_us += self._rows_us
                    shares += yield cost_us, partial(self._next_batches, request, left)
        seen = _concatenate(ended)
        hits: Hits = yield HIT_US * len(seen.rows), partial(self._as_hits, field_ids, timestamp, position, seen)
        return hits

    def _choose(
        self, share: _QueryBatch, nearest: BestRows | None, is_last: bool
    ) -> tuple[_Candidates, _UnfinishedQueries | None]:
        """Return the best groups of the finished queries, and the state of the unfinished ones, if any."""
        count = len(share.queries)
        is_first = not len(share.known.rows)
        seen, is_done = _NOTHING if is_first else _among(share.known, share.queries), np.full(count, is_last)
        if nearest is not None:
            found = nearest.rows >= 0
            is_done |= ~found[:, -1]
            if self.reader.may_repeat_keys:
                found &= is_done[:, None] | (nearest.scores != nearest.scores[:, -1:])
            new = _Candidates(np.nonzero(found)[0], nearest.rows[found], nearest.scores[found])
            seen = new if is_first else _concatenate([seen, new])
        queries, rows, scores = seen
        # The result of a single search is already sorted if the rows are in key order.
        selected = np.arange(len(rows)) if is_first and not self.reader.may_repeat_keys else self._best(seen)
        known = cached_groups(self.reader, self.grouping)
        if self.grouping.path and self.grouping.is_strict_cast:
            known = None  # A strict cast must inspect each hit's value.
        if known is not None:
            codes = known.codes[rows]
        elif is_first and count == 1:  # One search returns no row twice.
            codes = group_codes(group_values(self.reader, self.grouping, rows))
        else:
            distinct, inverse = np.unique(rows, return_inverse=True)
            codes = group_codes(group_values(self.reader, self.grouping, distinct))[inverse]
        limit, size = self.vector.k, self.grouping.size
        taken, position = grouped_rows(selected, queries, codes, limit, size)
        groups = np.bincount(queries[taken[position == 0]], minlength=count)
        members = np.bincount(queries[taken], minlength=count)
        is_done |= (members == limit * size) if self.grouping.is_strict else (groups == limit)
        best = _Candidates(queries[taken], rows[taken], scores[taken])
        ended = is_done[best.queries]
        chosen = _Candidates(share.queries[best.queries[ended]], best.rows[ended], best.scores[ended])
        return chosen, None if is_done.all() else _UnfinishedQueries(np.flatnonzero(~is_done), best, position)

    def _best(self, seen: _Candidates) -> Rows:
        """Return the positions of the hits in result order, with each key once."""
        ranks = key_ranks(self.reader.key_column.take(seen.rows).values)
        return best_rows(seen.queries, -seen.scores if self.larger_is_better else seen.scores, ranks, len(seen.rows))

    def _next_batches(self, share: _QueryBatch, left: _UnfinishedQueries) -> list[_QueryBatch]:
        """Return the next round's batches: the unfinished queries, batched by their set of complete groups."""
        k, (open_, best, position) = GROWTH * share.k, left
        codes, sizes, _ = self._groups
        starts = np.flatnonzero(position == 0)
        lengths = np.diff(np.r_[starts, len(position)])
        of_group = codes[best.rows[starts]]
        is_whole = lengths >= np.minimum(self.grouping.size, sizes[of_group])
        owners, whole = best.queries[starts][is_whole], of_group[is_whole]
        order = np.lexsort((whole, owners))
        owners, whole = owners[order], whole[order]
        firsts, lasts = owners.searchsorted(open_, "left"), owners.searchsorted(open_, "right")
        by_groups: dict[bytes, list[int]] = {}
        for query, first, last in zip(open_.tolist(), firsts.tolist(), lasts.tolist(), strict=True):
            by_groups.setdefault(whole[first:last].tobytes(), []).append(query)
        if len(by_groups) > BATCHES_MAX and k * DEEP_SHARE < len(codes):
            return [share._replace(queries=share.queries[open_], k=k)]
        known = _Candidates(share.queries[best.queries], best.rows, best.scores)
        shares = []
        for key, positions in by_groups.items():
            left_out, queries = np.frombuffer(key, np.int64), share.queries[positions]
            mine = np.isin(known.queries, queries) & np.isin(codes[known.rows], left_out)
            shares.append(
                _QueryBatch(
                    queries, k, left_out, _Candidates(known.queries[mine], known.rows[mine], known.scores[mine])
                )
            )
        return shares

    @property
    def _rows_us(self) -> float:
        """Estimated cost of computing `_groups` and selecting rows by it."""
        if self.reader.may_repeat_keys:
            return HIT_US * self.reader.row_count
        return row_groups_us(self.reader, self.grouping)

    @cached_property
    def _groups(self) -> _Groups:
        """The groups of all rows, computed only if the first round is not enough."""
        reader, codes = self.reader, row_groups(self.reader, self.grouping).codes
        sizes = np.bincount(codes if self.mask is None else codes[self.mask.keep], minlength=int(codes.max()) + 1)
        repeated = None
        if reader.may_repeat_keys:
            ranks = key_ranks(reader.keys)
            order = np.argsort(ranks, kind="stable")
            same = ranks[order][1:] == ranks[order][:-1]
            if same.any():
                repeated = np.zeros(reader.row_count, np.bool_)
                repeated[order[1:][same]] = repeated[order[:-1][same]] = True
        return _Groups(codes, sizes, repeated)

    def _rest(self, left_out: Codes) -> RowMask:
        """Return the eligible rows outside the complete groups `left_out`."""
        codes, sizes, repeated = self._groups
        is_open = np.ones(len(sizes), np.bool_)
        is_open[left_out] = False
        keep = is_open[codes]
        keep = keep if repeated is None else keep | repeated
        return RowMask.of(keep if self.mask is None else keep & self.mask.keep)

    def _as_hits(self, field_ids: Sequence[int], timestamp: int, position: int | None, seen: _Candidates) -> Hits:
        order = np.argsort(seen.queries, kind="stable")
        rows = seen.rows[order]
        fields = take_fields(self.reader, field_ids, rows)
        if position is not None:
            fields |= encode_locations(position, rows)
        is_output = self.grouping.field_id in fields and not self.grouping.path and not self.grouping.joined_keys
        return Hits(
            counts=np.bincount(seen.queries, minlength=len(self.vector.queries)).astype(np.int64),
            keys=self.reader.key_column.take(rows),
            scores=seen.scores[order],
            fields=fields,
            groups=fields[self.grouping.field_id] if is_output else group_values(self.reader, self.grouping, rows),
            read_timestamp=timestamp,
            searched_row_count=self.reader.row_count,
        )


def _concatenate(parts: list[_Candidates]) -> _Candidates:
    """Concatenate one or more sets of hits."""
    queries, rows, scores = zip(*parts, strict=True)
    return _Candidates(np.concatenate(queries), np.concatenate(rows), np.concatenate(scores))


def _among(seen: _Candidates, queries: Rows) -> _Candidates:
    """Return the hits of these ascending queries, renumbered by position in `queries`."""
    mine = np.isin(seen.queries, queries)
    return _Candidates(queries.searchsorted(seen.queries[mine]), seen.rows[mine], seen.scores[mine])
