"""`elanus.search_text`: the search of `elanus search`, through any synchronous Milvus client."""

from __future__ import annotations

from collections.abc import Mapping, MutableSequence, Sequence
from functools import partial
from typing import Any, Final

import pymilvus

from elanus.base.errors import ElanusError
from elanus.client.score_fusion import Hit, post_text_search, search_adding_scores
from elanus.client.text_plan import Body, list_readable_fields, list_text_sources, plan_search
from elanus.exchange.client import MilvusServer

SCORE: Final = "$score"
"""No field can have this name."""


def search_text(
    client: Any,
    collection: str,
    text: str,
    *,
    limit: int = 10,
    filter: str = "",
    filter_params: Mapping[str, Any] | None = None,
    output_fields: Sequence[str] | None = None,
    consistency_level: str = "Strong",
    rls_principal: str = "",
    skip_rls: bool = False,
) -> list[dict[str, Any]]:
    """Return the rows that match a text best, by its words and by its meaning. `client` is any `MilvusClient`.

    Every field that a BM25 or embedding function fills is searched. With several, their scores are scaled from 0 to 1
    and added. Each row is a dictionary with its primary key, the `output_fields` and its `$score`, best first. The
    default is all fields but the vectors. `filter_params` has the values for the `{names}` in `filter`. A collection
    with row-level security needs `rls_principal` or `skip_rls`.

    Raises ElanusError if the text is blank or the collection has no such function, and MilvusException.
    """
    if not isinstance(text, str):
        raise TypeError(f"expected one text, not {type(text).__name__}")
    if not text.strip():
        raise ElanusError("the text is blank: say what to search for, or list rows with client.query")
    schema, _ = MilvusServer(client).describe(collection)
    if not list_text_sources(schema):
        raise ElanusError(
            f"{collection} has no embedding or BM25 function, so it cannot search for a text: use client.search with "
            "a vector, or import into a new collection with embed or words"
        )
    if output_fields is None:
        output_fields = list_readable_fields(schema)
    options: dict[str, Any] = {
        "output_fields": [output_fields] if isinstance(output_fields, str) else list(output_fields),
        "consistency_level": consistency_level,
    }
    row_security = {"rls_principal": rls_principal, "skip_rls": skip_rls}
    options |= {name: value for name, value in row_security.items() if value}
    send = partial(_send, client, collection, filter, dict(filter_params or {}), options)
    plan = plan_search({"data": [text], "limit": limit}, schema)
    hits = post_text_search(plan, send, partial(search_adding_scores, key="id", search=send))
    return [{schema.primary.name: hit["id"], **hit["entity"], SCORE: hit["distance"]} for hit in hits]


def _send(
    client: Any, collection: str, condition: str, templates: dict[str, Any], options: Mapping[str, Any], body: Body
) -> list[Hit]:
    """Make the call that corresponds to a planned request."""
    if "search" not in body:
        own = {"anns_field": body["annsField"], "filter_params": templates}
        (hits,) = client.search(collection, body["data"], condition, body["limit"], **own, **options)
    else:
        searches = [
            pymilvus.AnnSearchRequest(part["data"], part["annsField"], {}, part["limit"], condition, templates)
            for part in body["search"]
        ]
        fusion = body["rerank"]["params"]
        ranker = pymilvus.WeightedRanker(*fusion["weights"], norm_score=fusion["norm_score"])
        try:
            (hits,) = client.hybrid_search(collection, searches, ranker, body["limit"], **options)
        except pymilvus.MilvusException as error:
            if "norm_score" in error.message:  # `post_text_search` then sends the searches one by one.
                raise ElanusError(error.message) from error
            raise
    return [{"id": hit.id, "distance": hit.distance, "entity": _to_plain(hit["entity"])} for hit in hits]


def _to_plain(entity: Mapping[str, Any]) -> dict[str, Any]:
    """pymilvus may leave an array in protobuf's container."""
    return {name: list(value) if isinstance(value, MutableSequence) else value for name, value in entity.items()}
