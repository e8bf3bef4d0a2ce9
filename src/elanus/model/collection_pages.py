"""Chooses the collections that a status report lists, and sums the others."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from operator import attrgetter
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from elanus.model.status import CollectionGroup, CollectionSummary, StatusReport


class Order(StrEnum):
    """What a list of collections is sorted by. `INDEXED` is the share of the sealed rows that have their indexes."""

    DATABASE = "database"
    NAME = "name"
    STATE = "state"
    ROWS = "rows"
    SEGMENTS = "segments"
    INDEXED = "indexed"
    SIZE = "size"


def _indexed_share(summary: CollectionSummary) -> float:
    sealed_rows = summary.indexed_rows + summary.unindexed_rows
    return summary.indexed_rows / sealed_rows if sealed_rows else -1.0


_SORT_VALUES: Final[Mapping[Order, Callable[[CollectionSummary], Any]]] = {
    Order.DATABASE: attrgetter("database"),
    Order.NAME: lambda summary: summary.name.lower(),
    Order.STATE: attrgetter("state"),
    Order.ROWS: attrgetter("rows"),
    Order.SEGMENTS: lambda summary: summary.sealed_segments + summary.growing_segments,
    Order.INDEXED: _indexed_share,
    Order.SIZE: lambda summary: summary.data_bytes + summary.index_bytes + summary.growing_bytes,
}
_SUMMED_FIELDS: Final = tuple(
    name for name, kind in CollectionSummary.__annotations__.items() if kind == "int" and name != "loaded_percent"
)
_summed_values: Final = attrgetter(*_SUMMED_FIELDS)


class CollectionPage(msgspec.Struct, frozen=True, kw_only=True):
    """`limit` collections from `offset`, of those whose name contains `name_contains` in any case.

    Ties of `order_by` are broken by database and name.
    """

    name_contains: str = ""
    order_by: Order = Order.DATABASE
    descending: bool = False
    offset: int = 0
    limit: int | None = None

    def select_through_end(self, summaries: Iterable[CollectionSummary]) -> list[CollectionSummary]:
        """Return the collections of this page and of those before it, in order."""
        sort_value = _SORT_VALUES[self.order_by]

        def sort_key(summary: CollectionSummary) -> tuple[Any, str, str]:
            return sort_value(summary), summary.database, summary.name

        if part := self.name_contains.lower():
            summaries = (summary for summary in summaries if part in summary.name.lower())
        if self.limit is None:
            return sorted(summaries, key=sort_key, reverse=self.descending)
        select = heapq.nlargest if self.descending else heapq.nsmallest
        return select(self.offset + self.limit, summaries, key=sort_key)


ALL_COLLECTIONS: Final = CollectionPage()
NO_COLLECTIONS: Final = CollectionPage(limit=0)


class CollectionSums:
    """Running sums over collections, by database and state."""

    def __init__(self, groups: Iterable[CollectionGroup] = ()) -> None:
        self._sums = {
            (group.sums.database, group.sums.state): [group.count, *_summed_values(group.sums)] for group in groups
        }

    def add(self, summary: CollectionSummary) -> None:
        self._update(summary, 1)

    def subtract(self, summary: CollectionSummary) -> None:
        self._update(summary, -1)

    def _update(self, summary: CollectionSummary, sign: int) -> None:
        key = summary.database, summary.state
        values = (1, *_summed_values(summary))
        before = self._sums.pop(key, [0] * len(values))
        after = [total + sign * value for total, value in zip(before, values, strict=True)]
        if after[0]:
            self._sums[key] = after

    def groups(self) -> tuple[CollectionGroup, ...]:
        groups = []
        for (database, state), (count, *values) in sorted(self._sums.items()):
            fields: dict[str, Any] = dict(zip(_SUMMED_FIELDS, values, strict=True))
            sums = CollectionSummary(id="", database=database, name="", state=state, **fields)
            groups.append(CollectionGroup(count=count, sums=sums))
        return tuple(groups)


def keep_page(report: StatusReport, page: CollectionPage) -> StatusReport:
    """Return the report with only this page listed. It must list the page and those before it."""
    listed = page.select_through_end(report.collections)[page.offset :]
    listed_ids = {summary.id for summary in listed}
    unlisted = CollectionSums(report.unlisted)
    for summary in report.collections:
        if summary.id not in listed_ids:
            unlisted.add(summary)
    return replace(report, collections=tuple(listed), unlisted=unlisted.groups())
