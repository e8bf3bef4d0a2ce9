"""Prepared searches on the proxy: a search that repeats with only a new vector is validated and planned once.

They are cached in the collection's entry, like plans, so any change to the collection discards them. The nodes that
prepared them detect all other changes (`protocols.prepared_search`). Anything that this fast path cannot serve takes
the general path.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isfinite
from typing import Final

import msgspec
import numpy as np

from elanus.base.errors import ElanusError
from elanus.base.runtime.offload import LoopBudget
from elanus.model.reads import Hits, ShardRead, VectorQuery
from elanus.model.requests import SearchReply, SearchRequest
from elanus.model.types import DataType
from elanus.nodes.prepared_search.contract import PreparedShardSearch, Refusal, ShardSearchPreparer, never_waits
from elanus.nodes.prepared_search.segments import PlannedSearchCall, all_hits, is_repeatable
from elanus.nodes.protocols.contracts import Streaming
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.consistency import freshness
from elanus.nodes.proxy.reads.legacy_iterator import asks_for_range_page
from elanus.nodes.proxy.reads.reader import Reader, page_reply
from elanus.nodes.proxy.reads.search_iterator import asks_for_page
from elanus.nodes.proxy.reads.search_plan import SearchPlan, checked_queries, search_plan

_NEVER: Final = "never"
"""Cached for a request pattern that cannot be prepared."""


@dataclass(slots=True)
class _Shard:
    """One shard's part of a prepared search: the read, its node, and the node's prepared function."""

    read: ShardRead
    node: ShardSearchPreparer
    repeat: PreparedShardSearch | None = None

    def ready(self, queries: np.ndarray, loop_time: LoopBudget) -> PlannedSearchCall | None:
        """Plan the search, preparing it again if needed. Return None if the node refuses."""
        ready: PlannedSearchCall | Refusal = Refusal.OUTDATED
        if self.repeat is not None:
            ready = self.repeat(queries, loop_time)
        if ready is Refusal.OUTDATED:
            self.repeat = self.node.repeat(self.read)
            if self.repeat is not None:
                ready = self.repeat(queries, loop_time)
        return None if isinstance(ready, Refusal) else ready


@dataclass(frozen=True, slots=True)
class _PreparedSearch:
    """The prepared search for one request pattern."""

    plan: SearchPlan
    vector: VectorQuery
    shards: Sequence[_Shard]

    def hits(self, request: SearchRequest) -> Hits | None:
        """Search all shards, but only once every shard is ready. Return None if one refuses."""
        queries, loop_time = self._checked(request), LoopBudget()
        searches: list[PlannedSearchCall] = []
        for shard in self.shards:
            search = shard.ready(queries, loop_time)
            if search is None:
                return None
            searches.append(search)
        return all_hits(searches, self.vector)

    def _checked(self, request: SearchRequest) -> np.ndarray:
        """Return the queries. The pattern fixes their type and shape, so only the values need checking."""
        queries = request.queries
        is_plain = self.plan.field.data_type is DataType.FLOAT_VECTOR
        return queries if is_plain and isfinite(np.vdot(queries, queries)) else checked_queries(self.plan, request)


class PreparedSearches:
    """Serves searches from their prepared form when possible."""

    def __init__(self, cache: CollectionCache, reader: Reader, nodes: Mapping[int, Streaming]) -> None:
        self._cache = cache
        self._reader = reader
        self._nodes = nodes

    async def answer(self, request: SearchRequest) -> SearchReply | None:
        """Serve a search that has a pattern, or return None if it must take the general path."""
        entry = self._cache.peek(request)
        if entry is None:
            return None
        known = entry.plans.get(request.pattern)
        if known is None:
            known = await self._known(entry, request)
            entry.remember_plan(request.pattern, known)
        if not isinstance(known, _PreparedSearch):
            return None
        hits = known.hits(request)
        # A search cheap enough for the event loop has a result small enough to convert there too.
        return None if hits is None else page_reply(entry, known.plan, hits)

    async def _known(self, entry: CollectionEntry, request: SearchRequest) -> _PreparedSearch | str:
        if not _is_plain(entry, request):
            return _NEVER
        try:
            plan = search_plan(entry, request)
            read = await self._reader.search_read(entry, request, plan, freshness(request.consistency, entry))
        except ElanusError:
            return _NEVER  # The general path reports the error.
        if read.vector is None or read.vector.refusal or not never_waits(read) or not is_repeatable(read, entry.schema):
            return _NEVER
        shards: list[_Shard] = []
        for place in entry.shards:
            node = self._nodes.get(place.node_id)
            if not isinstance(node, ShardSearchPreparer):
                return _NEVER
            shards.append(_Shard(msgspec.structs.replace(read, vchannel=place.vchannel), node))
        return _PreparedSearch(plan, read.vector, shards)


def _is_plain(entry: CollectionEntry, request: SearchRequest) -> bool:
    """Return whether the reply needs only the hits, each shard has a single delegator, and there is no TTL."""
    is_plain = request.highlighter is None and request.function_score is None
    asks_for_more = request.aggregation or request.chains or asks_for_page(request) or asks_for_range_page(request)
    goes = entry.ttl_ms or entry.ttl_field_id
    return is_plain and not asks_for_more and not goes and not any(shard.followers for shard in entry.shards)
