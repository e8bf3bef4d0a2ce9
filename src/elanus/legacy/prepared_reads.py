"""The prepared reads of earlier releases. Every read now has a cached plan, so there is nothing left to prepare.

Their contract let each of them decline, after which the caller took the general path. Here they always decline.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol, runtime_checkable

from elanus.model.reads import Hits, QueryResult, ShardRead, VectorQuery
from elanus.search.grouping.reduce import merge_searched
from elanus.search.plan.searches import without_hits

PlannedSearchCall = Callable[[], Any]
SealedSearchPlanner = Callable[..., Any]


class Refusal(Enum):
    """Why a prepared read cannot be used."""

    OUTDATED = auto()
    NOT_AT_ONCE = auto()


class RecentDeletes(NamedTuple):
    """A shard's deletes up to `through`: `log` holds those after `after`."""

    log: Any
    after: Any
    through: Any


class Searchers(NamedTuple):
    """What serves a node's reads."""

    channels: Any = None
    nodes: Any = None
    execution: Any = None
    interims: Any = None


class EarlierSearchers(Searchers):
    """`Searchers` under its earlier paths, where three arguments mean that `channels` is left out."""

    def __new__(cls, *arguments: Any, **keywords: Any) -> Any:
        if len(arguments) + len(keywords) == 3 and "channels" not in keywords:
            arguments = (None, *arguments)
        return super().__new__(cls, *arguments, **keywords)


class SegmentPlan(NamedTuple):
    """The plan for one segment and index."""

    one: Any
    vector_index: Any
    k: int
    search: Any
    cost_us: float


@dataclass
class ReadRun:
    """The parts of one run of a prepared read."""

    read: ShardRead
    argument: Any
    loop_time: Any
    parts: list[PlannedSearchCall] = field(default_factory=list)

    def results(self) -> list[Any] | None:
        """Run the parts and return their results, or None if one of them has none."""
        results = [part() for part in self.parts]
        return None if any(one is None for one in results) else results


@runtime_checkable
class ShardSearchPreparer(Protocol):
    """A node that prepares reads."""

    def repeat(self, read: Any) -> Any: ...


@dataclass
class PreparedReads:
    """Declines every search and query."""

    cache: Any
    reader: Any
    nodes: Any

    async def search(self, request: Any) -> None:
        """Return None: the request takes the general path."""

    query = answer = search


class ShardReadPlan:
    """Declines every run."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        pass

    async def confirm(self) -> None:
        """Do nothing: the general path checks the term."""

    def plan(self, *arguments: Any, **keywords: Any) -> Refusal:
        """Refuse."""
        return Refusal.NOT_AT_ONCE


class PreparedSegmentRead:
    """Declines every run."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        pass

    def plan(self, run: ReadRun, segments: Sequence[Any], timestamp: int, plans: Any) -> bool:
        """Return False: the segments must be read on the general path."""
        return False

    def ready(self, *arguments: Any, **keywords: Any) -> None:
        """Return None: the segments must be read on the general path."""

    def nothing(self, run: ReadRun, timestamp: int) -> Hits | QueryResult:
        """Return the result of a run that has no part."""
        if run.read.vector is None:
            return QueryResult(row_count=0, read_timestamp=timestamp)
        return without_hits((), len(run.argument), (), timestamp)

    def release_segment(self, segment: Any) -> None:
        """Do nothing: it references no segment."""


def prepares_reads(node: object) -> bool:
    """Return False: no node prepares reads."""
    return False


def is_repeatable(read: ShardRead, schema: Any) -> bool:
    """Return False: no read can be prepared."""
    return False


def prepare_shard_read(*arguments: Any, **keywords: Any) -> None:
    """Return None: the read takes the general path."""


def prepare_segment_read(execution: Any, read: ShardRead, schema: Any) -> PreparedSegmentRead:
    """Return a prepared read that declines."""
    return PreparedSegmentRead()


def all_hits(run: ReadRun, vector: VectorQuery) -> Hits | None:
    """Run a search's parts and merge their hits. Return None if one of them has none."""
    return merge_searches(run.parts if isinstance(run, ReadRun) else run, vector)


def merge_searches(searches: Sequence[PlannedSearchCall], vector: VectorQuery) -> Hits | None:
    """The first released form of `all_hits`."""
    parts = [search() for search in searches]
    if any(part is None for part in parts):
        return None
    hits: Hits = parts[0] if len(parts) == 1 else merge_searched(parts, vector)
    return hits
