"""One round of a grouped search: group the candidates so far, and choose the searches that could change the result.

A *unit* is a segment, or several that are searched together. The last candidate of a unit's search is its *frontier*:
no unseen row of the unit comes before it in the order of the hits. A unit is searched deeper for a query

- while its frontier is before the best hit of the k-th group, since an unseen row could start a better group;
- then, in a strict search, while it is before the worst member, since an unseen row could be a better one. Such a
  search is restricted to the incomplete groups, which most segments do not have;
- or, in any other search, if it has a member of a short group and has given fewer rows than it would alone.

If a field has few values, or nearly all rows near a query share one, going deeper alone would rank every row. So deep
searches exclude the groups that are *complete*: full, with all members before every frontier. Queries with the same
unit, depth and groups are searched as one batch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from elanus.index.contract import Bools, Floats
from elanus.index.scan.ordering import order_hits
from elanus.model.columns import Column, Rows, concatenate
from elanus.model.reads import Grouping
from elanus.search.candidates import Source
from elanus.search.grouping.reduce import group_codes, grouped_rows, is_among
from elanus.search.locations import ROW_BITS
from elanus.search.merging.reduce import drop_repeated_keys, hit_ranks, rank_keys

GROWTH: Final = 4
"""The factor by which the number of rows fetched from a segment grows in each round of a grouped search."""
FIRST_K_MIN: Final = 64
"""The fewest nearest rows that the first round of a grouped search fetches for a query."""
FIRST_ROWS_PER_HIT: Final = 2
"""The number of candidates per requested hit that the first round of a grouped search fetches from all segments."""
BATCHES_MAX: Final = 16
"""If a round of a group-by search plans more than this many searches of one segment, it combines some of them.

The searches that fetch few rows then drop their filters on groups, so that they can run as one batch.
"""
DEEP_SHARE: Final = 16
"""A group-by search always applies its filter on groups if it fetches at least 1 / DEEP_SHARE of the searchable rows.

A smaller fetch may drop that filter, so that it can run in one batch with others.
"""


def choose_first_k(limit: int, grouping: Grouping) -> int:
    """Return how many nearest rows the first round of a search for `limit` groups fetches."""
    return max(FIRST_K_MIN, FIRST_ROWS_PER_HIT * limit * grouping.size)


class Unit(NamedTuple):
    """One segment, or several, that a group-by search fetches candidates from in a single search.

    Segments share a unit if their scores are estimated from quantized vectors, because they are rescored together.
    `has_ties` is true if, among rows with equal scores, a search of the unit never skips a smaller primary key.
    """

    sources: Sequence[Source]
    has_ties: bool


class GroupSearch(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a group-by search that stay the same while it fetches more and more candidates.

    The search finds the best `limit` groups for each of `query_count` queries. Each item of `units` is a segment, or
    several that are searched together. `unit_of[i]` is the index in `units` of segment i. With `may_exclude`, later
    fetches may skip the rows of groups that are already complete.
    """

    grouping: Grouping
    limit: int
    query_count: int
    larger_is_better: bool
    units: Sequence[Unit]
    unit_of: Rows
    has_fixed_probes: bool
    """Whether the user has set `nprobe`, the number of IVF lists to search.

    Those lists may hold the nearest rows, but miss the rows of farther groups. So if the first candidates are too few,
    the search is repeated with a filter on the groups, because a filtered search probes more lists.
    """
    may_exclude: bool
    has_codes: bool = False
    """Whether the candidates carry small group numbers in place of the values that they are grouped by."""


class Entries(NamedTuple):
    """The candidate hits of a group-by search, as parallel arrays with one entry per (query, row) pair.

    `locations` has each row's segment and row number. `keys` has the primary keys, or is None if the keys are distinct
    and sort like `locations`. `depths` is 0, except at the worst candidate of a search that could fetch more rows.
    There it is the number of rows that the search has fetched.
    """

    queries: Rows
    scores: Floats
    locations: Rows
    depths: Rows
    elements: Rows | None
    groups: Column
    keys: Column | None

    def take(self, entries: Rows) -> Entries:
        """Return the candidates at the indexes `entries`."""
        columns: list[Any] = [None if column is None else column.take(entries) for column in self]
        return Entries(*columns)


