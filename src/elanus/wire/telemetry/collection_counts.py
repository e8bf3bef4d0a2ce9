"""Counts data requests by collection, with a bounded number of collections."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

from elanus.base.lru import LruCache
from elanus.base.telemetry.metrics import SECONDS_BUCKETS, Histogram
from elanus.model.schema import DEFAULT_DATABASE

DATA_METHODS: Final = frozenset(("Search", "HybridSearch", "Query", "Insert", "Upsert", "Delete"))
OTHER: Final = "_other"
"""The label of all collections that have none of their own."""
IDLE_S: Final = 900.0
"""When all labels are taken, a collection without requests for this long gives up its own."""
LOOKUPS_MAX: Final = 8192

type Labels = tuple[str, str]
"""A database and a collection."""


class MethodTally:
    """The requests of one method on one collection. `rows` counts query vectors, or rows written."""

    __slots__ = ("errors", "rows", "seconds", "slow")

    def __init__(self) -> None:
        self.seconds = Histogram(SECONDS_BUCKETS)
        self.errors = Counter[int]()
        self.rows = 0
        self.slow = 0

    @property
    def count(self) -> int:
        """All requests, failed ones included."""
        return sum(self.seconds.counts)


class CollectionCounts:
    """Tallies by collection, as requests name it, and method.

    Only a successful request takes a label, so unknown names and rejected callers cannot use them up.
    """

    def __init__(self, collections_max: int) -> None:
        self._collections_max = collections_max
        self.tallies: dict[Labels, dict[str, MethodTally]] = {}
        self.lookups: LruCache[tuple[str, str, str], MethodTally] = LruCache(LOOKUPS_MAX)
        """A shortcut to `find`, by method and the request's database and collection."""
        self._activity: dict[Labels, tuple[int, float]] = {}
        """Each collection's request count, and when `evict_idle` first saw it."""

    def find(self, method: str, request: Any, *, succeeded: bool) -> MethodTally:
        """Return the tally for a request, which is None if it could not be decoded."""
        labels = ("", OTHER) if request is None else (request.database or DEFAULT_DATABASE, request.collection)
        if labels not in self.tallies and not (succeeded and not self._is_full()):
            labels = ("", OTHER)
        methods = self.tallies.setdefault(labels, {})
        tally = methods.get(method) or methods.setdefault(method, MethodTally())
        if succeeded:
            self.lookups.put((method, request.database, request.collection), tally)
        return tally

    def _is_full(self) -> bool:
        return len(self.tallies) - (("", OTHER) in self.tallies) >= self._collections_max

    def evict_idle(self, now_s: float) -> None:
        """Free the labels of idle collections, such as dropped ones, if all are taken. Called at each scrape."""
        is_full = self._is_full()
        for labels, methods in list(self.tallies.items()):
            count = sum(one.count for one in methods.values())
            seen, since_s = self._activity.get(labels, (-1, now_s))
            if count != seen:
                self._activity[labels] = count, now_s
            elif is_full and now_s - since_s >= IDLE_S and labels != ("", OTHER):
                del self.tallies[labels], self._activity[labels]
                self.lookups.clear()
