"""A grouped search of one segment: look at ever more of the nearest rows until there are enough groups.

Each round asks for the k nearest rows of the queries that still lack groups. A query is done when its nearest rows
hold `vector.k` groups, for a strict search full ones, or when there are no more rows: the segment's rows that pass are
all among them, or the search gave fewer than asked for because the rest is out of range. The nearest k rows determine
the best groups: every row not seen is no better than every row seen, so once there are enough groups no unseen row
founds a better one; and a full group's members are the best of all. Equally near ones go by key. Where rows stand in no
order of keys, those as near as the last one seen therefore count as not seen yet.

Where a field has few values, or the rows near a query are nearly all alike, that alone would rank every row. So a group
of which a query has seen all that the answer can hold is left out of the query's next round, which then finds the
nearest rows of the other groups. Queries that know the same groups are asked together; while there are many kinds of
them, a round that goes deeper for all is cheaper. k grows `GROWTH`-fold from round to round up to the number of rows
left, and with that many every query is done.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import HIT_US, run_weighed
from elanus.index.contract import BestRows, Bools, Floats, RowMask
from elanus.model.columns import Column, Rows
from elanus.model.reads import Grouping, Hits, ShardRead, VectorQuery
from elanus.search.grouping.keys import group_values, known_groups, row_groups, row_groups_us
from elanus.search.grouping.reduce import Codes, group_codes, grouped_rows
from elanus.search.merging.reduce import best_rows, key_ranks
from elanus.segment.reader import SegmentReader

GROWTH: Final = 4
FIRST_K_MIN: Final = 64
FIRST_ROWS_PER_HIT: Final = 2
"""Rows looked at first, for each hit of the answer."""
ENTRIES_MAX: Final = 4 << 20
"""Queries times k of one round held at once; more queries are asked in blocks."""
SHARES_MAX: Final = 16
"""Kinds of queries that are asked apart while going deeper for all is still far from ranking every row."""
DEEP_SHARE: Final = 16
"""From one row in so many on, a round counts as near to ranking every row."""

Search: TypeAlias = Callable[[Rows, int, RowMask | None], Awaitable[BestRows]]
"""The nearest k rows of the queries with these numbers, among these rows (None: all that may be found)."""


class _Seen(NamedTuple):
    """Hits, by the query's number."""

    queries: Rows
    rows: Rows
    scores: Floats


class _Share(NamedTuple):
    """Queries that are asked together for their nearest k rows outside of the groups `left_out`, of which all is known.
    The queries ascend."""

    queries: Rows
    k: int
    left_out: Codes
    known: _Seen


class _Left(NamedTuple):
    """The places in a share of the queries that still lack groups, and the best hits so far of all its queries, each
    with its place in its group."""

    queries: Rows
    best: _Seen
    place: Rows


class _Groups(NamedTuple):
    """The group of each row of the segment, how many rows that may be found each group has, and which rows share their
    key with others (None: none): the best hit of a key counts, so that these are looked at in every round."""

    codes: Codes
    sizes: Rows
    repeated: Bools | None


_NOTHING: Final = _Seen(np.empty(0, np.int64), np.empty(0, np.int64), np.empty(0, np.float32))


