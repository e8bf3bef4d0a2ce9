"""The collector of a grouped search: it groups the candidates of all segments, and asks for more where they may count.

Each segment first gives its share of the nearest rows, and each `Round` then names the deeper searches. A round depends
only on those before it, so the hits do not depend on the order in which segments finish. The key and the group of a
candidate are read once, for all segments together.

Deeper searches mask out the rows of some groups. Of rows with equal primary keys only the best counts, and a mask could
hide that row if it is in another group. So the collector looks up the keys of its hits in the masked segments, scores
the duplicates that it finds, and repeats the rounds with them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from elanus.base.runtime.offload import HIT_US
from elanus.index.contract import RowMask
from elanus.model.columns import Column, Rows, concatenate
from elanus.model.reads import Hits, VectorQuery
from elanus.search.candidates import Candidates, Source
from elanus.search.grouping.keys import (
    cached_groups,
    find_groups,
    group_values,
    make_lenient,
    row_groups,
    row_groups_us,
)
from elanus.search.grouping.reduce import group_codes
from elanus.search.grouping.rounds import (
    DeeperSearch,
    Entries,
    GroupFilter,
    GroupSearch,
    Round,
    Unit,
    concatenate_entries,
)
from elanus.search.locations import LOCATIONS_ID, ROW_BITS, ROW_MASK, VISIT_US, LocatedRows
from elanus.search.plan.drivers import Steps, run_together
from elanus.segment.reader import SegmentReader

ENTRIES_MAX: Final = 1 << 19
"""The most candidates in one round of a grouped search, unless a single query needs more.

Queries that would exceed the limit together are searched a few at a time.
"""

type SearchSources = Callable[[Sequence[Source], np.ndarray, int], Steps[Candidates]]
"""A function (sources, query vectors, n) that finds each query's n nearest rows among some segments' rows (`Source`).

