"""Plans the search for a text in all fields that take text, as the body of a REST request.

`elanus search` and `elanus.search_text` share it. It imports neither pymilvus nor NumPy.
"""

from __future__ import annotations

from typing import Any, Final

from elanus.base.errors import ElanusError
from elanus.model.filter_joining import TemplatedFilter, join_filters
from elanus.model.passages import DIGEST, has_passages
from elanus.model.schema import CollectionSchema
from elanus.model.types import FunctionType

type Body = dict[str, Any]

DEFAULT_LIMIT: Final = 10
FUSED_CANDIDATES: Final = 50
RERANKED_CANDIDATES: Final = 20
"""From each search. The model reads every one of them."""


def list_text_sources(schema: CollectionSchema) -> dict[str, str]:
    """Return the text field behind each vector field that a search for words reads by default."""
    return {
        function.output_field_names[0]: function.input_field_names[0]
        for function in schema.oldest_functions
        if function.function_type in (FunctionType.TEXT_EMBEDDING, FunctionType.BM25)
    }


def list_readable_fields(schema: CollectionSchema) -> list[str]:
    """Return all output fields but the vectors and the import's own record of a file."""
    names = [field.name for field in schema.fields if not field.data_type.is_vector]
    return [name for name in names if name != DIGEST] if has_passages(schema) else names


def plan_search(body: Body, schema: CollectionSchema, reranker: str | None = None) -> Body:
    """Complete the search for a text: in every field that takes text, unless it names one, and with a reranking model.

    Raises ElanusError if no field takes text.
    """
    fields = [body["annsField"]] if body.get("annsField") else list(list_text_sources(schema))
    source = schema.function_of(fields[0]) if fields else None
    if not fields or (reranker and source is None):
        raise ElanusError(
            f"{schema.name} has no embedding or BM25 function for this search, so it cannot search for words: pass "
            "--vector or --like, or import it with --embed or --words"
        )
    body = dict(body)
    if reranker and source:
        model = {"reranker": "model", "provider": "local", "model_name": reranker}
        function = {"name": "rerank", "type": "Rerank", "inputFieldNames": [source.input_field_names[0]]}
        body["functionScore"] = {"functions": [function | {"params": model | {"queries": body["data"]}}]}
    elif len(fields) == 1:
        return body | {"annsField": fields[0]}
    else:
        body["rerank"] = {"strategy": "rrf"}
    wanted = body.get("limit", DEFAULT_LIMIT) + body.get("offset", 0)
    search = {"data": body.pop("data"), "limit": max(wanted, RERANKED_CANDIDATES if reranker else FUSED_CANDIDATES)}
    body.pop("annsField", None)
    body["search"] = [search | {"annsField": field} for field in fields]
    move_into_searches(body)
    return body


def move_into_searches(body: Body) -> None:
    """Give each search of a hybrid search the members beside it, which Milvus and earlier servers would drop."""
    text, templates = body.pop("filter", None), body.pop("exprParams", None)
    shared = {"searchParams": body.pop("searchParams")} if "searchParams" in body else {}
    searches = [search | shared for search in body["search"]]
    if text:
        searches = [_restrict(search, text, templates) for search in searches]
    elif templates:  # With no filter beside them, they can only be meant for the searches that have none.
        searches = [{"exprParams": templates} | search for search in searches]
    body["search"] = searches


def _restrict(search: Body, text: Any, templates: Any) -> Body:
    """Return the search with this filter in addition to its own. Raises ElanusError if either is malformed."""
    shared = TemplatedFilter(text, templates or {})
    own = TemplatedFilter(search.get("filter") or "", search.get("exprParams") or {})
    if not all(isinstance(part.text, str) and isinstance(part.templates, dict) for part in (shared, own)):
        raise ElanusError("`filter` must be a string, and `exprParams` an object")
    joined = join_filters(shared, own)
    return search | {"filter": joined.text, "exprParams": joined.templates}
