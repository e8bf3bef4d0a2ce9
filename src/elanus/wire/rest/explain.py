"""The REST routes for EXPLAIN ANALYZE and why-not.

They run the handlers of the plain routes and replace only the call that those make. So a request means the same here,
and needs the same privilege and quota.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

import msgspec

from elanus.base.telemetry.profile import Stage, breakdown
from elanus.base.telemetry.profile_report import as_text
from elanus.model.explain import Advice, WhyNot
from elanus.nodes.protocols.explain import ExplainReply
from elanus.wire.rest import bodies, entities
from elanus.wire.rest.administration import RestHandler
from elanus.wire.rest.caller import RestCaller, RestResponse
from elanus.wire.rest.route import Route
from elanus.wire.rpc_spec import Call, Handle, internal_call
from elanus.wire.rpc_table import CALLS


class WhyNotBody(bodies.SearchBody, frozen=True, kw_only=True):
    """A search with one query, and the primary key `id` of a row that it was expected to return."""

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


async def _explain(name: str, handler: RestHandler, caller: RestCaller, body: bodies.ReadBody) -> Explanation:
    call = _like("Explain", name, lambda frontend, request: frontend.explain(request))
    made: list[ExplainReply] = []

    async def perform(operation: str, request: Any) -> Any:
        if operation != name:
            return await caller.perform(operation, request)
        made.append(await caller.make(call, request))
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
    call = _like("WhyNot", "Search", lambda frontend, request: frontend.why_not(request, str(body.id)))
    found: WhyNot = await caller.make(call, await entities.search_request(caller, body))
    return msgspec.structs.replace(found, id=caller.id_of(found.id)) if isinstance(found.id, int) else found


def _route(name: str, body: type, handler: RestHandler, what: str) -> Route:
    summary = f"Run a {what}, and return its results with the stages that it ran, their times, and advice."
    return Route(body, partial(_explain, name, handler), summary, Explanation)


EXPLAIN_PATHS: Final[Mapping[str, Route]] = {
    "explain/search": _route("Search", bodies.SearchBody, entities.search, "search"),
    "explain/hybrid_search": _route("HybridSearch", bodies.HybridBody, entities.hybrid_search, "hybrid search"),
    "explain/query": _route("Query", bodies.QueryBody, entities.query, "query"),
    "why_not": Route(WhyNotBody, _why_not, "Say why a search does not return the row with a primary key.", WhyNot),
}
