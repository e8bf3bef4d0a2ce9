"""Prepared reads on the proxy: a search or query is validated and planned once for its pattern and filter.

All lists of primary keys count as one filter. Plans are cached in the collection's entry, so any change to the
collection discards them. The nodes that prepared them detect all other changes (`contract`). Access control and quotas
have been applied before. Whatever a plan cannot serve takes the general path, which also reports every error.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isfinite
from typing import Any, Final

import msgspec
import numpy as np

from elanus.base.errors import ElanusError, InvariantError
from elanus.base.process.memory_budget import SMALL_REQUEST_BYTES
from elanus.base.runtime.offload import LoopBudget
from elanus.expr.filters import template_key
from elanus.expr.key_lists import parse_key_list
from elanus.model.columns import Column
from elanus.model.reads import ShardRead
from elanus.model.requests import QueryReply, QueryRequest, SearchReply, SearchRequest
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.prepared_search.contract import PreparedShardRead, Refusal, ShardSearchPreparer, prepares_reads
from elanus.nodes.prepared_search.segments import ReadRun, all_hits, is_repeatable
from elanus.nodes.protocols.contracts import ShardRoute, Streaming
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.consistency import Freshness, freshness
from elanus.nodes.proxy.reads.filters import listed_keys
from elanus.nodes.proxy.reads.legacy_iterator import is_range_page_request
from elanus.nodes.proxy.reads.query_plan import query_plan
from elanus.nodes.proxy.reads.query_reply import query_reply
from elanus.nodes.proxy.reads.reader import Reader, owners_of, page_reply, working_bytes
from elanus.nodes.proxy.reads.search_iterator import is_page_request
from elanus.nodes.proxy.reads.search_plan import checked_queries, search_plan

FILTER_CHARACTERS_MAX: Final = 4096
"""Longer filters rarely repeat."""
_NEVER: Final = "never"
"""Cached for a request that cannot be prepared."""
_STRONG: Final = ConsistencyLevel.STRONG
_FLOAT_VECTOR: Final = DataType.FLOAT_VECTOR


@dataclass(slots=True)
class _Shard:
    """One shard's part of a prepared read: the read, its node, and what the node has prepared."""

    read: ShardRead
    node: ShardSearchPreparer
    repeat: PreparedShardRead | None = None


@dataclass(frozen=True, slots=True)
class _Prepared:
    """A prepared read: its `SearchPlan` or `QueryPlan`, and the shards that it may read."""

    plan: Any
    read: ShardRead
    shards: Sequence[_Shard]