def concatenate_entries(parts: Sequence[Entries]) -> Entries:
    """Concatenate one or more sets of entries."""
    joined: list[Any] = []
    for columns in zip(*parts, strict=True):
        if columns[0] is None:
            joined.append(None)
        else:
            joined.append(concatenate(columns) if isinstance(columns[0], Column) else np.concatenate(columns))
    return Entries(*joined)


class GroupFilter(NamedTuple):
    """A filter that excludes or keeps whole groups: those to which the rows at `locations` belong.

    If `values` is None, a search excludes these groups. Otherwise a search keeps only these groups, and `values` are
    their group-by values.
    """

    locations: Rows
    values: Column | None


class DeeperSearch(NamedTuple):
    """A follow-up search that fetches more candidates for a group-by search.

    It finds the `depth` nearest rows for the queries numbered `queries`. `unit` identifies the segments to search, and
    `groups` may limit the search to some groups. `frontiers` has, for each query, the index of the worst candidate that
    the previous search of these segments found.
    """

    unit: int
    queries: Rows
    depth: int
    groups: GroupFilter | None
    frontiers: Rows


class _Batch(NamedTuple):
    """The settings of a follow-up search for more group-by candidates. Queries with equal settings run as one batch.

    `unit` identifies the segments to search, and `depth` is the number of rows to fetch. `codes` are the numbers of the
    groups to skip. With `is_restricted`, they are instead the only groups to search.
    """

    unit: int
    depth: int
    codes: tuple[int, ...] = ()
    is_restricted: bool = False


