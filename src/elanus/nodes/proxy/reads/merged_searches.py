"""Runs the searches of one turn of the call queue that differ only in their query vectors as one read.

Over half of a small search is fixed cost, which they then share. Each has been authorized, admitted and validated
alone. Rules:

1. Members have the same account and equal reads, row policies and template values included. Only the vectors, the
   deadline and the guarantee timestamp may differ. The read gets the highest of the latter.
2. A search looks for others only among those that started in its own turn, so none waits in order to be merged. It
   does so only if a recent search had its filter: looking costs a tenth of a search.
3. The read runs in a task of its own, until its last member is cancelled.
4. If it fails, each member runs alone, and so gets its own error. But if another node has refused it for waiting too
   long, all are refused: it had the latest of their deadlines, and their own reads would add to that node's queue.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Sequence
from math import inf
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace

from elanus.base.call_ticket import CURRENT_TICKET, Ticket, current_ticket
from elanus.base.errors import ElanusError, OverloadedError
from elanus.base.runtime.call_queue import measure_steps
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.telemetry.metrics import METRICS
from elanus.base.telemetry.profile import is_recording
from elanus.model.reads import Hits, ShardRead
from elanus.model.timestamp import physical_ms
from elanus.nodes.proxy.collection_info import AdmittedEntry

MERGED_QUERIES_MAX: Final = 15
MERGED_HITS_MAX: Final = 2048
"""Larger reads would leave the event loop for threads, and have little fixed cost to share."""
RECENT_SEARCHES_MAX: Final = 4
MERGED_CONNECTION: Final = ("merged searches", 0)
"""In later queues, an account's merged reads are one flow."""
_MERGED: Final = METRICS.counter(
    "elanus_merged_searches_total", "Searches that ran as part of one read with others."
).of()

Search = Callable[[AdmittedEntry, ShardRead], Awaitable[Hits]]


class _Member(NamedTuple):
    read: ShardRead
    queries: np.ndarray
    ticket: Ticket
    hits: asyncio.Future[Hits | OverloadedError | None]
    """Gets None if the member must run alone."""


class _Group:
    """Searches that can share one read."""

    def __init__(self, entry: AdmittedEntry, first: _Member) -> None:
        self.entry = entry
        self.members = [first]
        self.query_count = len(first.queries)
        self.is_running = False
        self.job: Job