Its result has a `frontier`, a bound on the scores of unseen rows, unless no row is left.
"""


class _Outcome(NamedTuple):
    """The result of one round of a group-by search.

    `hits` are the final hits of the finished queries. `entries` are the candidates of the other queries, and `searches`
    will fetch more for them. `duplicates` lists skipped rows that have the same primary key as a hit, with the number
    of that hit's query. If there are any, they must be scored and the round repeated.
    """

    hits: Entries | None
    entries: Entries
    searches: list[DeeperSearch]
    duplicates: list[tuple[int, Source]]


class GroupCollector:
    """Runs one group-by search over several segments, and finds the best `vector.k` groups for each query vector.

    Use an instance once. Each item of `units` is a segment, or several that are searched together. If the search asks
    for certain groups only, `units` has just the rows of those groups, and `unmasked` has the rows of all groups.
    `on_settled` is called with the last candidates of the queries whose groups have become certain.
    """

    def __init__(
        self,
        readers: Sequence[SegmentReader],
        vector: VectorQuery,
        units: Sequence[Unit],
        unmasked: Sequence[Source],
        search_sources: SearchSources,
        larger_is_better: bool,
        on_settled: Callable[[GroupSearch, Entries], None] | None = None,
    ) -> None:
        assert vector.grouping is not None
        self._readers = readers
        self._queries = vector.queries
        self._grouping = vector.grouping
        self._search_sources = search_sources
        self._on_settled = on_settled
        self._finds_elements = units[0].sources[0].scorer.lists is not None
        unit_of = np.zeros(len(readers), np.int64)
        for number, unit in enumerate(units):
            for source in unit.sources:
                unit_of[source.position] = number
        self._search = GroupSearch(
            grouping=vector.grouping,
            limit=vector.k,
            query_count=len(vector.queries),
            larger_is_better=larger_is_better,
            units=units,
            unit_of=unit_of,
            has_fixed_probes="nprobe" in vector.params,
            may_exclude=not self._finds_elements,  # A mask of all elements costs more than one row's would.
        )
        self._needs_keys = True
        self._known_codes: Rows | None = None
        """Each row's group number, in place of its value, if only one segment is searched and caches them."""
        self._masked = {source.position: source for source in unmasked}
        """The sources in which a group mask has hidden rows, without that mask, by the position of their segment."""
        self._scored: set[tuple[int, int]] = set()
        """The (query, location) of each row that was scored because it shares a primary key with a hit.

        The candidates cannot tell: a sparse row without any term of the query gets no score, and so no candidate.
        """

    def collect(self, first: Sequence[Candidates]) -> Steps[Hits]:
        """Return the hits of each query's best groups, fetching more candidates from the segments where needed.

        `first` has the candidates of the initial searches. The hits have no field values yet, only the segment and row
        number of each.
        """
        is_alone = len(first) == 1 and len(self._masked) <= 1
        self._needs_keys = not is_alone or first[0].are_rescored or not self._search.units[0].has_ties
        if not (self._needs_keys or self._grouping.among is not None or self._grouping.is_strict_cast):
            segment_groups = cached_groups(self._readers[self._search.units[0].sources[0].position], self._grouping)
            if segment_groups is not None:
                self._known_codes = segment_groups.codes
                self._search = replace(self._search, has_codes=True)
        queries = np.arange(len(self._queries))
        parts = yield from self._settle((yield from self._read([(queries, candidates) for candidates in first])))
        hits: Hits = yield HIT_US * sum(len(part.scores) for part in parts), partial(self._as_hits, parts)
        return hits

    # --- rounds -----------------------------------------------------------------------------------------------------
    def _settle(self, first: Entries) -> Steps[list[Entries]]:
        """Fetch more candidates for a group-by search, until the best groups of every query are certain.

        `first` has the initial candidates. Return the final hits in several parts, each of which covers some of the
        queries.
        """
        parts = []
        waiting = [(first, not self._needs_keys)]
        while waiting:
            entries, is_sorted = waiting.pop()
            cost_us = HIT_US * len(entries.scores) + VISIT_US * len(self._masked)
            outcome: _Outcome = yield cost_us, partial(self._run_round, entries, is_sorted)
            if outcome.duplicates:
                first = concatenate_entries([first, (yield from self._score_duplicates(outcome.duplicates))])
                waiting.append((first.take(np.isin(first.queries, entries.queries).nonzero()[0]), False))
                continue
            if self._on_settled is not None and outcome.hits is not None:
                is_settled = np.isin(entries.queries, outcome.hits.queries)
                self._on_settled(self._search, entries.take(np.flatnonzero(is_settled)))
            hits, entries, searches, _ = outcome
            if hits is not None:
                parts.append(hits)
            is_large = sum(search.depth * len(search.queries) for search in searches) > ENTRIES_MAX
            if is_large and entries.queries.min() < entries.queries.max():
                parts_to_retry = yield cost_us, partial(_halve, entries)
                waiting += [(part, is_sorted) for part in parts_to_retry]
            elif searches:
                waiting.append((yield from self._deepen(entries, is_sorted, searches)))
        return parts

    def _run_round(self, entries: Entries, is_sorted: bool) -> _Outcome:
        round_ = Round(self._search, entries, is_sorted=is_sorted)
        if duplicates := self._find_hidden_duplicates(entries, round_.hits):
            return _Outcome(None, entries, [], duplicates)
        searches = round_.plan_searches()
        if not searches:
            return _Outcome(entries.take(round_.hits), entries, searches, [])
        if len(self._queries) == 1:
            return _Outcome(None, entries, searches, [])
        is_open = np.zeros(len(self._queries), np.bool_)
        is_open[np.concatenate([search.queries for search in searches])] = True
        hits = entries.take(round_.hits[~is_open[entries.queries[round_.hits]]])
        open_entries = is_open[entries.queries].nonzero()[0]
        if len(open_entries) < len(entries.queries):
            entries = entries.take(open_entries)
            searches = [search._replace(frontiers=open_entries.searchsorted(search.frontiers)) for search in searches]
        return _Outcome(hits, entries, searches, [])

    def _deepen(
        self, entries: Entries, is_sorted: bool, searches: Sequence[DeeperSearch]
    ) -> Steps[tuple[Entries, bool]]:
        """Run `searches`, which fetch more rows, and add their results to the candidates `entries`.

        Return the candidates, and whether they are sorted by query, score and primary key.
        """
        results = yield from run_together(list(map(self._search_deeper, searches)))
        searched = [(search.queries, deeper) for search, deeper in zip(searches, results, strict=True) if deeper]
        if len(self._search.units) == len(searches) == 1 and not self._masked:  # It has found the earlier rows again.
            return (yield from self._read(searched)), not self._needs_keys
        depths = entries.depths.copy()
        depths[np.concatenate([search.frontiers for search in searches])] = 0
        entries = entries._replace(depths=depths)
        if not searched:
            return entries, is_sorted
        added = yield from self._read(searched)
        joined: Entries = yield HIT_US * len(depths), partial(concatenate_entries, [entries, added])
        return joined, False

    def _search_deeper(self, search: DeeperSearch) -> Steps[Candidates | None]:
        """Search segments again for more rows. Return the candidates, or None if the group filter leaves no row."""
        sources = self._search.units[search.unit].sources
        if search.groups is not None:
            self._masked = {source.position: source for source in sources} | self._masked
            cost_us = sum(row_groups_us(self._readers[source.position], self._grouping) for source in sources)
            sources = yield cost_us, partial(self._mask_sources, sources, search.groups)
        if not sources:
            return None
        return (yield from self._search_sources(sources, self._queries[search.queries], search.depth))

    # --- masks ------------------------------------------------------------------------------------------------------
    def _mask_sources(self, sources: Sequence[Source], groups: GroupFilter) -> list[Source]:
        """Restrict each segment's searchable rows (`sources`) to those that pass `groups`. Omit segments with none."""
        masks = [self._build_mask(source, groups) for source in sources]
        pairs = zip(sources, masks, strict=True)
        return [replace(source, mask=mask, passing=mask.count) for source, mask in pairs if mask.count]

    def _build_mask(self, source: Source, groups: GroupFilter) -> RowMask:
        reader = self._readers[source.position]
        segment_groups = row_groups(reader, self._grouping)
        members = groups.locations[groups.locations >> ROW_BITS == source.position] & ROW_MASK
        passes = np.zeros(len(segment_groups.examples), np.bool_)
        passes[segment_groups.codes[members]] = True
        if groups.values is None:
            passes = ~passes
        elif np.count_nonzero(passes) < len(groups.values):  # It may have unseen rows of the other groups.
            passes = find_groups(reader, self._grouping, segment_groups, groups.values)
        mask = RowMask.of(passes[segment_groups.codes])
        if source.scorer.lists is not None:
            mask = source.scorer.lists.elements_in(mask) or mask
        return mask if source.mask is None else source.mask.intersect(mask.keep)

    def _find_hidden_duplicates(self, entries: Entries, chosen: Rows) -> list[tuple[int, Source]]:
        """Find rows that a group-by search has skipped although they have the same primary key as one of its hits.

        A search that skips some groups can miss such a row, which may score better than the hit. `chosen` are the
        indexes of the hits in `entries`. Return (query number, rows of one segment) pairs.
        """
        duplicates: list[tuple[int, Source]] = []
        if not self._masked or entries.keys is None or self._finds_elements:  # Elements are grouped by their key.
            return duplicates
        hits = entries.take(chosen)
        assert hits.keys is not None
        for position, source in self._masked.items():
            owners, rows = self._find_in_other_groups(source, hits, hits.keys)
            for query in set(hits.queries[owners].tolist()):
                query_rows = np.unique(rows[hits.queries[owners] == query])
                seen = set(entries.locations[entries.queries == query].tolist())
                locations = (query_rows | position << ROW_BITS).tolist()
                unseen = query_rows[
                    [location not in seen and (query, location) not in self._scored for location in locations]
                ]
                if len(unseen):
                    mask = RowMask.of_rows(unseen, self._readers[position].row_count)
                    duplicates.append((query, replace(source, mask=mask, passing=mask.count)))
        return duplicates

    def _find_in_other_groups(self, source: Source, hits: Entries, keys: Column) -> tuple[Rows, Rows]:
        """Find the rows of `source` that have the primary key of one of `hits`, but belong to a different group.

        `keys` are the hits' primary keys. Returns parallel arrays (index of the hit, row number).
        """
        reader = self._readers[source.position]
        owners, rows = reader.find(keys.values)
        rows = rows.astype(np.int64, copy=False)
        is_other = hits.locations[owners] != (rows | source.position << ROW_BITS)
        if source.mask is not None:
            is_other &= source.mask.contains(rows)
        owners = owners[is_other]
        rows = rows[is_other]
        if not len(rows):
            return owners, rows
        groups = group_values(reader, make_lenient(self._grouping), rows)
        codes = group_codes(concatenate([hits.groups.take(owners), groups]))
        is_other = codes[: len(rows)] != codes[len(rows) :]
        return owners[is_other], rows[is_other]

    def _score_duplicates(self, duplicates: Sequence[tuple[int, Source]]) -> Steps[Entries]:
        for query, source in duplicates:
            assert source.mask is not None
            self._scored.update((query, row | source.position << ROW_BITS) for row in source.mask.rows.tolist())
        queries = [np.array([query]) for query, _ in duplicates]
        searches = [
            self._search_sources([source], self._queries[[query]], source.passing) for query, source in duplicates
        ]
        results = yield from run_together(searches)
        return (yield from self._read(list(zip(queries, results, strict=True))))

    # --- keys and groups --------------------------------------------------------------------------------------------
    def _read(self, searched: Sequence[tuple[Rows, Candidates]]) -> Steps[Entries]:
        """Read the group and the primary key of each candidate, and return all candidates as one table (`Entries`).

        `searched` pairs query numbers with their candidates. The cost is estimated from the first segment alone.
        """
        reader = self._readers[0]
        count = sum(candidates.scores.size for _, candidates in searched)
        field_ids = (reader.primary_id, self._grouping.field_id, *self._grouping.further_field_ids)
        visit_us = VISIT_US + reader.decode_us(field_ids, count // len(searched))
        entries: Entries = yield HIT_US * count + visit_us * len(searched), partial(self._read_entries, searched)
        return entries

    def _read_entries(self, searched: Sequence[tuple[Rows, Candidates]]) -> Entries:
        columns = zip(*[self._flatten(queries, candidates) for queries, candidates in searched], strict=True)
        queries, scores, locations, depths, *elements = map(np.concatenate, columns)
        element_column = elements[0] if elements else None
        if self._known_codes is not None:
            codes = Column(self._known_codes[locations & ROW_MASK])
            return Entries(queries, scores, locations, depths, element_column, codes, None)
        distinct = locations
        inverse = None
        if len(self._queries) > 1:  # The queries of a batch may share most of their rows.
            distinct, inverse = np.unique(locations, return_inverse=True)
        located = LocatedRows(self._readers, distinct)
        groups = located.compute(self._take_groups)
        keys = located.compute(_take_keys) if self._needs_keys else None
        if inverse is not None:
            groups = groups.take(inverse)
            keys = None if keys is None else keys.take(inverse)
        return Entries(queries, scores, locations, depths, element_column, groups, keys)

    def _flatten(self, queries: Rows, candidates: Candidates) -> list[np.ndarray]:
        """Flatten the candidates from (query, rank) matrices to one-dimensional arrays, dropping the empty slots.

        Return the first fields of an `Entries` table: `queries`, `scores`, `locations`, `depths` and, in a search of
        struct array elements, `elements`.
        """
        is_row = candidates.locations >= 0
        depths = np.zeros(is_row.shape, np.int64)
        if candidates.frontier is not None:
            lines = (~np.isnan(candidates.frontier)).nonzero()[0]
            last: Rows | int = -1
            if candidates.are_rescored:  # They are in no order.
                costs = -candidates.scores if self._search.larger_is_better else candidates.scores
                last = np.where(is_row, costs, -np.inf)[lines].argmax(axis=1)
            depths[lines, last] = candidates.depth
        matrices: list[np.ndarray] = [candidates.scores, candidates.locations, depths]
        if candidates.elements is not None:
            matrices.append(candidates.elements)
        return [queries[is_row.nonzero()[0]], *[matrix[is_row] for matrix in matrices]]

    def _take_groups(self, reader: SegmentReader, rows: Rows) -> Column:
        return group_values(reader, self._grouping, rows)

    def _as_hits(self, parts: Sequence[Entries]) -> Hits:
        parts = [part for part in parts if len(part.scores)] or parts[:1]
        hits = parts[0]
        if len(parts) > 1:
            hits = concatenate_entries(parts)
            hits = hits.take(hits.queries.argsort(kind="stable"))
        keys = hits.keys
        groups = hits.groups
        if keys is None:
            located = LocatedRows(self._readers, hits.locations)
            keys = located.compute(_take_keys)
            if self._known_codes is not None:
                groups = located.compute(self._take_groups)
        return Hits(
            counts=np.bincount(hits.queries, minlength=len(self._queries)),
            keys=keys,
            scores=hits.scores,
            fields={LOCATIONS_ID: Column(hits.locations)},
            groups=groups,
            elements=hits.elements,
        )


def _halve(entries: Entries) -> list[Entries]:
    """Split the candidates of two or more queries by query: [later half of the queries, earlier half]."""
    queries = np.unique(entries.queries)
    is_later = entries.queries >= queries[len(queries) // 2]
    return [entries.take(is_later.nonzero()[0]), entries.take((~is_later).nonzero()[0])]


def _take_keys(reader: SegmentReader, rows: Rows) -> Column:
    return reader.key_column.take(rows)
