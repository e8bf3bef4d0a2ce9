"""The search iterator: batches are slices of one exact ranking at one timestamp, so no row repeats or is skipped.

With each request the client returns the previous batch's bound, which in Milvus is its worst score. A score cannot
resume within ties, so here the bound is a position in the ranking. Any proxy that gets the next request can recompute
the ranking and give the same answer.

TTL expiry is evaluated at the time of that timestamp (`pinned`). The iterator's token repeats the time, because a proxy
of an earlier release may have chosen a much older timestamp.

To avoid recomputing the ranking for every batch, a stretch of it (keys and scores only) is cached. A stretch never
splits a tie, so the next one holds the strictly worse scores. Correctness does not depend on the cache.
"""

from __future__ import annotations

import re
from functools import partial
from typing import Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.limits import MIB, TOP_K_MAX
from elanus.base.lru import LruCache
from elanus.base.process.memory_budget import MemoryBudget
from elanus.base.runtime.interfaces import Runtime
from elanus.expr.filters import template_key
from elanus.functions.rankers import MmrRanker
from elanus.functions.score_parameters import check_search_count, ranker_of
from elanus.index.contract import Floats
from elanus.index.parameters import FLOAT32_MAX
from elanus.model.columns import Column, concatenate
from elanus.model.errors import RequestError, UnsupportedError
from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.model.requests import SearchReply, SearchRequest
from elanus.model.types import ConsistencyLevel, Metric
from elanus.nodes.proxy.collection_info import AdmittedEntry, CollectionEntry
from elanus.nodes.proxy.reads.consistency import freshness
from elanus.nodes.proxy.reads.reader import Reader, query_count_of, search_reply, with_fields, with_ttl_at
from elanus.nodes.proxy.reads.reduce import merge_parts
from elanus.nodes.proxy.reads.request_size import run_by_size
from elanus.nodes.proxy.reads.rerank import check_model, rank
from elanus.nodes.proxy.reads.search_plan import SearchPlan, query_bytes, search_plan_offloaded
from elanus.nodes.proxy.shard_router import ShardRouter
from elanus.search.merging.reduce import empty_hits

WINDOW_ROWS: Final = TOP_K_MAX
"""Ranking positions fetched at once; more if that many rows tie."""
PREVIEW_SHARE: Final = 16
"""Most iterators are closed early, so small batches start with a preview: the first stretch divided by this."""
WINDOW_GROWTH: Final = 8
SCORE_TOLERANCE: Final = 1e-3
"""Two kernels may round the score of one row differently."""
CACHED_BYTES_MAX: Final = 64 * MIB
"""Total size of all cached stretches."""
_NAME: Final = re.compile("[0-9a-f]{16}-([0-9a-f]{1,11})")
"""An iterator token. The last part is its start time in hex; a longer one cannot be a valid time."""


class RankingWindow(NamedTuple):
    """The ranking at `timestamp`, from position `start` on.

    `is_last`: nothing follows. `bound`: every row up to this score is in this stretch or an earlier one; None before
    the first, and for its preview.
    """

    start: int
    keys: Column
    scores: Floats
    timestamp: int
    is_last: bool = False
    bound: float | None = None

    @property
    def end(self) -> int:
        """The position after the last row."""
        return self.start + len(self.scores)

    def cut(self, start: int, end: int) -> RankingWindow:
        """Return the part of the stretch within positions [start, end)."""
        first, last = (min(max(position - self.start, 0), len(self.scores)) for position in (start, end))
        return self._replace(
            start=self.start + first, keys=self.keys.slice(first, last), scores=self.scores[first:last]
        )


class RankingWindowCache:
    """An LRU cache of the latest stretch of each ranking."""

    def __init__(self, budget: MemoryBudget) -> None:
        self._cached: LruCache[bytes, RankingWindow] = LruCache(bytes_max=CACHED_BYTES_MAX, budget=budget)

    def before(self, key: bytes, position: int) -> RankingWindow | None:
        """Return the cached stretch, unless it starts after `position`."""
        found = self._cached.get(key)
        return None if found is None or found.start > position else found

    def keep(self, key: bytes, stretch: RankingWindow) -> None:
        """Cache a stretch, replacing the ranking's previous one."""
        self._cached.put(key, stretch, stretch.keys.nbytes + stretch.scores.nbytes)