class Round:
    """One round of a group-by search: it groups the candidates so far, and decides where to fetch more.

    `entries` are the candidates. Pass `is_sorted` if they are sorted by query, score and primary key, and repeat no
    key. The attribute `hits` has the indexes of the candidates that form the result so far, group by group.
    """

    def __init__(self, search: GroupSearch, entries: Entries, *, is_sorted: bool) -> None:
        self._search = search
        self._entries = entries
        self._order = self._places = distinct = np.arange(len(entries.scores))
        if not is_sorted:
            ranks = hit_ranks(entries.locations if entries.keys is None else rank_keys(entries.keys), entries.elements)
            costs = -entries.scores if search.larger_is_better else entries.scores
            self._order = order_hits(entries.queries, costs, ranks)
            self._places = np.empty_like(self._order)
            self._places[self._order] = distinct
            distinct = drop_repeated_keys(self._order, entries.queries, ranks)
        if search.grouping.among is not None:
            distinct = distinct[is_among(entries.groups, search.grouping.among)[distinct]]
        self._codes = entries.groups.values if search.has_codes else group_codes(entries.groups)
        self.hits, members = grouped_rows(distinct, entries.queries, self._codes, search.limit, search.grouping.size)
        self._is_first = members == 0
        self._firsts = self.hits[self._is_first]
        """The best hit of each group."""
        self._group_counts = np.bincount(entries.queries[self._firsts], minlength=search.query_count)
        self._group_stops = self._group_counts.cumsum()

    def plan_searches(self) -> list[DeeperSearch]:
        """Return the searches that could change the hits."""
        search = self._search
        entries = self._entries
        frontiers = entries.depths.nonzero()[0]
        if not len(frontiers):
            return []
        queries = entries.queries[frontiers]
        units = self._find_units(frontiers)
        reaches = self._find_reaches(frontiers, units)
        never = len(self._order)
        last_starts = np.full(search.query_count, never)
        has_all = self._group_counts == search.limit
        last_starts[has_all] = self._places[self._firsts[self._group_stops[has_all] - 1]]
        is_open = reaches < last_starts[queries]
        size = search.grouping.size
        if size == 1 and not search.has_fixed_probes and not is_open.any():
            return []
        sizes = np.bincount(self._is_first.cumsum() - 1)
        ends = np.where(sizes == size, self._places[self.hits[sizes.cumsum() - 1]], never)
        owners = entries.queries[self._firsts]
        last_needed = last_starts.copy()
        if search.grouping.is_strict:
            np.maximum.at(last_needed, owners, ends)
        if search.has_fixed_probes:
            is_open |= self._find_unreliable(frontiers, last_needed)
        lacks_groups = np.zeros(search.query_count, np.bool_)
        lacks_groups[queries[is_open]] = True
        if size > 1 and search.grouping.is_strict:
            is_open |= ~lacks_groups[queries] & (reaches < last_needed[queries])
        elif size > 1:
            is_open |= ~lacks_groups[queries] & self._find_shallow(frontiers, units, (sizes < size).repeat(sizes))
        if not is_open.any():
            return []
        horizons = np.full(search.query_count, never)
        np.minimum.at(horizons, queries, reaches)
        is_complete = ends <= horizons[owners]
        batches: dict[_Batch, list[int]] = {}
        for frontier, unit in zip(frontiers[is_open].tolist(), units[is_open].tolist(), strict=True):
            batches.setdefault(self._choose_batch(frontier, unit, lacks_groups, is_complete), []).append(frontier)
        return self._build_searches(self._drop_costly_masks(batches))

    def _find_units(self, entries: Rows) -> Rows:
        return self._search.unit_of.take(self._entries.locations[entries] >> ROW_BITS)

    def _find_reaches(self, frontiers: Rows, units: Rows) -> Rows:
        """Return how far into the sorted candidates of a group-by search each earlier search is known to be complete.

        A result of p means that the search has missed no row that would sort at position p or before. `frontiers` has
        the index of each search's worst candidate, and `units` identifies the segments that each searched.
        """
        reaches = self._places[frontiers]
        has_ties = [unit.has_ties for unit in self._search.units]
        if all(has_ties):
            return reaches
        scores = self._entries.scores[self._order]
        queries = self._entries.queries[self._order]
        starts_tie = np.ones(len(scores), np.bool_)
        starts_tie[1:] = (scores[1:] != scores[:-1]) | (queries[1:] != queries[:-1])
        tie_starts = starts_tie.nonzero()[0]
        before_tie = tie_starts[tie_starts.searchsorted(reaches, "right") - 1] - 1
        return np.where(np.array(has_ties)[units], reaches, before_tie)

    def _find_unreliable(self, frontiers: Rows, last_needed: Rows) -> Bools:
        """Return a flag for each earlier search in a group-by search: whether a fixed `nprobe` calls for a retry.

        The IVF lists that it probed may hold only the nearest rows. So a search is repeated if it fetched few rows, and
        the result depends on rows that rank beyond the number fetched at first.

        `frontiers` has the index of each search's worst candidate. `last_needed` has, for each query, the last position
        in the sorted candidates that affects its result.
        """
        entries = self._entries
        first_k = choose_first_k(self._search.limit, self._search.grouping)
        queries = entries.queries[frontiers]
        counts = np.bincount(entries.queries, minlength=self._search.query_count)
        ranks = last_needed - (counts.cumsum() - counts)
        return np.asarray((entries.depths[frontiers] < GROWTH * first_k) & (ranks[queries] >= first_k))

    def _choose_member_depth(self, unit: Unit) -> int:
        """Return how many rows a group-by search fetches from `unit`'s segments to fill up groups with too few members.

        It applies only if the user has not required full groups (`strict_group_size`).
        """
        return choose_first_k(self._search.limit, self._search.grouping) * min(GROWTH, len(unit.sources))

    def _find_shallow(self, frontiers: Rows, units: Rows, is_in_short_group: Bools) -> Bools:
        """Return a flag for each earlier search of a group-by search: whether to repeat it to fill up a group.

        A search is repeated if its segments have a hit in a group with too few members, and it has fetched fewer rows
        than `_choose_member_depth` allows.

        `frontiers` has the index of each search's worst candidate, and `units` identifies the segments that each
        searched. `is_in_short_group` marks the hits whose group has too few members.
        """
        search = self._search
        entries = self._entries
        is_shallow = entries.depths[frontiers] < np.array(list(map(self._choose_member_depth, search.units)))[units]
        members = self.hits[is_in_short_group]
        has_member = np.zeros((search.query_count, len(search.units)), np.bool_)
        has_member[entries.queries[members], self._find_units(members)] = True
        return np.asarray(is_shallow & has_member[entries.queries[frontiers], units])

    def _choose_batch(self, frontier: int, unit: int, lacks_groups: Bools, is_complete: Bools) -> _Batch:
        """Choose how many rows a group-by search fetches next for one query, and from which groups.

        `frontier` is the index of the worst candidate that the previous search found. `unit` identifies the segments
        that it searched. `lacks_groups` marks the queries that may still find a better group. `is_complete` marks the
        groups whose members are final.
        """
        search = self._search
        query = self._entries.queries.item(frontier)
        first_k = choose_first_k(search.limit, search.grouping)
        depth = GROWTH * self._entries.depths.item(frontier)
        count = self._group_counts.item(query)
        stop = self._group_stops.item(query)
        codes = self._codes[self._firsts[stop - count : stop]]
        is_complete = is_complete[stop - count : stop]
        if lacks_groups[query]:
            if search.may_exclude and (depth > first_k or count < search.limit):
                return _Batch(unit, max(depth, first_k), tuple(sorted(codes[is_complete].tolist())))
            return _Batch(unit, depth)
        if search.grouping.is_strict:
            incomplete = tuple(sorted(codes[~is_complete].tolist()))
            return _Batch(unit, max(depth, GROWTH * first_k), incomplete, is_restricted=True)
        return _Batch(unit, self._choose_member_depth(search.units[unit]))

    def _drop_costly_masks(self, batches: dict[_Batch, list[int]]) -> dict[_Batch, list[int]]:
        """Reduce the number of follow-up searches of a group-by search, by dropping some of their filters on groups.

        This applies to a segment with more than `BATCHES_MAX` planned searches, and only to those that fetch few rows.
        Searches that become equal are combined, since one unfiltered search costs less than a row mask for each.
        """
        search = self._search
        batch_counts = Counter(batch.unit for batch in batches)
        cheap_depth = GROWTH * choose_first_k(search.limit, search.grouping)
        joined: dict[_Batch, list[int]] = {}
        for batch, frontiers in batches.items():
            passing = sum(source.passing for source in search.units[batch.unit].sources)
            is_deep = batch.depth * DEEP_SHARE >= passing or (batch.is_restricted and batch.depth > cheap_depth)
            keeps_mask = is_deep or batch_counts[batch.unit] <= BATCHES_MAX
            joined.setdefault(batch if keeps_mask else _Batch(batch.unit, batch.depth), []).extend(frontiers)
        return joined

    def _build_searches(self, batches: dict[_Batch, list[int]]) -> list[DeeperSearch]:
        searches = []
        filters = dict[object, GroupFilter]()
        ordered_queries = self._entries.queries[self._order]
        for batch, listed in batches.items():
            frontiers = np.array(listed)
            queries = self._entries.queries[frontiers]
            key = (batch.codes, batch.is_restricted, queries.tobytes())  # Units with the same queries share a filter.
            if batch.codes and key not in filters:
                filters[key] = self._build_filter(batch, queries, ordered_queries)
            searches.append(DeeperSearch(batch.unit, queries, batch.depth, filters.get(key), frontiers))
        return searches

    def _build_filter(self, batch: _Batch, queries: Rows, ordered_queries: Rows) -> GroupFilter:
        """Return the filter that makes a follow-up search skip, or keep only, the groups listed in `batch.codes`.

        The filter identifies the groups by rows that the search's `queries` have already found in them.
        `ordered_queries` has the query number of each candidate found so far, in sorted order.
        """
        query_entries = self._order
        if self._search.query_count > 1:
            bounds = ordered_queries.searchsorted(queries), ordered_queries.searchsorted(queries, "right")
            query_entries = np.concatenate([query_entries[start:stop] for start, stop in zip(*bounds, strict=True)])
        codes = np.array(batch.codes)
        entry_codes = self._codes[query_entries]
        members = query_entries[codes.take(codes.searchsorted(entry_codes), mode="clip") == entry_codes]
        values = None
        if batch.is_restricted:
            values = self._entries.groups.take(members[np.unique(self._codes[members], return_index=True)[1]])
        return GroupFilter(self._entries.locations[members], values)