@dataclass(frozen=True)
class GroupedSearch:
    """One segment, of which the rows in `mask` (None: all) may be found."""

    reader: SegmentReader
    vector: VectorQuery
    grouping: Grouping
    mask: RowMask | None
    larger_is_better: bool
    nearest: Search
    compute: Compute

    async def run(self, read: ShardRead) -> Hits:
        """The best groups of each query."""
        first_k = max(FIRST_K_MIN, FIRST_ROWS_PER_HIT * self.vector.k * self.grouping.size)
        shares = [_Share(np.arange(len(self.vector.queries)), first_k, np.empty(0, np.int64), _NOTHING)]
        ended: list[_Seen] = []
        while shares:
            share = shares.pop()
            rest = self.mask
            if len(share.left_out):
                rest = await run_weighed(self.compute, self._rows_us, self._rest, share.left_out)
            row_count = self.reader.row_count if rest is None else rest.count
            k = min(share.k, row_count)
            step = max(1, ENTRIES_MAX // max(k, 1))
            for start in range(0, len(share.queries), step):
                asked = share._replace(queries=share.queries[start : start + step], k=k)
                found = await self.nearest(asked.queries, k, rest) if k else None
                cost_us = HIT_US * k * len(asked.queries)
                chosen, left = await run_weighed(self.compute, cost_us, self._choose, asked, found, k == row_count)
                ended.append(chosen)
                if left is not None:
                    cost_us += self._rows_us
                    shares += await run_weighed(self.compute, cost_us, self._asked_on, asked, left)
        seen = _joined(ended)
        return await run_weighed(self.compute, HIT_US * len(seen.rows), self._as_hits, read, seen)

    def _choose(self, share: _Share, nearest: BestRows | None, is_last: bool) -> tuple[_Seen, _Left | None]:
        """The best groups of the queries that are done, and of the others, if there are any."""
        count = len(share.queries)
        is_first = not len(share.known.rows)
        seen, is_done = _NOTHING if is_first else _among(share.known, share.queries), np.full(count, is_last)
        if nearest is not None:
            found = nearest.rows >= 0
            is_done |= ~found[:, -1]
            if self.reader.may_repeat_keys:
                found &= is_done[:, None] | (nearest.scores != nearest.scores[:, -1:])
            new = _Seen(np.nonzero(found)[0], nearest.rows[found], nearest.scores[found])
            seen = new if is_first else _joined([seen, new])
        queries, rows, scores = seen
        # What one search found is in order already, if rows stand in the order of their keys.
        kept = np.arange(len(rows)) if is_first and not self.reader.may_repeat_keys else self._best(seen)
        known = known_groups(self.reader, self.grouping)
        if self.grouping.path and self.grouping.is_strict_cast:
            known = None  # A value of another type is found by looking at it.
        if known is not None:
            codes = known.codes[rows]
        elif is_first and count == 1:  # One search finds no row twice.
            codes = group_codes(group_values(self.reader, self.grouping, rows))
        else:
            distinct, inverse = np.unique(rows, return_inverse=True)
            codes = group_codes(group_values(self.reader, self.grouping, distinct))[inverse]
        limit, size = self.vector.k, self.grouping.size
        taken, place = grouped_rows(kept, queries, codes, limit, size)
        groups = np.bincount(queries[taken[place == 0]], minlength=count)
        members = np.bincount(queries[taken], minlength=count)
        is_done |= (members == limit * size) if self.grouping.is_strict else (groups == limit)
        best = _Seen(queries[taken], rows[taken], scores[taken])
        ended = is_done[best.queries]
        chosen = _Seen(share.queries[best.queries[ended]], best.rows[ended], best.scores[ended])
        return chosen, None if is_done.all() else _Left(np.flatnonzero(~is_done), best, place)

    def _best(self, seen: _Seen) -> Rows:
        """The places of all hits in order, each key once."""
        ranks = key_ranks(Column(self.reader.keys).take(seen.rows).values)
        return best_rows(seen.queries, -seen.scores if self.larger_is_better else seen.scores, ranks, len(seen.rows))

    def _asked_on(self, share: _Share, left: _Left) -> list[_Share]:
        """The queries that are left of the share, put together by the groups that they know all of."""
        k, (open_, best, place) = GROWTH * share.k, left
        codes, sizes, _ = self._groups
        starts = np.flatnonzero(place == 0)
        lengths = np.diff(np.r_[starts, len(place)])
        of_group = codes[best.rows[starts]]
        is_whole = lengths >= np.minimum(self.grouping.size, sizes[of_group])
        owners, whole = best.queries[starts][is_whole], of_group[is_whole]
        order = np.lexsort((whole, owners))
        owners, whole = owners[order], whole[order]
        firsts, lasts = owners.searchsorted(open_, "left"), owners.searchsorted(open_, "right")
        by_groups: dict[bytes, list[int]] = {}
        for query, first, last in zip(open_.tolist(), firsts.tolist(), lasts.tolist(), strict=True):
            by_groups.setdefault(whole[first:last].tobytes(), []).append(query)
        if len(by_groups) > SHARES_MAX and k * DEEP_SHARE < len(codes):
            return [share._replace(queries=share.queries[open_], k=k)]
        known = _Seen(share.queries[best.queries], best.rows, best.scores)
        shares = []
        for key, places in by_groups.items():
            left_out, queries = np.frombuffer(key, np.int64), share.queries[places]
            mine = np.isin(known.queries, queries) & np.isin(codes[known.rows], left_out)
            shares.append(
                _Share(queries, k, left_out, _Seen(known.queries[mine], known.rows[mine], known.scores[mine]))
            )
        return shares

    @property
    def _rows_us(self) -> float:
        """About what `_groups` takes, and a choice of rows by it."""
        if self.reader.may_repeat_keys:
            return HIT_US * self.reader.row_count
        return row_groups_us(self.reader, self.grouping)

    @cached_property
    def _groups(self) -> _Groups:
        """Made when the first round was not enough."""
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
        """The rows that may be found, without those of groups that are known."""
        codes, sizes, repeated = self._groups
        is_open = np.ones(len(sizes), np.bool_)
        is_open[left_out] = False
        keep = is_open[codes]
        keep = keep if repeated is None else keep | repeated
        return RowMask.of(keep if self.mask is None else keep & self.mask.keep)

    def _as_hits(self, read: ShardRead, seen: _Seen) -> Hits:
        order = np.argsort(seen.queries, kind="stable")
        rows = seen.rows[order]
        fields = {field_id: self.reader.column(field_id).take(rows) for field_id in read.output_field_ids}
        is_output = self.grouping.field_id in fields and not self.grouping.path and not self.grouping.further_field_ids
        return Hits(
            counts=np.bincount(seen.queries, minlength=len(self.vector.queries)).astype(np.int64),
            keys=Column(self.reader.keys).take(rows),
            scores=seen.scores[order],
            fields=fields,
            groups=fields[self.grouping.field_id] if is_output else group_values(self.reader, self.grouping, rows),
            read_timestamp=read.at_timestamp,
            searched_row_count=self.reader.row_count,
        )


def _joined(parts: list[_Seen]) -> _Seen:
    """One after another; at least one."""
    queries, rows, scores = zip(*parts, strict=True)
    return _Seen(np.concatenate(queries), np.concatenate(rows), np.concatenate(scores))


def _among(seen: _Seen, queries: Rows) -> _Seen:
    """The hits of these queries, which ascend, by the query's place among them."""
    mine = np.isin(seen.queries, queries)
    return _Seen(queries.searchsorted(seen.queries[mine]), seen.rows[mine], seen.scores[mine])