class IteratorReader:
    """Serves the batches of search iterators."""

    def __init__(self, runtime: Runtime, reader: Reader, routes: ShardRouter) -> None:
        self._runtime = runtime
        self._reader = reader
        self._routes = routes
        self._stretches = RankingWindowCache(runtime.memory)

    async def search(self, request: SearchRequest) -> SearchReply:
        """Return the next batch and the position at which the following one starts."""
        return await self._routes.with_entry(request, partial(self.search_entry, request))

    async def search_entry(self, request: SearchRequest, entry: AdmittedEntry) -> SearchReply:
        """Like `search`, in a collection that the caller has looked up."""
        plan = await search_plan_offloaded(self._reader.compute, entry, request)
        if query_count_of(request) != 1:
            raise RequestError("search_iterator_v2 does not support processing multiple vectors simultaneously")
        assert plan.iterator is not None
        fresh = freshness(request.consistency, entry, is_iterator=True)
        ranker, score = None, request.function_score
        if score is not None:
            ranker = await run_by_size(
                self._reader.compute, score, ranker_of, score, entry.schema, 1, plan.time_form.zone
            )
            if isinstance(ranker, MmrRanker):
                raise UnsupportedError("the mmr reranker in a search iterator")
            check_search_count(ranker, 1)
            check_model(entry, ranker)
        begin = plan.iterator.position
        time_ms = self._runtime.clock.now_ms() if entry.pin is None else entry.pin.time_ms
        name = plan.iterator.token or f"{self._runtime.random.token()}-{time_ms:x}"
        begun_ms = start_time_ms(name) or time_ms
        if request.ids is not None:
            request, positions = await self._reader.with_stored_vectors(entry, request, plan, fresh, begun_ms)
            if not len(positions):
                return self._reply(entry, plan, empty_hits(1), name, begin)
        looked_at = () if ranker is None else (ranker.input_field_id,)
        read = with_fields(entry, await self._reader.search_read(entry, request, plan, fresh), looked_at)
        read = with_ttl_at(entry, read, begun_ms)
        end = page_end(begin, plan.limit)
        identity = _identity(entry, request, read.living_at_us)
        found = await self._ranking_window(entry, plan, read, identity, begin, end)
        hits = await self._with_fields(entry, plan, read, found)
        if ranker is not None:
            hits = await rank(entry, self._reader.compute, [hits], [Metric(plan.metric)], ranker)
        return self._reply(entry, plan, hits, name, end if len(found.scores) else begin)

    async def _ranking_window(
        self, entry: AdmittedEntry, plan: SearchPlan, read: ShardRead, identity: bytes, begin: int, end: int
    ) -> RankingWindow:
        """Return positions [begin, end) of the ranking, or fewer at its end."""
        known = self._stretches.before(_at(identity, read.at_timestamp), begin)
        if known is None and 2 * end <= WINDOW_ROWS // PREVIEW_SHARE:
            known = (await self._search_window(entry, plan, read, None, WINDOW_ROWS // PREVIEW_SHARE))._replace(
                bound=None
            )
        known = known or RankingWindow(0, empty_hits(1).keys, np.empty(0, np.float32), read.at_timestamp)
        while known.end < end and not known.is_last:
            more = await self._following(entry, plan, _pin(read, known.timestamp), known.bound)
            window = known.cut(0, 0) if known.bound is None else known.cut(begin, end)
            joined = concatenate([window.keys, more.keys]) if len(window.scores) else more.keys
            known = more._replace(start=window.start, keys=joined, scores=np.concatenate([window.scores, more.scores]))
        self._stretches.keep(_at(identity, known.timestamp), known)
        return known.cut(begin, end)

    async def _following(
        self, entry: AdmittedEntry, plan: SearchPlan, read: ShardRead, bound: float | None
    ) -> RankingWindow:
        """Fetch the rows strictly worse than `bound`, best first, without splitting a tie."""
        count = WINDOW_ROWS
        while True:
            window = await self._search_window(entry, plan, read, bound, count)
            if window.is_last or len(window.scores):
                return window
            count *= WINDOW_GROWTH
            read = _pin(read, window.timestamp)

    async def _search_window(
        self, entry: AdmittedEntry, plan: SearchPlan, read: ShardRead, bound: float | None, count: int
    ) -> RankingWindow:
        """Search for `count` rows strictly worse than `bound`. If more may follow, drop the last tie."""
        assert read.vector is not None
        radius, inner = beyond(plan, bound)
        vector = msgspec.structs.replace(read.vector, k=count, radius=radius, range_filter=inner)
        window_read = msgspec.structs.replace(read, vector=vector, limit=count, output_field_ids=())
        hits = (await self._reader.search_shards(entry, [window_read], one_timestamp=True))[0]
        window = RankingWindow(0, hits.keys, hits.scores, hits.read_timestamp, len(hits.scores) < count, bound)
        if window.is_last:
            return window
        window = window.cut(0, int((hits.scores != hits.scores[-1]).sum()))
        return window._replace(bound=float(window.scores[-1])) if len(window.scores) else window

    async def _with_fields(self, entry: AdmittedEntry, plan: SearchPlan, read: ShardRead, found: RankingWindow) -> Hits:
        """Return the rows as hits with their output fields, which stretches do not store."""
        hits = Hits(
            counts=np.array([len(found.scores)]),
            keys=found.keys,
            scores=found.scores,
            read_timestamp=found.timestamp,
        )
        # Only the shards know whether a cached row has left the retention period.
        is_retained = found.timestamp >= read.retained_from
        if not len(found.scores) or (is_retained and not read.output_field_ids):
            return hits
        values = found.keys.values
        listed = values.tolist() if isinstance(values, np.ndarray) else values.to_pylist()
        query = msgspec.structs.replace(
            _pin(read, found.timestamp),
            vector=None,
            filter=f"{entry.primary.name} in {{elanus_keys}}",
            templates={"elanus_keys": listed},
            limit=-1,
        )
        counting = msgspec.structs.replace(query, count_only=True, output_field_ids=())
        row_count = merge_parts(await self._reader.query_shards(entry.shards, counting), counting).row_count
        rows: Hits | QueryResult
        if row_count > len(set(listed)):
            rows = await self._search_keys(entry, plan, read, query, row_count, float(found.scores[0]))
        else:
            rows = merge_parts(await self._reader.query_shards(entry.shards, query), query)
        fetched = [] if rows.keys is None else rows.keys.values.tolist()
        keys = pa.array(listed)
        positions = pc.index_in(keys, value_set=pa.array(fetched, keys.type))
        if positions.null_count:
            raise RequestError(
                "rows of this iterator are gone: their partition was released, dropped or emptied; begin it again"
            )
        order = np.asarray(positions, np.int64)
        return msgspec.structs.replace(
            hits, fields={field_id: column.take(order) for field_id, column in rows.fields.items()}
        )

    async def _search_keys(
        self, entry: AdmittedEntry, plan: SearchPlan, read: ShardRead, query: ShardRead, row_count: int, best: float
    ) -> Hits:
        """Repeat the search among a query's rows, which share keys. The query would return the newest, not the ranked.

        Rows that beat the batch's `best` score belong to earlier batches.
        """
        assert read.vector is not None
        margin = SCORE_TOLERANCE * max(1.0, abs(best))
        radius, inner = beyond(plan, best + margin if plan.larger_is_better else best - margin)
        search = msgspec.structs.replace(
            query,
            vector=msgspec.structs.replace(read.vector, k=row_count, radius=radius, range_filter=inner),
            filter=f"{query.filter} and ({read.filter})" if read.filter.strip() else query.filter,
            templates=read.templates | query.templates,
            limit=row_count,
        )
        return (await self._reader.search_shards(entry, [search]))[0]

    @staticmethod
    def _reply(entry: CollectionEntry, plan: SearchPlan, hits: Hits, name: str, position: int) -> SearchReply:
        reply = search_reply(entry, plan, hits)
        return msgspec.structs.replace(reply, iterator_token=name, iterator_last_bound=float(position))


def is_page_request(request: SearchRequest) -> bool:
    """Return whether this is a server-side (v2) iterator request. Legacy clients iterate with range searches."""
    return request.params.get("search_iter_v2", "").lower() == "true"


def page_end(begin: int, size: int) -> int:
    """Return a batch's end position, rounded up to a float32, the type in which clients store it.

    Beyond 16 million rows, this makes a batch a few rows longer.
    """
    end = np.float32(begin + size)
    return int(end if int(end) >= begin + size else np.nextafter(end, np.float32(np.inf)))


def beyond(plan: SearchPlan, bound: float | None) -> tuple[float | None, float | None]:
    """Return the request's radius and range filter, narrowed to scores worse than `bound`."""
    radius, near = plan.radius, plan.range_filter
    if bound is None:
        return radius, near
    following = float(np.nextafter(np.float32(bound), np.float32(-np.inf if plan.larger_is_better else np.inf)))
    if plan.larger_is_better:
        return (-FLOAT32_MAX if radius is None else radius), (following if near is None else min(near, following))
    return (FLOAT32_MAX if radius is None else radius), (following if near is None else max(near, following))


def start_time_ms(name: str) -> int:
    """Return the iterator's start time in Unix milliseconds, or 0 if another release issued the token."""
    found = _NAME.fullmatch(name)
    return 0 if found is None else int(found.group(1), 16)


def _pin(read: ShardRead, timestamp: int) -> ShardRead:
    """Return the read pinned to `timestamp`, or unchanged if that is 0."""
    if not timestamp:
        return read
    return msgspec.structs.replace(
        read,
        level=ConsistencyLevel.CUSTOMIZED,
        guarantee_timestamp=timestamp,
        at_timestamp=timestamp,
    )


_PAGE_KEYS: Final = ("search_iter_id", "search_iter_last_bound", "search_iter_batch_size", "topk", "limit")
"""Parameters that select the batch but do not affect the ranking."""


def _identity(entry: CollectionEntry, request: SearchRequest, living_at_us: int) -> bytes:
    """Return a key that, together with the read timestamp, identifies an iterator's ranking."""
    params = {key: value for key, value in request.params.items() if key not in _PAGE_KEYS}
    where = (entry.collection_id, entry.schema.version, request.partitions, living_at_us)
    identity = (sorted(params.items()), request.filter, entry.guard and entry.guard.visible)
    return msgspec.msgpack.encode((where, identity, template_key(request.templates), query_bytes(request)))


def _at(identity: bytes, timestamp: int) -> bytes:
    return identity + timestamp.to_bytes(8)
