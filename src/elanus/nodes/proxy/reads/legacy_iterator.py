"""The legacy search iterator, whose clients fetch each batch with a range search.

Each batch searches a distance range that starts where the last batch ended. The client guesses the range's outer bound
and stops after twenty guesses without a full batch, so it can miss rows that are much farther away than the rest. The
next batch is really just the nearest rows beyond the inner bound, so the server ignores the outer bound unless the user
set one.

The first batch reveals this, because it has an outer bound only if the user set it. Later batches carry the first one's
timestamp, by which the proxy finds what it recorded then. A proxy that did not serve the first batch searches the range
as requested.
"""

from __future__ import annotations

import json
from functools import partial
from hashlib import blake2b
from typing import Any, Final

import msgspec

from elanus.base.lru import LruCache
from elanus.index.parameters import FLOAT32_MAX
from elanus.model.requests import SearchReply, SearchRequest
from elanus.nodes.proxy.collection_info import AdmittedEntry
from elanus.nodes.proxy.reads.consistency import freshness
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.reads.search_plan import iterates, query_bytes, search_plan_offloaded
from elanus.nodes.proxy.shard_router import ShardRouter

CACHED_ITERATORS_MAX: Final = 4096
"""Number of iterators for which the proxy remembers whether the user set an outer bound."""
_EDGES: Final = ("radius", "range_filter")


class LegacyIteratorReader:
    """Serves legacy search iterators, using a `Reader`."""

    def __init__(self, reader: Reader, routes: ShardRouter) -> None:
        self._reader = reader
        self._routes = routes
        self._is_open: LruCache[bytes, bool] = LruCache(CACHED_ITERATORS_MAX)

    async def search(self, request: SearchRequest) -> SearchReply:
        """Return the iterator's next batch."""
        return await self._routes.with_entry(request, partial(self.search_entry, request))

    async def search_entry(self, request: SearchRequest, entry: AdmittedEntry) -> SearchReply:
        """Like `search`, in a collection that the caller has looked up."""
        plan = await search_plan_offloaded(self._reader.compute, entry, request)
        timestamp = freshness(request.consistency, entry, is_iterator=True).at_timestamp
        is_first = not timestamp if entry.pin is None else entry.pin.is_first_page
        if not is_first:
            if self._is_open.get(_identity(request, timestamp)):
                request = _with_engine(request, {"radius": -FLOAT32_MAX if plan.larger_is_better else FLOAT32_MAX})
            return await self._reader.search_entry(request, entry)
        reply = await self._reader.search_entry(request, entry)
        identity = _identity(request, reply.session_timestamp)
        # If two iterators are indistinguishable, treat them as unbounded only if both are.
        self._is_open.put(identity, self._is_open.peek(identity) is not False and plan.radius is None)
        return reply


def is_range_page_request(request: SearchRequest) -> bool:
    """Return whether the request comes from a legacy search iterator."""
    return iterates(request.params)


def _engine(request: SearchRequest) -> dict[str, Any]:
    """Return the index search parameters, which are already validated."""
    return dict(json.loads(request.params.get("params") or "{}"))


def _with_engine(request: SearchRequest, changed: dict[str, Any]) -> SearchRequest:
    params = {**request.params, "params": json.dumps(_engine(request) | changed)}
    return msgspec.structs.replace(request, params=params)


def _identity(request: SearchRequest, timestamp: int) -> bytes:
    """Return a key shared by all batches of an iterator. It omits the filter, limit and bounds, which vary."""
    engine = {key: value for key, value in _engine(request).items() if key not in _EDGES}
    params = {key: value for key, value in request.params.items() if key not in (*_EDGES, "params", "topk", "limit")}
    identity = json.dumps(
        [request.database, request.collection, request.partitions, params, engine, timestamp], sort_keys=True
    )
    return blake2b(identity.encode() + query_bytes(request), digest_size=16).digest()
