"""Pages of a search iterator: cuts of one exact ranking of all rows at one moment, so that none comes twice or never.

A client sends back with each page what the one before said of where to go on: a number, for Milvus the worst score.
That tells nothing of rows that score the same, so here it is a place in the ranking. Whoever gets the next page, this
proxy or another one, can make the ranking again and answer alike.

Which rows have outlived their time is settled when an iterator begins. Its name tells every proxy when that was: the
moment that the rows are of may lie long before, where nobody has written since.

To make the ranking for every page would be a waste: a stretch of it, keys and scores alone, is kept for the pages that
follow. A stretch ends where a score ends, and the next one holds what is strictly worse. Nothing depends on its being
there.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from typing import Final, NamedTuple

import msgspec
import numpy as np

from elanus.base.limits import MIB, TOP_K_MAX
from elanus.base.runtime.interfaces import Runtime
from elanus.expr.filters import template_key
from elanus.functions.score_parameters import check_search_count, ranker_of
from elanus.index.contract import Floats
from elanus.index.parameters import FLOAT32_MAX
from elanus.model.columns import Column, concatenate
from elanus.model.errors import RequestError
from elanus.model.reads import Hits, ShardRead
from elanus.model.requests import SearchReply, SearchRequest
from elanus.model.timestamp import physical_ms
from elanus.model.types import ConsistencyLevel, Metric
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.consistency import freshness
from elanus.nodes.proxy.reads.reader import Reader, query_count_of, search_reply, settled, with_fields
from elanus.nodes.proxy.reads.reduce import merge_parts
from elanus.nodes.proxy.reads.rerank import check_model, ranked
from elanus.nodes.proxy.reads.search_plan import SearchPlan, query_bytes, search_plan
from elanus.nodes.proxy.shard_router import Routes
from elanus.search.merging.reduce import empty_hits, key_ranks

STRETCH_ROWS: Final = TOP_K_MAX
"""Places of a ranking that are asked for at once; more where that many rows score the same."""
STRETCH_GROWTH: Final = 8
KEPT_BYTES_MAX: Final = 64 * MIB
"""Of all stretches that are kept."""
_NAME: Final = re.compile("[0-9a-f]{16}-([0-9a-f]{1,11})")
"""Of an iterator: the last part is when it began, which a longer one could not be."""


class Stretch(NamedTuple):
    """Places from `start` on of a ranking at `timestamp`. `is_last`: nothing follows. `bound`: the score up to which
    every row is in it, or before it; None before the first one."""

    start: int
    keys: Column
    scores: Floats
    timestamp: int
    is_last: bool = False
    bound: float | None = None

    @property
    def end(self) -> int:
        """The place after the last one."""
        return self.start + len(self.scores)

    def cut(self, start: int, end: int) -> Stretch:
        """Those of these places that are in it."""
        first, last = (min(max(place - self.start, 0), len(self.scores)) for place in (start, end))
        return self._replace(
            start=self.start + first, keys=self.keys.slice(first, last), scores=self.scores[first:last]
        )


class Stretches:
    """The stretch last asked for of each ranking, the oldest out first."""

    def __init__(self) -> None:
        self._kept: OrderedDict[bytes, Stretch] = OrderedDict()
        self._bytes = 0

    def before(self, key: bytes, place: int) -> Stretch | None:
        """The one kept, unless it begins behind the place."""
        found = self._kept.get(key)
        return None if found is None or found.start > place else found

    def keep(self, key: bytes, stretch: Stretch) -> None:
        """From now on this one."""
        old = self._kept.pop(key, None)
        self._bytes += _size(stretch) - (0 if old is None else _size(old))
        self._kept[key] = stretch
        while self._bytes > KEPT_BYTES_MAX:
            self._bytes -= _size(self._kept.popitem(last=False)[1])


def _size(stretch: Stretch) -> int:
    return stretch.keys.nbytes + stretch.scores.nbytes


class PageReader:
    """Answers searches that ask for a page."""

    def __init__(self, runtime: Runtime, reader: Reader, routes: Routes) -> None:
        self._runtime = runtime
        self._reader = reader
        self._routes = routes
        self._stretches = Stretches()

    async def search(self, request: SearchRequest) -> SearchReply:
        """The page, and where the next one begins."""
        return await self._routes.with_entry(request, lambda entry: self._search(entry, request))

    async def _search(self, entry: CollectionEntry, request: SearchRequest) -> SearchReply:
        plan = search_plan(entry, request)
        if query_count_of(request) != 1:
            raise RequestError("search_iterator_v2 does not support processing multiple vectors simultaneously")
        assert plan.iterator is not None
        fresh = freshness(request.consistency, entry, is_iterator=True)
        ranker = None
        if request.function_score is not None:
            ranker = ranker_of(request.function_score, entry.schema, 1)
            check_search_count(ranker, 1)
            check_model(entry, ranker)
        begin, name = plan.iterator.place, plan.iterator.token or self._new_name()
        begun_ms = begun_at(name) or physical_ms(fresh.at_timestamp) or self._runtime.clock.now_ms()
        if request.ids is not None:
            request, places = await self._reader.with_stored_vectors(entry, request, plan, fresh, begun_ms)
            if not len(places):
                return self._reply(entry, plan, empty_hits(1), name, begin)
            # The pages that follow look for the vector at the moment of this one.
            fresh = freshness(request.consistency, entry, is_iterator=True)
        looked_at = () if ranker is None else (ranker.input_field_id,)
        read = with_fields(entry, await self._reader.search_read(entry, request, plan, fresh), looked_at)
        read = settled(entry, read, begun_ms)
        end = page_end(begin, plan.limit)
        identity = _identity(entry, request, read.living_at_us)
        found = await self._places(entry, plan, read, identity, begin, end)
        hits = await self._with_fields(entry, read, found)
        if ranker is not None:
            hits = await ranked(entry, self._reader.compute, [hits], [Metric(plan.metric)], ranker)
        return self._reply(entry, plan, hits, name, end if len(found.scores) else begin)

    def _new_name(self) -> str:
        return f"{self._runtime.random.token()}-{self._runtime.clock.now_ms():x}"

    async def _places(
        self, entry: CollectionEntry, plan: SearchPlan, read: ShardRead, identity: bytes, begin: int, end: int
    ) -> Stretch:
        """The places [begin, end) of the ranking, as many as it has."""
        known = self._stretches.before(_at(identity, read.at_timestamp), begin)
        known = known or Stretch(0, empty_hits(1).keys, np.empty(0, np.float32), read.at_timestamp)
        while known.end < end and not known.is_last:
            more = await self._following(entry, plan, _pinned(read, known.timestamp), known.bound)
            kept = known.cut(begin, end)
            joined = concatenate([kept.keys, more.keys]) if len(kept.scores) else more.keys
            known = more._replace(start=kept.start, keys=joined, scores=np.concatenate([kept.scores, more.scores]))
        self._stretches.keep(_at(identity, known.timestamp), known)
        return known.cut(begin, end)

    async def _following(
        self, entry: CollectionEntry, plan: SearchPlan, read: ShardRead, bound: float | None
    ) -> Stretch:
        """What is strictly worse than `bound`, best first, up to where a score ends."""
        assert read.vector is not None
        radius, inner = beyond(plan, bound)
        count = STRETCH_ROWS
        while True:
            vector = msgspec.structs.replace(read.vector, k=count, radius=radius, range_filter=inner)
            asked = msgspec.structs.replace(read, vector=vector, limit=count, output_field_ids=())
            hits = (await self._reader.searched(entry, [asked], one_moment=True))[0]
            found = Stretch(0, hits.keys, hits.scores, hits.read_timestamp, is_last=True, bound=bound)
            if len(hits.scores) < count:
                return found
            whole = int((hits.scores != hits.scores[-1]).sum())
            if whole:
                return found.cut(0, whole)._replace(is_last=False, bound=float(hits.scores[whole - 1]))
            count *= STRETCH_GROWTH
            read = _pinned(read, hits.read_timestamp)

    async def _with_fields(self, entry: CollectionEntry, read: ShardRead, found: Stretch) -> Hits:
        """The rows as hits with the fields that are asked for, which stretches do without."""
        hits = Hits(
            counts=np.array([len(found.scores)]),
            keys=found.keys,
            scores=found.scores,
            read_timestamp=found.timestamp,
        )
        if not len(found.scores) or not read.output_field_ids:
            return hits
        values = found.keys.values
        listed = values.tolist() if isinstance(values, np.ndarray) else values.to_pylist()
        query = msgspec.structs.replace(
            _pinned(read, found.timestamp),
            vector=None,
            filter=f"{entry.primary.name} in {{ids}}",
            templates={"ids": listed},
            limit=-1,
        )
        rows = merge_parts(await self._reader.query_shards(entry.shards, query), query)
        if rows.row_count != len(listed):
            raise RequestError(
                "rows of this iterator are gone: their partition was released, dropped or emptied; begin it again"
            )
        row_of_key = np.argsort(np.argsort(key_ranks(values)))
        return msgspec.structs.replace(
            hits, fields={field_id: column.take(row_of_key) for field_id, column in rows.fields.items()}
        )

    @staticmethod
    def _reply(entry: CollectionEntry, plan: SearchPlan, hits: Hits, name: str, place: int) -> SearchReply:
        reply = search_reply(entry, plan, hits)
        return msgspec.structs.replace(reply, iterator_token=name, iterator_last_bound=float(place))


def asks_for_page(request: SearchRequest) -> bool:
    """Whether this is a page of an iterator that the server pages; older clients page by ranges."""
    return request.params.get("search_iter_v2", "").lower() == "true"


def page_end(begin: int, size: int) -> int:
    """Where a page of that size ends. Clients keep the place as a float32: beyond 16 million places, which that cannot
    tell apart one by one, a page is a few rows longer."""
    end = np.float32(begin + size)
    return int(end if int(end) >= begin + size else np.nextafter(end, np.float32(np.inf)))


def beyond(plan: SearchPlan, bound: float | None) -> tuple[float | None, float | None]:
    """Radius and range filter of the search: the request's own, narrowed to what is worse than `bound`."""
    radius, near = plan.radius, plan.range_filter
    if bound is None:
        return radius, near
    following = float(np.nextafter(np.float32(bound), np.float32(-np.inf if plan.larger_is_better else np.inf)))
    if plan.larger_is_better:
        return (-FLOAT32_MAX if radius is None else radius), (following if near is None else min(near, following))
    return (FLOAT32_MAX if radius is None else radius), (following if near is None else max(near, following))