class PreparedReads:
    """Serves searches and queries from their prepared form when possible."""

    def __init__(self, cache: CollectionCache, reader: Reader, nodes: Mapping[int, Streaming]) -> None:
        self._cache = cache
        self._reader = reader
        self._nodes = nodes

    async def search(self, request: SearchRequest) -> SearchReply | None:
        """Serve a search that has a pattern, or return None if it must take the general path."""
        entry = self._cache.peek(request)
        if entry is None or len(request.filter) > FILTER_CHARACTERS_MAX:
            return None
        key = (request.pattern, request.filter)
        try:
            prepared = entry.plans.get(key)
            if prepared is None:
                entry.remember_plan(key, prepared := await self._prepare_search(entry, request) or _NEVER)
            if not isinstance(prepared, _Prepared):
                return None
            # The pattern fixes the type and shape of the queries, so only their values need checking.
            plan, queries = prepared.plan, request.queries
            if plan.field.data_type is not _FLOAT_VECTOR or not isfinite(np.vdot(queries, queries)):
                queries = checked_queries(plan, request)
            read = self._reader.with_ttl_now(entry, prepared.read) if entry.has_ttl else prepared.read
            run = await _planned(prepared.shards, read, queries, freshness(request.consistency, entry))
            assert read.vector is not None
            hits = None if run is None else all_hits(run, read.vector)
        except InvariantError:
            raise
        except ElanusError:
            return None
        if hits is None:
            return None
        self._reader.recall.offer(entry, read, queries)
        # A search cheap enough for the event loop has a result small enough to convert there too.
        return page_reply(entry, plan, hits)

    async def query(self, request: QueryRequest) -> QueryReply | None:
        """Serve a query that has a pattern, or return None if it must take the general path."""
        entry = self._cache.peek(request)
        if entry is None or len(request.filter) > FILTER_CHARACTERS_MAX:
            return None
        key: tuple[object, ...] = (request.pattern,)
        if (keys := parse_key_list(request.filter, entry.primary, request.templates)) is None:
            values = template_key(request.templates)
            if len(values) > FILTER_CHARACTERS_MAX:
                return None
            key = (request.pattern, request.filter, values)
        try:
            prepared = entry.plans.get(key)
            if prepared is None:
                prepared = await self._prepare_query(entry, request, takes_keys=keys is not None) or _NEVER
                entry.remember_plan(key, prepared)
            if not isinstance(prepared, _Prepared):
                return None
            shards = prepared.shards
            if keys is not None and len(shards) > 1:
                owners = {owner.vchannel for owner in owners_of(entry, Column(keys))}
                shards = [shard for shard in shards if shard.read.vchannel in owners]
            read = self._reader.with_ttl_now(entry, prepared.read) if entry.has_ttl else prepared.read
            run = await _planned(shards, read, keys, freshness(request.consistency, entry))
            parts = None if run is None else run.results()
        except InvariantError:
            raise
        except ElanusError:
            return None
        return None if parts is None else query_reply(entry, prepared.plan, read, parts)

    async def _prepare_search(self, entry: CollectionEntry, request: SearchRequest) -> _Prepared | None:
        if not self._is_local(entry) or not _needs_only_hits(request):
            return None
        plan = search_plan(entry, request)
        if plan.calculates_recall:
            return None
        read = await self._reader.search_read(entry, request, plan, freshness(request.consistency, entry))
        return self._prepared(entry, plan, read, entry.shards)

    async def _prepare_query(
        self, entry: CollectionEntry, request: QueryRequest, *, takes_keys: bool
    ) -> _Prepared | None:
        if not self._is_local(entry):
            return None
        plan = query_plan(entry, request)
        if plan.is_iterator or not request.filter:
            return None
        read, bound = await self._reader.query_read(entry, request, plan)
        if not takes_keys:
            return self._prepared(entry, plan, read, owners_of(entry, listed_keys(entry, bound, exact=False)))
        if listed_keys(entry, bound, exact=True) is None:
            return None
        return self._prepared(entry, plan, msgspec.structs.replace(read, filter="", templates={}), entry.shards)

    def _is_local(self, entry: CollectionEntry) -> bool:
        """Return whether each shard has a single delegator, which is in this process."""
        return all(not shard.followers and prepares_reads(self._nodes.get(shard.node_id)) for shard in entry.shards)

    def _prepared(
        self, entry: CollectionEntry, plan: Any, read: ShardRead, routes: Sequence[ShardRoute]
    ) -> _Prepared | None:
        """Return the prepared read, or None if it is not plain or must reserve memory, or a node has gone."""
        if not is_repeatable(read, entry.schema) or working_bytes(entry, read) > SMALL_REQUEST_BYTES:
            return None
        shards: list[_Shard] = []
        for route in routes:
            node = self._nodes.get(route.node_id)
            if not prepares_reads(node):
                return None
            # Expiry prunes no segment here, because the clock may be set back while the plan is cached.
            shards.append(_Shard(msgspec.structs.replace(read, vchannel=route.vchannel, expire_before=0), node))
        return _Prepared(plan, read, shards)


async def _planned(shards: Sequence[_Shard], read: ShardRead, argument: Any, fresh: Freshness) -> ReadRun | None:
    """Plan a run on all shards, preparing them again once if needed. Return None if a node refuses."""
    level, guarantee_timestamp, _ = fresh
    for _ in range(2):
        # Another request may replace a shard's repeat while this one waits. Only the confirmed ones may serve it.
        repeats = []
        for shard in shards:
            repeat = shard.repeat = shard.repeat or shard.node.repeat(shard.read)
            if repeat is None:
                return None
            repeats.append(repeat)
        if level is _STRONG:
            for repeat in repeats:
                await repeat.confirm()
        run, is_outdated = ReadRun(read, argument, LoopBudget()), False
        for position, repeat in enumerate(repeats):
            refusal = repeat.plan(run, level, guarantee_timestamp)
            if refusal is None:
                continue
            if refusal is Refusal.NOT_AT_ONCE:
                return None
            shards[position].repeat, is_outdated = None, True
        if not is_outdated:
            return run
    return None


def _needs_only_hits(request: SearchRequest) -> bool:
    """Return whether the reply is built from the nearest rows alone."""
    is_plain = request.highlighter is None and request.function_score is None
    needs_more = request.aggregation or request.chains or is_page_request(request) or is_range_page_request(request)
    return is_plain and not needs_more
