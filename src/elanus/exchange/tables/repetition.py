"""Compares what an import asks for with the existing collection, which keeps its definition."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final

from elanus.exchange.client import MilvusServer
from elanus.exchange.notes import Note, Option
from elanus.exchange.schema.analyzer_choice import analyzer_parameters
from elanus.exchange.schema.model_choice import Model, find_address, with_prompts_applied
from elanus.exchange.schema.proposal import PLACEHOLDER, Proposal
from elanus.functions.parameters import BOOLEANS, lowercase_keys
from elanus.functions.provider_keys import ADDRESS_PARAMETERS, remove_keys
from elanus.model import prompts
from elanus.model.schema import ANALYZER_PARAMS, DYNAMIC_FIELD_NAME, CollectionSchema, FunctionSchema
from elanus.model.types import FunctionType

_COMMIT: Final = re.compile(r"[0-9a-f]{40,}")


def list_functions(schema: CollectionSchema, function_type: FunctionType) -> list[FunctionSchema]:
    """Return the collection's functions of one type, without those of a model that is not in use yet."""
    return [function for function in schema.oldest_functions if function.function_type == function_type]


def find_missing_fields(schema: CollectionSchema, proposal: Proposal) -> list[str]:
    """Return the fields that the collection does not generate, and for which the table has no column."""
    generated = {name for function in schema.functions for name in function.output_field_names}
    filled = {name for name, field in proposal.fields.items() if not field.auto}
    names = (field.name for field in schema.fields if not (field.is_dynamic or field.auto_id))
    return [name for name in names if name not in generated | filled and name.rstrip("_") != PLACEHOLDER]


def compare_embedded(schema: CollectionSchema, proposal: Proposal) -> Iterator[str]:
    """Yield what the collection has instead, unless it embeds the proposed columns."""
    proposed = [(*proposal.extra_embed, proposal.embed)] if proposal.embed else []
    return _compare_inputs("embed", list_functions(schema, FunctionType.TEXT_EMBEDDING), proposed)


def compare_indexed(client: Any, schema: CollectionSchema, proposal: Proposal) -> Iterator[str]:
    """Yield what the collection has instead, unless its full-text search reads the proposed columns."""
    # A server without extra inputs has indexed the main column alone.
    extras = proposal.extra_words if proposal.extra_words and MilvusServer(client).accepts_extra_inputs() else {}
    proposed = [(*extras.get(name, ()), name) for name in proposal.analyzers]
    return _compare_inputs("words", list_functions(schema, FunctionType.BM25), proposed)


def _compare_inputs(option: str, functions: list[FunctionSchema], proposed: list[tuple[str, ...]]) -> Iterator[str]:
    # No option names the dynamic field.
    existing = [tuple(name for name in one.source_names if name != DYNAMIC_FIELD_NAME) for one in functions]
    if sorted(existing) != sorted(proposed):
        spelled = [Note(" " * bool(at), Option(option, ",".join(names))) for at, names in enumerate(existing)]
        yield Note(*spelled) if existing else Note("no ", Option(option))


def compare_models(schema: CollectionSchema, model: Model) -> Iterator[str]:
    """Like `compare_model`, for each of the collection's embedding functions."""
    functions = list_functions(schema, FunctionType.TEXT_EMBEDDING)
    if not functions:
        yield "no model"
    for function in functions:
        yield from compare_model(schema, function, model)


def compare_model(schema: CollectionSchema, function: FunctionSchema, model: Model) -> Iterator[str]:
    """Yield what an embedding function has instead of each parameter that the user has given."""
    wanted = with_prompts_applied(model) if isinstance(model, dict) else {"model_name": model}
    stored = remove_keys(lowercase_keys(function.params))
    address = next(filter(None, map(stored.get, ADDRESS_PARAMETERS)), "")
    vector = schema.field(function.output_field_names[0])
    assert vector is not None
    stored |= dict.fromkeys(ADDRESS_PARAMETERS, address)
    stored |= {"dim": str(vector.dimension), prompts.APPLY: str(prompts.are_applied(stored))}
    for name, value in wanted.items():
        # A function records the commit that a branch or a tag stood for.
        is_branch = name == "revision" and not _COMMIT.fullmatch(value) and bool(stored.get(name))
        if is_branch or _normalize(name, value) == _normalize(name, stored.get(name, "")):
            continue
        shown = find_address(stored) if name in ADDRESS_PARAMETERS else stored.get(name, "")
        if name == "model_name":
            yield f"the model {shown}"
        else:
            yield f"a model with {name} = {shown!r}" if shown else f"a model without {name}"


def _normalize(name: str, value: str) -> str | bool:
    if name in ("provider", "model_name"):
        return value.lower()
    return value.rstrip("/") if name in ADDRESS_PARAMETERS else BOOLEANS.get(value, value)


def compare_analyzer(schema: CollectionSchema, analyzer: str, field_name: str = "") -> Iterator[str]:
    """Yield what the collection has instead, unless this field, or else each indexed one, has the analyzer."""
    names = (
        [field_name]
        if field_name
        else [bm25.input_field_names[0] for bm25 in list_functions(schema, FunctionType.BM25)]
    )
    stored = [
        json.loads(field.type_params.get(ANALYZER_PARAMS) or "{}") for field in schema.fields if field.name in names
    ]
    # The import may have chosen this analyzer itself, and then folded accents.
    forms = [analyzer_parameters(analyzer, folds_accents=folds_accents) for folds_accents in (False, True)]
    if not stored or any(parameters not in forms for parameters in stored):
        yield "another analyzer"


def compare_metric(client: Any, schema: CollectionSchema, proposal: Proposal) -> Iterator[str]:
    """Yield what the collection has instead, unless its indexes have the proposed metrics."""
    indexes = (client.describe_index(schema.name, name) for name in client.list_indexes(schema.name))
    metrics = {index["field_name"]: index.get("metric_type") for index in indexes}
    if any(field.metric and metrics.get(name) != field.metric for name, field in proposal.fields.items()):
        yield "another metric"
