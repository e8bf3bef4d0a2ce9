"""The REST routes for EXPLAIN ANALYZE and why-not.

A read comes as the body of a plain route, whose handler runs with only its call replaced, or as a gRPC message, which
is decoded as any other. So a request means the same here, and needs the same privilege and quota.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, Literal

import msgspec
from google.protobuf.message import DecodeError

from elanus.base.telemetry.profile import Stage, breakdown
from elanus.base.telemetry.profile_report import as_text
from elanus.model.errors import BadParameterError
from elanus.model.explain import Advice, WhyNot
from elanus.model.requests import SearchRequest
from elanus.nodes.protocols.explain import ExplainReply
from elanus.wire.convert import decode_data
from elanus.wire.request_size import message_estimator
from elanus.wire.rest import bodies, entities
from elanus.wire.rest.administration import RestHandler
from elanus.wire.rest.caller import RestCaller, RestResponse
from elanus.wire.rest.route import Route
from elanus.wire.rpc_spec import Call, Decode, Handle, internal_call
from elanus.wire.rpc_table import CALLS

_DECODERS: Final[Mapping[str, Decode]] = {
    "Search": decode_data.search,
    "HybridSearch": decode_data.hybrid_search,
    "Query": decode_data.query,
}


class WhyNotBody(bodies.SearchBody, frozen=True, kw_only=True):
    """A search with one query, and the primary key `id` of a row that it was expected to return."""

    id: int | str


class MessageBody(bodies.RowsBody, frozen=True, kw_only=True):
    """A read of the collection as a gRPC client sends it: `message` is the request of `method`, in base64."""

    method: Literal["Search", "HybridSearch", "Query"]
    message: bytes


class WhyNotMessageBody(bodies.RowsBody, frozen=True, kw_only=True):
    """gRPC's `SearchRequest` with one query, in base64, and the primary key `id` of a row that it should return."""

    message: bytes
    id: int | str


class Explanation(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A read's results with the stages that produced them.

    `results`, `topks` and `recalls` are those of the plain route. `breakdown` has the milliseconds by stage name,
    which add up to the profile's duration. `text` is the profile and the advice for a terminal.
    """

    operation: str
    collection_name: str
    results: Any
    topks: list[int]
    recalls: list[float]
    profile: Stage
    breakdown: dict[str, float]
    advice: tuple[Advice, ...]
    text: str


def _like(name: str, plain: str, handle: Handle) -> Call:
    """Return a call with the privilege and the quota of the call `plain`."""
    return internal_call(name, CALLS[plain].need, handle, quota=CALLS[plain].quota)


async def _run_explained(caller: RestCaller, name: str, request: Any) -> ExplainReply:
    call = _like("Explain", name, lambda frontend, request: frontend.explain(request))
    explained: ExplainReply = await caller.make(call, request)
    return explained


async def _decode(caller: RestCaller, method: str, body: MessageBody | WhyNotMessageBody) -> Any:
    try:
        with await caller.claim(body.message, message_estimator(method)):
            request = await caller.compute.run(_DECODERS[method], body.message, caller.database_of(body))
    except DecodeError:
        raise BadParameterError(f"message is no {method}Request: send its protobuf encoding in base64") from None
    if request.collection != body.collection_name:
        raise BadParameterError("message reads another collection than collectionName: name the same in both")
    return request


async def _explain_message(caller: RestCaller, body: MessageBody) -> Explanation:
    explained = await _run_explained(caller, body.method, await _decode(caller, body.method, body))
    return await caller.compute.run(_explanation, explained, await entities.read_response(caller, explained.reply))


async def _explain(name: str, handler: RestHandler, caller: RestCaller, body: bodies.ReadBody) -> Explanation:
    made: list[ExplainReply] = []

    async def perform(operation: str, request: Any) -> Any:
        if operation != name:
            return await caller.perform(operation, request)
        made.append(await _run_explained(caller, name, request))
        return made[0].reply

    response = await handler(replace(caller, perform=perform), body)
    return await caller.compute.run(_explanation, made[0], response)


def _explanation(explained: ExplainReply, response: RestResponse) -> Explanation:
    profile = explained.profile
    return Explanation(
        operation=profile.name,
        collection_name=explained.reply.collection,
        results=response.data,
        topks=response.topks or [],
        recalls=response.recalls or [],
        profile=profile,
        breakdown=breakdown(profile),
        advice=explained.advice,
        text=as_text(profile, [one.message for one in explained.advice]),
    )


async def _why_not(caller: RestCaller, body: WhyNotBody) -> WhyNot:
    return await _diagnose(caller, await entities.search_request(caller, body), body.id)


async def _why_not_message(caller: RestCaller, body: WhyNotMessageBody) -> WhyNot:
    return await _diagnose(caller, await _decode(caller, "Search", body), body.id)


async def _diagnose(caller: RestCaller, search: SearchRequest, key: int | str) -> WhyNot:
    call = _like("WhyNot", "Search", lambda frontend, request: frontend.why_not(request, str(key)))
    found: WhyNot = await caller.make(call, search)
    return msgspec.structs.replace(found, id=caller.id_of(found.id)) if isinstance(found.id, int) else found


def _route(name: str, body: type, handler: RestHandler, what: str) -> Route:
    summary = f"Run a {what}, and return its results with the stages that it ran, their times, and advice."
    return Route(body, partial(_explain, name, handler), summary, Explanation)


EXPLAIN_PATHS: Final[Mapping[str, Route]] = {
    "explain/search": _route("Search", bodies.SearchBody, entities.search, "search"),
    "explain/hybrid_search": _route("HybridSearch", bodies.HybridBody, entities.hybrid_search, "hybrid search"),
    "explain/query": _route("Query", bodies.QueryBody, entities.query, "query"),
    "explain/message": Route(MessageBody, _explain_message, "Explain a read that is a gRPC message.", Explanation),
    "why_not": Route(WhyNotBody, _why_not, "Say why a search does not return the row with a primary key.", WhyNot),
    "why_not/message": Route(WhyNotMessageBody, _why_not_message, "Say why a gRPC search omits a row.", WhyNot),
}
