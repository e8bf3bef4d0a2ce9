"""The proxy's service for `protocols.explain.Explaining`."""

from __future__ import annotations

import msgspec

from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.profile import record, without_shards
from elanus.model.explain import WhyNot
from elanus.model.requests import HybridSearchRequest, QueryReply, QueryRequest, SearchReply, SearchRequest
from elanus.model.typos import SEARCHED_TEXT
from elanus.nodes.protocols.explain import ExplainReply, ReadRequest
from elanus.nodes.proxy.collection_info import AdmittedEntry, CollectionEntry
from elanus.nodes.proxy.ddl.names import check_known_name
from elanus.nodes.proxy.explain.advice import advice_for
from elanus.nodes.proxy.explain.why_not import diagnose
from elanus.nodes.proxy.reads.dispatch import ReadDispatcher
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.reads.request_size import claim_filters
from elanus.nodes.proxy.reads.typos import correct_request, names_correction
from elanus.nodes.proxy.shard_router import ShardRouter


class Explainer:
    """Explains reads, which it runs through the same `ReadDispatcher` as any other."""

    def __init__(self, runtime: Runtime, reads: ReadDispatcher, reader: Reader, routes: ShardRouter) -> None:
        self._runtime = runtime
        self._reads = reads
        self._reader = reader
        self._routes = routes

    async def explain(self, request: ReadRequest) -> ExplainReply:
        now_s = self._runtime.clock.monotonic_s
        reply: SearchReply | QueryReply
        if isinstance(request, QueryRequest):
            with record("query", now_s, "proxy") as root:
                reply = await self._reads.query(request)
        elif isinstance(request, HybridSearchRequest):
            with record("hybrid_search", now_s, "proxy") as root:
                reply = await self._reads.hybrid_search(request)
        else:
            with record("search", now_s, "proxy") as root:
                reply = await self._reads.search(request)
        if isinstance(reply, SearchReply):
            root.note(queries=len(reply.counts), hits=len(reply.scores))
        else:
            root.note(rows=len(reply.fields[0].column) if reply.fields else 0)
        whole = root.finished()
        if isinstance(reply, SearchReply) and (texts := reply.searched_texts):
            # Only now, since a recorded stage may go into logs and traces.
            whole = msgspec.structs.replace(whole, details=whole.details | {"query": " | ".join(texts)})

        async def advised(entry: CollectionEntry) -> ExplainReply:
            profile = without_shards(whole) if entry.guard is not None and entry.guard.restricts else whole
            advice = await self._runtime.compute.run(advice_for, entry, profile, reply)
            return ExplainReply(reply=reply, encoded_profile=msgspec.msgpack.encode(profile), advice=advice)

        return await self._routes.with_entry(request, advised)

    async def why_not(self, request: SearchRequest, key: str) -> WhyNot:
        check_known_name(request)

        async def diagnose_corrected(entry: AdmittedEntry) -> WhyNot:
            corrected = request
            if SEARCHED_TEXT in request.output_fields or names_correction(request):
                corrected, _ = await correct_request(self._reader, request, entry)
            return await diagnose(self._reader, entry, corrected, key)

        with await claim_filters(self._runtime, request):
            return await self._routes.with_entry(request, diagnose_corrected)
