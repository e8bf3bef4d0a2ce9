"""Compares what an import asks for with the existing collection, which keeps its definition."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from elanus.exchange.analyzer_choice import ANALYZERS
from elanus.exchange.notes import Note, Option
from elanus.exchange.proposal import Proposal
from elanus.functions.parameters import lowercase_keys
from elanus.model.schema import ANALYZER_PARAMS, CollectionSchema, FunctionSchema
from elanus.model.types import FunctionType


def list_functions(schema: CollectionSchema, function_type: FunctionType) -> list[FunctionSchema]:
    """Return the collection's functions of one type."""
    return [function for function in schema.functions if function.function_type == function_type]


def find_missing_fields(schema: CollectionSchema, proposal: Proposal) -> list[str]:
    """Return the fields that the collection does not generate, and for which the table has no column."""
    generated = {name for function in schema.functions for name in function.output_field_names}
    names = (field.name for field in schema.fields if not field.is_dynamic)
    return [name for name in names if name not in generated and name not in proposal.fields]


def compare_embedded(schema: CollectionSchema, proposal: Proposal) -> Iterator[str]:
    """Yield what the collection has instead, unless it embeds the proposed columns."""
    proposed = [(*proposal.extra_embed, proposal.embed)] if proposal.embed else []
    return _compare_inputs("embed", list_functions(schema, FunctionType.TEXT_EMBEDDING), proposed)


def compare_indexed(schema: CollectionSchema, proposal: Proposal) -> Iterator[str]:
    """Yield what the collection has instead, unless its full-text search reads the proposed columns."""
    proposed = [(*proposal.extra_words.get(name, ()), name) for name in proposal.analyzers]
    return _compare_inputs("words", list_functions(schema, FunctionType.BM25), proposed)


def _compare_inputs(option: str, functions: list[FunctionSchema], proposed: list[tuple[str, ...]]) -> Iterator[str]:
    existing = [function.source_names for function in functions]
    if sorted(existing) != sorted(proposed):
        spelled = [Note(" " * bool(at), Option(option, ",".join(names))) for at, names in enumerate(existing)]
        yield Note(*spelled) if existing else Note("no ", Option(option))


def compare_model(function: FunctionSchema, wanted: Mapping[str, str]) -> Iterator[str]:
    """Yield what an embedding function has instead, unless it has the wanted model."""
    model = lowercase_keys(function.params).get("model_name", "")
    if model.lower() != wanted["model_name"].lower():
        yield f"the model {model}"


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
    if not stored or any(parameters != ANALYZERS[analyzer] for parameters in stored):
        yield "another analyzer"


def compare_metric(client: Any, schema: CollectionSchema, proposal: Proposal) -> Iterator[str]:
    """Yield what the collection has instead, unless its indexes have the proposed metrics."""
    indexes = (client.describe_index(schema.name, name) for name in client.list_indexes(schema.name))
    metrics = {index["field_name"]: index.get("metric_type") for index in indexes}
    if any(field.metric and metrics.get(name) != field.metric for name, field in proposal.fields.items()):
        yield "another metric"