def begun_at(name: str) -> int:
    """When an iterator of that name began, in unix milliseconds; 0 where another release has named it."""
    found = _NAME.fullmatch(name)
    return 0 if found is None else int(found.group(1), 16)


def _pinned(read: ShardRead, timestamp: int) -> ShardRead:
    """The read at that moment; as it is without one."""
    if not timestamp:
        return read
    return msgspec.structs.replace(
        read,
        level=ConsistencyLevel.CUSTOMIZED,
        guarantee_timestamp=timestamp,
        at_timestamp=timestamp,
    )


_PAGE_KEYS: Final = ("search_iter_id", "search_iter_last_bound", "search_iter_batch_size", "topk", "limit")
"""Parameters that say which page, and not of what."""


def _identity(entry: CollectionEntry, request: SearchRequest, living_at_us: int) -> bytes:
    """The same for all pages of an iterator, but for their moment, and for no others."""
    params = {key: value for key, value in request.params.items() if key not in _PAGE_KEYS}
    where = (entry.collection_id, entry.schema.version, request.partitions, living_at_us)
    asked = (sorted(params.items()), request.filter)
    return msgspec.msgpack.encode((where, asked, template_key(request.templates), query_bytes(request)))


def _at(identity: bytes, timestamp: int) -> bytes:
    return identity + timestamp.to_bytes(8)
