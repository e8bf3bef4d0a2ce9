"""Answers small reads without awaiting, if the collection's streaming node is in this process.

A search for one vector and a query by keys run as bound plans (`nodes.protocols.bound_reads`), so the proxy builds the
shard read only when a shard has to bind it. Other small queries run their whole plan inline.
"""

from __future__ import annotations

from functools import partial
from operator import itemgetter
from typing import Any, Final

from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.expr.filters import parsing_us, template_key
from elanus.expr.key_lists import parse_key_list
from elanus.model.columns import Column
from elanus.model.history import AS_OF_PARAMETER
from elanus.model.reads import QueryResult, ShardRead
from elanus.model.recall import TARGET_RECALL
from elanus.model.requests import QueryReply, QueryRequest, SearchReply, SearchRequest
from elanus.model.statements import PlainRows
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.protocols.bound_reads import BoundRead, BoundResult
from elanus.nodes.protocols.contracts import ShardRoute
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.consistency import freshness
from elanus.nodes.proxy.reads.query_plan import QueryPlan, query_plan
from elanus.nodes.proxy.reads.query_reply import query_reply
from elanus.nodes.proxy.reads.reader import Reader, hits_of, owners_of, page_reply, queried_shards
from elanus.nodes.proxy.reads.search_plan import SearchPlan, checked_queries, is_plain_search, search_plan
from elanus.nodes.proxy.reads.shards import read_of_shard
from elanus.nodes.proxy.shard_router import ShardRouter
from elanus.search.sizing import SMALL_ROWS

TEMPLATE_BYTES_MAX: Final = 4096
"""A search whose template values are larger is bound again on each call, since a cached plan holds them."""
_STRONG: Final = ConsistencyLevel.STRONG
_FLOAT_VECTOR: Final = DataType.FLOAT_VECTOR
_SCORE: Final = itemgetter(0)
_KEY: Final = itemgetter(1)


class InlineReader:
    """Each read returns what `Reader` would, or None; or it raises an error, which may be due to a stale entry.

    With `as_rows`, a result of numbers and strings is returned as `PlainRows`.
    """

    def __init__(self, reader: Reader, routes: ShardRouter) -> None:
        self._reader = reader
        self._recall = reader.recall
        self._routes = routes

    def search(self, request: SearchRequest, entry: CollectionEntry, as_rows: bool) -> SearchReply | PlainRows | None:
        """Search for one float vector."""
        read_bound = getattr(self._routes.node(entry.shards[0]), "read_bound", None)
        level, timestamp, _ = freshness(request.consistency, entry)
        if read_bound is None or level is _STRONG or request.query_type is not _FLOAT_VECTOR:
            return None
        if request.filter and parsing_us(request.filter, request.templates) > INLINE_US_MAX:
            return None
        plan = search_plan(entry, request)
        if plan.field.data_type is not _FLOAT_VECTOR or not is_plain_search(plan, request):
            return None
        queries = checked_queries(plan, request)
        templates = template_key(request.templates) if request.templates else b""
        varies = entry.has_ttl or self._recall.has_shortfall or TARGET_RECALL in plan.vector.params
        key = (
            None if varies or len(templates) > TEMPLATE_BYTES_MAX else (entry, plan.identity, request.filter, templates)
        )
        as_rows = as_rows and plan.row_names is not None
        plan_read = partial(self._plan_search, entry, request, plan)
        result = read_bound(BoundRead(entry.shards, key, queries, level, timestamp, plan_read, as_rows))
        if result is None:
            return None
        self._recall.offer(entry, result.read, queries)
        keys, scores = list(map(_KEY, result.found)), list(map(_SCORE, result.found))
        if as_rows:
            return PlainRows(result.read_timestamp, plan.row_names, result.fields, entry.primary.name, keys, scores)
        hits = hits_of(entry, keys, scores, result.fields or {}, result)
        return page_reply(entry, plan, hits) if keys or not plan.order else None

    def _plan_search(
        self, entry: CollectionEntry, request: SearchRequest, plan: SearchPlan, shard: ShardRoute
    ) -> ShardRead:
        return read_of_shard(self._reader.short_search_read(entry, request, plan), shard)

    def query(self, request: QueryRequest, entry: CollectionEntry, as_rows: bool) -> QueryReply | PlainRows | None:
        """Query by keys, or else for few rows."""
        node: Any = self._routes.node(entry.shards[0])
        level, timestamp, _ = freshness(request.consistency, entry)
        if not hasattr(node, "read_bound") or level is _STRONG or AS_OF_PARAMETER in request.params:
            return None
        if parsing_us(request.filter, request.templates) > INLINE_US_MAX:
            return None
        plan = query_plan(entry, request)
        keys = parse_key_list(request.filter, entry.primary, request.templates) if plan.is_lookup else None
        if keys is not None and len(keys) <= SMALL_ROWS:
            key = None if entry.has_ttl else (entry, plan.identity, request.partitions)
            as_rows = as_rows and plan.row_names is not None
            plan_read = partial(self._plan_query, entry, request, plan)
            owners = entry.shards if len(entry.shards) == 1 else owners_of(entry, Column(keys))
            result = node.read_bound(BoundRead(owners, key, keys, level, timestamp, plan_read, as_rows))
            if result is not None and as_rows:
                return PlainRows(result.read_timestamp, plan.row_names, result.fields)
            if result is not None:
                return _lookup_reply(entry, plan, result)
        if plan.is_iterator:
            return None
        read, bound = self._reader.short_query_read(entry, request, plan)
        shards = queried_shards(entry, bound)
        if len(shards) > 1 or (read.limit > SMALL_ROWS and bound.keys is None):
            return None  # The work on one shard would be in vain if another had to be awaited.
        found = node.read_inline(read_of_shard(read, shards[0]))
        return None if found is None else query_reply(entry, plan, read, [found])

    def _plan_query(
        self, entry: CollectionEntry, request: QueryRequest, plan: QueryPlan, shard: ShardRoute
    ) -> ShardRead:
        return read_of_shard(self._reader.short_query_read(entry, request, plan)[0], shard)


def _lookup_reply(entry: CollectionEntry, plan: QueryPlan, result: BoundResult) -> QueryReply:
    found = QueryResult(row_count=len(result.found), fields=result.fields or {}, read_timestamp=result.read_timestamp)
    return query_reply(entry, plan, result.read, [found])
