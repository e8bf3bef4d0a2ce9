"""Pages of a search iterator as older clients ask for them: as range searches.

For each page such a client searches a range of distances that begins where the last page ended. It guesses the range's
outer bound, and ends the iteration after twenty guesses without a full page. So it can miss rows that lie much farther
away than the others. The server knows better: the next page is simply the nearest rows beyond the inner bound. So it
ignores the outer bound, unless the user has set one.

It can tell by the first page, which has an outer bound only if the user set it. Later pages carry the timestamp of the
first one, by which the proxy finds what it noted then. A proxy that did not answer the first page searches the range as
it is asked for.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from hashlib import blake2b
from typing import Any, Final

import msgspec

from elanus.index.parameters import FLOAT32_MAX
from elanus.model.requests import SearchReply, SearchRequest
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.consistency import freshness
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.reads.search_plan import iterates, query_bytes, search_plan
from elanus.nodes.proxy.shard_router import Routes

KEPT_MAX: Final = 4096
"""Iterators of which it is known whether they have an outer edge of their own."""
_EDGES: Final = ("radius", "range_filter")


class RangePageReader:
    """Answers searches of iterators that the server does not page, through a `Reader`."""

    def __init__(self, reader: Reader, routes: Routes) -> None:
        self._reader = reader
        self._routes = routes
        self._is_open: OrderedDict[bytes, bool] = OrderedDict()

    async def search(self, request: SearchRequest) -> SearchReply:
        """The page."""
        return await self._routes.with_entry(request, lambda entry: self._search(entry, request))

    async def _search(self, entry: CollectionEntry, request: SearchRequest) -> SearchReply:
        plan = search_plan(entry, request)
        moment = freshness(request.consistency, entry, is_iterator=True).at_timestamp
        if moment:
            is_open = self._is_open.get(_identity(request, moment), False)
            edge = -FLOAT32_MAX if plan.larger_is_better else FLOAT32_MAX
            return await self._reader.search(_with_engine(request, {"radius": edge}) if is_open else request)
        reply = await self._reader.search(request)
        identity = _identity(request, reply.session_timestamp)
        # Two iterators that nothing tells apart: neither is open unless both are.
        self._is_open[identity] = self._is_open.pop(identity, True) and plan.radius is None
        if len(self._is_open) > KEPT_MAX:
            self._is_open.popitem(last=False)
        return reply


def asks_for_range_page(request: SearchRequest) -> bool:
    """Whether an iterator of an older client asks."""
    return iterates(request.params)


def _engine(request: SearchRequest) -> dict[str, Any]:
    """The index's parameters, which were checked."""
    return dict(json.loads(request.params.get("params") or "{}"))


def _with_engine(request: SearchRequest, changed: dict[str, Any]) -> SearchRequest:
    params = {**request.params, "params": json.dumps(_engine(request) | changed)}
    return msgspec.structs.replace(request, params=params)


def _identity(request: SearchRequest, moment: int) -> bytes:
    """The same for all pages of an iterator: filter, limit and edges change from one to the next."""
    engine = {key: value for key, value in _engine(request).items() if key not in _EDGES}
    params = {key: value for key, value in request.params.items() if key not in (*_EDGES, "params", "topk", "limit")}
    told = json.dumps(
        [request.database, request.collection, request.partitions, params, engine, moment], sort_keys=True
    )
    return blake2b(told.encode() + query_bytes(request), digest_size=16).digest()
