"""Searches that come again and again with another vector: all else in them is checked, planned and asked once.

It goes with the collection's entry, like the plans, so that a new entry, by which the proxy hears of any change of the
collection, begins anew. What changes beyond that is looked after by the nodes that gave the repeats (`nodes.repeats`).
Whatever this way can't answer goes the usual way.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isfinite
from typing import Final

import msgspec
import numpy as np

from elanus.base.errors import ElanusError
from elanus.base.runtime.offload import LoopTime
from elanus.model.reads import Hits, ShardRead, VectorQuery
from elanus.model.requests import SearchReply, SearchRequest
from elanus.model.types import DataType
from elanus.nodes.protocols.contracts import Streaming
from elanus.nodes.protocols.prepared_search import Refusal, RepeatsShards, ShardRepeat, never_waits
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.consistency import freshness
from elanus.nodes.proxy.reads.legacy_iterator import asks_for_range_page
from elanus.nodes.proxy.reads.reader import Reader, page_reply
from elanus.nodes.proxy.reads.search_iterator import asks_for_page
from elanus.nodes.proxy.reads.search_plan import SearchPlan, checked_queries, search_plan
from elanus.search.prepared import Ready, all_hits, is_repeatable

_NEVER: Final = "never"
"""Stands for a pattern that is not for this way."""


@dataclass(slots=True)
class _Shard:
    """What a pattern asks of a shard, and who answers it."""

    read: ShardRead
    node: RepeatsShards
    repeat: ShardRepeat | None = None

    def ready(self, queries: np.ndarray, loop_time: LoopTime) -> Ready | None:
        """The search by the repeat that there is, or else by a new one."""
        ready: Ready | Refusal = Refusal.OUTDATED
        if self.repeat is not None:
            ready = self.repeat(queries, loop_time)
        if ready is Refusal.OUTDATED:
            self.repeat = self.node.repeat(self.read)
            if self.repeat is not None:
                ready = self.repeat(queries, loop_time)
        return None if isinstance(ready, Refusal) else ready


@dataclass(frozen=True, slots=True)
class _Known:
    """What a pattern asks."""

    plan: SearchPlan
    vector: VectorQuery
    shards: Sequence[_Shard]

    def hits(self, request: SearchRequest) -> Hits | None:
        """Those of all shards. None is searched before all are ready."""
        queries, loop_time = self._checked(request), LoopTime()
        searches: list[Ready] = []
        for shard in self.shards:
            search = shard.ready(queries, loop_time)
            if search is None:
                return None
            searches.append(search)
        return all_hits(searches, self.vector)

    def _checked(self, request: SearchRequest) -> np.ndarray:
        """Queries of a pattern whose type and size were found right: only the numbers can be wrong."""
        queries = request.queries
        is_plain = self.plan.field.data_type is DataType.FLOAT_VECTOR
        return queries if is_plain and isfinite(np.vdot(queries, queries)) else checked_queries(self.plan, request)


class RepeatedSearches:
    """See the module's head."""

    def __init__(self, cache: CollectionCache, reader: Reader, nodes: Mapping[int, Streaming]) -> None:
        self._cache = cache
        self._reader = reader
        self._nodes = nodes

    async def answer(self, request: SearchRequest) -> SearchReply | None:
        """The reply to a search that has a pattern; None where the usual way has to be taken."""
        entry = self._cache.peek(request)
        if entry is None:
            return None
        known = entry.plans.get(request.pattern)
        if known is None:
            known = await self._known(entry, request)
            entry.remember_plan(request.pattern, known)
        if not isinstance(known, _Known):
            return None
        hits = known.hits(request)
        # What was found at once is little enough to be made a reply of at once.
        return None if hits is None else page_reply(entry, known.plan, hits)

    async def _known(self, entry: CollectionEntry, request: SearchRequest) -> _Known | str:
        if not _is_plain(entry, request):
            return _NEVER
        try:
            plan = search_plan(entry, request)
            read = await self._reader.search_read(entry, request, plan, freshness(request.consistency, entry))
        except ElanusError:
            return _NEVER  # The usual way says what is wrong.
        if read.vector is None or read.vector.refusal or not never_waits(read) or not is_repeatable(read, entry.schema):
            return _NEVER
        shards: list[_Shard] = []
        for place in entry.shards:
            node = self._nodes.get(place.node_id)
            if not isinstance(node, RepeatsShards):
                return _NEVER
            shards.append(_Shard(msgspec.structs.replace(read, vchannel=place.vchannel), node))
        return _Known(plan, read.vector, shards)


def _is_plain(entry: CollectionEntry, request: SearchRequest) -> bool:
    """Whether the hits of the shards' only nodes are all that the reply is made of, and no row goes by itself."""
    is_plain = request.highlighter is None and request.function_score is None
    asks_for_more = request.aggregation or request.chains or asks_for_page(request) or asks_for_range_page(request)
    goes = entry.ttl_ms or entry.ttl_field_id
    return is_plain and not asks_for_more and not goes and not any(shard.followers for shard in entry.shards)
