"""Chooses the reader for a search or query: prepared, paged, faceted, hybrid or plain."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.profile import is_recording
from elanus.model.requests import (
    HybridSearchRequest,
    QueryReply,
    QueryRequest,
    SearchReply,
    SearchRequest,
)
from elanus.nodes.prepared_search.collection import PreparedReads
from elanus.nodes.protocols.contracts import Streaming
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.ddl.names import (
    check_collection,
    check_known_name,
)
from elanus.nodes.proxy.reads.facets import FacetReader
from elanus.nodes.proxy.reads.highlights import AnySearch, highlighted, search_highlighted
from elanus.nodes.proxy.reads.hybrid import HybridReader
from elanus.nodes.proxy.reads.legacy_iterator import LegacyIteratorReader, is_range_page_request
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.reads.search_iterator import IteratorReader, is_page_request
from elanus.nodes.proxy.shard_router import ShardRouter


class ReadDispatcher:
    """The entry point of all reads. A profiled one is never prepared, because only the general path records stages."""

    def __init__(
        self,
        runtime: Runtime,
        reader: Reader,
        cache: CollectionCache,
        routes: ShardRouter,
        nodes: Mapping[int, Streaming],
    ) -> None:
        self._runtime = runtime
        self._reader = reader
        self._cache = cache
        self._prepared = PreparedReads(cache, reader, nodes)
        self._hybrid = HybridReader(reader, routes)
        self._facets = FacetReader(reader, routes)
        self._pages = IteratorReader(runtime, reader, routes)
        self._range_pages = LegacyIteratorReader(reader, routes)

    async def search(self, request: SearchRequest) -> SearchReply:
        reply = await self._prepared.search(request) if request.pattern and not is_recording() else None
        if reply is not None:
            return reply
        check_known_name(request)
        return await self._search_and_highlight(request, self._search)

    async def hybrid_search(self, request: HybridSearchRequest) -> SearchReply:
        check_known_name(request)
        return await self._search_and_highlight(request, self._hybrid.search)

    async def query(self, request: QueryRequest) -> QueryReply:
        reply = await self._prepared.query(request) if request.pattern and not is_recording() else None
        if reply is not None:
            return reply
        check_collection(request)
        return await self._reader.query(request)

    async def _search_and_highlight(
        self, request: AnySearch, search: Callable[[AnySearch], Awaitable[SearchReply]]
    ) -> SearchReply:
        """Run the search and apply its highlighters to the hits."""
        if not highlighted(request):
            return await search(request)
        schema = (await self._cache.get(request)).schema
        return await search_highlighted(self._runtime.compute, schema, request, search)

    async def _search(self, request: SearchRequest) -> SearchReply:
        if request.aggregation:
            return await self._facets.search(request)
        if is_page_request(request):
            return await self._pages.search(request)
        if is_range_page_request(request):
            return await self._range_pages.search(request)
        return await self._reader.search(request)
