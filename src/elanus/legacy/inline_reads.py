"""The synchronous entries of reads in release 0.2.0. An adapter for a method takes `self` first.

Their contract lets each decline, after which the caller awaits the read. Those that can start today's reader do so.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import pyarrow as pa

from elanus.base.errors import ElanusError
from elanus.base.lru import LruCache
from elanus.base.runtime.offload import LoopBudget
from elanus.expr import Filter
from elanus.legacy.declined_reads import DECLINED
from elanus.legacy.plain_search import is_plain_search
from elanus.model.channel import pchannel_of
from elanus.model.columns import STRING, Column
from elanus.model.history import AS_OF_PARAMETER
from elanus.model.reads import Hits, ShardRead
from elanus.model.requests import QueryRequest, SearchRequest
from elanus.model.types import DataType
from elanus.nodes.protocols.reads import SegmentRead
from elanus.nodes.proxy.collection_info import AdmittedEntry, CollectionEntry
from elanus.nodes.proxy.reads.consistency import freshness
from elanus.nodes.proxy.reads.filters import checked_filter
from elanus.nodes.proxy.reads.query_plan import QueryPlan, query_plan
from elanus.nodes.proxy.reads.query_reply import query_reply
from elanus.nodes.proxy.reads.reader import Reader, check_loaded, page_reply, queried_shards, searched_partitions
from elanus.nodes.proxy.reads.reduce import reduce_hits
from elanus.nodes.proxy.reads.search_plan import SearchPlan, checked_queries, search_plan
from elanus.nodes.proxy.reads.shards import read_of_shard
from elanus.nodes.proxy.row_security import action_of
from elanus.nodes.streaming import shard_plan, shard_reader
from elanus.nodes.streaming.query_batching import UNBATCHED
from elanus.search.pending import PendingRead

if TYPE_CHECKING:
    from elanus.link.dispatch import CallDispatcher
    from elanus.nodes.proxy.proxy import Proxy
    from elanus.nodes.proxy.reads.dispatch import ReadDispatcher
    from elanus.nodes.proxy.reads.shards import ShardFanOut
    from elanus.nodes.proxy.row_security import RowSecurity
    from elanus.nodes.proxy.shard_router import ShardRouter
    from elanus.nodes.streaming.delegator import Delegator
    from elanus.nodes.streaming.node import StreamingNode
    from elanus.nodes.streaming.query_batching import QueryNodeCaller
    from elanus.wire.auth.authorize import AccessGate


def decline(self: object, *arguments: Any, **keywords: Any) -> None:
    """Return None: the caller awaits the read."""


async def decline_prepared(self: ShardFanOut, shards: Any, read: ShardRead, argument: Any) -> None:
    """Return None: the caller sends the whole read."""


def inline_of(self: CallDispatcher, offered: Any) -> list[None]:
    """Return no inline handler for any method: a transport awaits them all."""
    return [None] * len(self.of(offered))


# --- the proxy --------------------------------------------------------------------------------------------------------
def epoch(self: AccessGate) -> object:
    return self._known.rights(), self._known.names_version  # type: ignore[attr-defined]  # an alias of the proxy


def read_at_proxy(self: Proxy, quota: Any, request: Any, as_rows: bool = True) -> Any:
    if self._reads is None or not self._admission.is_free(quota, request):
        return None
    return dispatch_read(self._reads, request, as_rows)


def dispatch_read(self: ReadDispatcher, request: Any, as_rows: bool = False) -> Any:
    entry = self._cache.peek(request)
    reader = InlineReader(self._reader, self._routes)
    try:
        if entry is not None and entry.is_protected:
            entry = restrict_route(self._routes, entry, request)
        if entry is None:
            return None
        if isinstance(request, SearchRequest):
            return reader.search(request, entry, as_rows)
        return reader.query(request, entry, as_rows)
    except ElanusError:
        return None  # The awaited read meets the same error, and knows whether to retry.


@dataclass
class InlineReader:
    """Returns the reply to a plain read whose shards need not wait, and otherwise None."""

    reader: Reader
    routes: Any

    def search(self, request: SearchRequest, entry: CollectionEntry, as_rows: bool) -> Any:
        plan = search_plan(entry, request)
        if request.query_type is not DataType.FLOAT_VECTOR or not is_plain_search(plan, request):
            return None
        read = short_search_read(self.reader, entry, request, plan)
        assert read.vector is not None
        parts = self._read(entry.shards, read)
        return parts and page_reply(entry, plan, reduce_hits(parts, read.vector))

    def query(self, request: QueryRequest, entry: CollectionEntry, as_rows: bool) -> Any:
        plan = query_plan(entry, request)
        if plan.is_iterator or AS_OF_PARAMETER in request.params:
            return None
        read, filter_ = short_query_read(self.reader, entry, request, plan)
        parts = self._read(queried_shards(entry, filter_), read)
        return parts and query_reply(entry, plan, read, parts)

    def _read(self, shards: Any, read: ShardRead) -> list[Any] | None:
        parts = []
        for shard in shards:
            node = self.routes.node(shard)
            part = node.read_inline(read_of_shard(read, shard)) if hasattr(node, "read_inline") else None
            if part is None:
                return None
            parts.append(part)
        return parts


def restrict_route(self: ShardRouter, entry: CollectionEntry, request: Any) -> Any:
    return None if self._row_security is None else restrict_rows(self._row_security, entry, request)


def restrict_rows(self: RowSecurity, entry: CollectionEntry, request: Any) -> Any:
    principal = self._principals.get((entry.collection_id, "" if request.skip_rls else request.principal))
    if principal is None or not self._keep_lease():
        return None
    return principal.view(entry, request, action_of(request))


def with_ttl_now(self: Reader, entry: CollectionEntry, read: ShardRead) -> ShardRead:
    now_ms = self._runtime.clock.now_ms()
    return msgspec.structs.replace(read, expire_before=entry.expire_before(now_ms), expiry=entry.expiry(now_ms))


def short_search_read(self: Reader, entry: CollectionEntry, request: SearchRequest, plan: SearchPlan) -> ShardRead:
    """Like `search_read`, for a search of vectors whose filter is short."""
    bound = None
    if request.filter:
        bound = checked_filter(entry, request.filter, request.templates, zone=plan.read.timezone)
    partition_ids, fresh = searched_partitions(entry, plan, bound), freshness(request.consistency, entry)
    return self._complete_search(
        AdmittedEntry(entry), request, plan, fresh, partition_ids, checked_queries(plan, request)
    )


def short_query_read(
    self: Reader, entry: CollectionEntry, request: QueryRequest, plan: QueryPlan
) -> tuple[ShardRead, Filter]:
    """Like `query_read`, for a short filter."""
    check_loaded(entry, request)
    bound = checked_filter(entry, request.filter, request.templates, zone=plan.time_form.zone)
    return self._complete_query(entry, request, plan, bound), bound


def hits_of(
    entry: CollectionEntry,
    keys: list[Any],
    scores: list[float],
    fields: dict[int, Column],
    of: Any,
) -> Hits:
    """Return the result of a bound search as the hits of one query."""
    return Hits(
        counts=np.array([len(keys)]),
        keys=Column(pa.array(keys, STRING) if entry.primary.data_type.is_string else np.array(keys, np.int64)),
        scores=np.array(scores, np.float32),
        fields=fields,
        read_timestamp=of.read_timestamp,
        searched_row_count=of.searched_row_count,
    )


# --- streaming and query nodes ----------------------------------------------------------------------------------------
def read_at_node(self: StreamingNode, read: ShardRead) -> Any:
    owned = self._channels.get(pchannel_of(read.vchannel))
    if owned is None or read.profiled or must_wait(owned.delegator, read):
        return None
    return read_at_delegator(owned.delegator, read, LoopBudget(self._execution.inline_us_max))


def must_wait(self: Delegator, read: ShardRead) -> bool:
    shard = self._channel.shards.get(read.vchannel)
    return shard is None or self.is_behind(shard, read.level, max(read.guarantee_timestamp, read.at_timestamp))


def read_at_delegator(self: Delegator, read: ShardRead, budget: LoopBudget) -> Any:
    shard = self._channel.shards.get(read.vchannel)
    if shard is None or read.schema_version != shard.schema.version:
        return None
    started = self._start_reader(shard_reader.ShardReader(self.services, shard, read, budget, UNBATCHED), 1)
    return None if isinstance(started, PendingRead) else started


def plan_shard(shard: Any, view: Any, read: ShardRead, filter_: Filter) -> shard_plan.ShardPlan:
    candidates = shard_plan.prune_segments(shard, view, read, filter_)
    needed = view.manifest.segments if candidates is None else candidates
    return shard_plan.ShardPlan(view, needed, shard_plan.visibility_of(shard, view, read, 0))


def before(self: QueryNodeCaller, growing: Callable[..., Any]) -> Callable[..., Any]:
    """Return `growing` itself: growing rows no longer wait for the calls to query nodes."""
    return growing


def count_inline(searched_count: int, pruned_count: int) -> None:
    _count_read("inline", searched_count, pruned_count)


def count_prepared(searched_count: int, pruned_count: int) -> None:
    _count_read("awaited", searched_count, pruned_count)


def _count_read(driver: str, searched_count: int, pruned_count: int) -> None:
    shard_reader.SHARD_READS.of(driver).inc()
    shard_reader.SEARCHED_SEGMENTS.inc(searched_count)
    shard_reader.PRUNED_SEGMENTS.inc(pruned_count)


segment_ratio = property(
    lambda self: self.services.segment_ratio, lambda self, ratio: setattr(self.services, "segment_ratio", ratio)
)
bound_plans = property(lambda self: LruCache() if self.view is None else self.view.plans)
awaited_turns = property(lambda self: 0, lambda self, turns: None)


class InlinePlan(msgspec.Struct, frozen=True):
    """The plans of a shard's sealed and growing segments, by the name of their stage."""

    shard_plan: Any
    parts: list[tuple[str, Any]]
    sealed_count: int
    growing_row_count: int
    is_pruned: bool
    timestamp: int


class RemotePart(msgspec.Struct, frozen=True):
    """A read that each of these query nodes can serve."""

    node_ids: tuple[int, ...]
    request: SegmentRead
    send_deletes: dict[int, Any]


@dataclass
class BoundReader:
    """Declines every read."""

    channels: Any
    execution: Any

    read = decline


@dataclass
class PreparedShardReader:
    """Declines every read."""

    channels: Any
    execution: Any
    nodes: Any
    replicas: Any

    async def read(self, data: bytes) -> bytes:
        return DECLINED


@dataclass
class PreparedSegmentReader:
    """Declines every read."""

    runtime: Any
    execution: Any
    plan_read: Any

    def forget_plans(self) -> None:
        """Do nothing: it holds no plans."""

    def inline(self, data: bytes) -> bytes:
        return DECLINED

    async def __call__(self, data: bytes) -> bytes:
        return DECLINED