class SearchMerger:
    """Stands in front of `search`, which runs one read."""

    def __init__(self, runtime: Runtime, search: Search) -> None:
        self._runtime = runtime
        self._search = search
        self._open_groups: dict[Hashable, list[_Group]] = {}
        self._recent_keys: deque[Hashable] = deque(maxlen=RECENT_SEARCHES_MAX)

    def search(self, entry: AdmittedEntry, read: ShardRead) -> Awaitable[Hits]:
        """Return the read's hits, as if it ran alone."""
        ticket = current_ticket()
        if ticket is None or not ticket.has_company:
            return self._search(entry, read)
        key = ticket.account, entry.collection_id, read.filter
        is_recent = key in self._recent_keys
        self._recent_keys.append(key)
        if is_recent and self._may_merge(read):
            return self._join(key, entry, read, ticket)
        return self._search(entry, read)

    def _may_merge(self, read: ShardRead) -> bool:
        vector = read.vector
        assert vector is not None
        if not vector.is_plain or vector.queries.ndim != 2 or 2 * len(vector.queries) > _query_limit(read):
            return False
        if read.at_timestamp or is_recording() or "random_sample" in read.filter.lower():
            return False
        # The others would have to wait for a timestamp in the future.
        return physical_ms(read.guarantee_timestamp) <= self._runtime.clock.now_ms()

    async def _join(self, key: Hashable, entry: AdmittedEntry, read: ShardRead, ticket: Ticket) -> Hits:
        assert read.vector is not None
        member = _Member(read, read.vector.queries, ticket, asyncio.get_running_loop().create_future())
        group = self._add_member(key, entry, member)
        try:
            hits = await member.hits
        except asyncio.CancelledError:
            if group.is_running and all(other.hits.cancelled() for other in group.members):
                group.job.cancel()
            raise
        if isinstance(hits, OverloadedError):
            raise OverloadedError(hits.message)
        return await self._search(entry, read) if hits is None else hits

    def _add_member(self, key: Hashable, entry: AdmittedEntry, member: _Member) -> _Group:
        read = member.read
        groups = self._open_groups.setdefault(key, [])
        for group in groups:
            has_room = group.query_count + len(member.queries) <= _query_limit(read)
            if has_room and have_same_rows(group.entry, entry) and differ_in_queries(group.members[0].read, read):
                group.members.append(member)
                group.query_count += len(member.queries)
                return group
        group = _Group(entry, member)
        groups.append(group)
        # Its first step follows those of this turn's other calls.
        group.job = self._runtime.tasks.spawn(self._close_group(key, group), name="merged search")
        return group

    async def _close_group(self, key: Hashable, group: _Group) -> None:
        self._open_groups.pop(key, None)
        group.members = [member for member in group.members if not member.hits.done()]
        if len(group.members) == 1:
            group.members[0].hits.set_result(None)
        elif group.members:
            group.is_running = True
            await self._run_group(group)

    async def _run_group(self, group: _Group) -> None:
        members = group.members
        deadline_s = max(member.ticket.deadline_s for member in members)
        ticket = Ticket(members[0].ticket.account, MERGED_CONNECTION, deadline_s)
        CURRENT_TICKET.set(ticket)
        results: Sequence[Hits | OverloadedError | None] = [None] * len(members)
        try:
            with isolate_errors(self._runtime.tasks, "a merged search"):
                results = await measure_steps(self._search_together(group), ticket, self._runtime.clock.monotonic_s)
            _MERGED.inc(len(members))
        except ElanusError as error:  # Rule 4.
            if isinstance(error, OverloadedError) and ticket.deadline_s < inf:
                results = [OverloadedError(error.message)] * len(members)
        finally:
            ticket.has_ended = True
            for member, hits in zip(members, results, strict=True):
                member.ticket.shared_s += ticket.used_s / len(members)
                member.ticket.waited_s += ticket.waited_s
                if not member.hits.done():
                    member.hits.set_result(hits)

    async def _search_together(self, group: _Group) -> list[Hits]:
        members = group.members
        read = members[0].read
        assert read.vector is not None
        vector = replace(read.vector, queries=np.concatenate([member.queries for member in members]), is_merged=True)
        timestamp = max(member.read.guarantee_timestamp for member in members)
        hits = await self._search(group.entry, replace(read, vector=vector, guarantee_timestamp=timestamp))
        return _split_hits(hits, [len(member.queries) for member in members])


def _query_limit(read: ShardRead) -> int:
    assert read.vector is not None
    return min(MERGED_QUERIES_MAX, MERGED_HITS_MAX // max(1, read.vector.k))


def have_same_rows(entry: AdmittedEntry, other: AdmittedEntry) -> bool:
    """Return whether two requests see the collection alike: by one cached view, under equal row policies."""
    return entry.view is other.view and entry.guard == other.guard


def differ_in_queries(read: ShardRead, other: ShardRead) -> bool:
    """Return whether two searches are equal apart from their vectors and their guarantee timestamps."""
    vector, other_vector = read.vector, other.vector
    assert vector is not None and other_vector is not None
    queries, other_queries = vector.queries, other_vector.queries
    if queries.dtype != other_queries.dtype or queries.shape[1] != other_queries.shape[1]:
        return False
    if not have_same_values(read.templates, other.templates):
        return False
    same: dict[str, Any] = {"templates": read.templates, "guarantee_timestamp": read.guarantee_timestamp}
    # Structs compare their fields by identity first, so no array is compared.
    return read == replace(other, vector=replace(other_vector, queries=queries), **same)


def have_same_values(templates: dict[str, Any], others: dict[str, Any]) -> bool:
    """Return whether template values are equal, and of the same types: for Python, 1 equals 1.0 and True."""
    if not templates or not others:
        return not templates and not others
    try:
        return msgspec.msgpack.encode(templates) == msgspec.msgpack.encode(others)
    except TypeError, OverflowError:
        return False


def _split_hits(hits: Hits, query_counts: Sequence[int]) -> list[Hits]:
    """Return the hits of each member, which has the next so many queries."""
    parts, first_query, start = [], 0, 0
    counts = hits.counts.tolist()
    for query_count in query_counts:
        end_query = first_query + query_count
        stop = start + sum(counts[first_query:end_query])
        part = replace(
            hits,
            counts=hits.counts[first_query:end_query],
            keys=hits.keys.slice(start, stop),
            scores=hits.scores[start:stop],
            fields={field_id: column.slice(start, stop) for field_id, column in hits.fields.items()},
            elements=None if hits.elements is None else hits.elements[start:stop],
        )
        parts.append(part)
        first_query, start = end_query, stop
    return parts
