"""Decides whether a table's import into an existing collection may have the options that define a new one."""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from typing import Any, Final

from elanus.base.errors import ElanusError
from elanus.exchange.analyzer_choice import ANALYZERS
from elanus.exchange.proposal import Proposal
from elanus.functions.parameters import lowercase_keys
from elanus.model.schema import ANALYZER_PARAMS, CollectionSchema, FunctionSchema
from elanus.model.types import FunctionType

_DEFINING_OPTIONS: Final = ("embed", "words", "analyzer", "metric")


def check_repetition(client: Any, args: argparse.Namespace, proposal: Proposal, schema: CollectionSchema) -> None:
    """Raise ElanusError if such an option is given, unless the options made the collection and the rows have keys."""
    option = next((name for name in _DEFINING_OPTIONS if getattr(args, name)), None)
    if option is None:
        return
    reason = next(_find_differences(client, args, proposal, schema), None)
    if reason is None:
        return
    database = f", db_name={json.dumps(args.database)}" if args.database else ""
    connection = f"elanus.connect({json.dumps(args.to, ensure_ascii=False)}{database})"
    raise ElanusError(
        f"{proposal.collection} exists already: --{option} is for a new collection, see --into. This import does not "
        f"repeat the first, since {reason}. To add the rows, leave out the option. To start again, drop the collection "
        f'in `elanus ui`, or in Python with {connection}.drop_collection("{schema.name}")'
    )


def _find_differences(
    client: Any, args: argparse.Namespace, proposal: Proposal, schema: CollectionSchema
) -> Iterator[str]:
    """Yield each reason why the import would not just replace the rows of a collection like the proposed one."""
    if args.schema:
        yield "--schema replaces that option"
    key_name, key = proposal.key
    if key.auto or schema.primary.auto_id or key_name != schema.primary.name:
        yield "the file does not have the collection's keys, so its rows would be there twice"
    generated = {name for function in schema.functions for name in function.output_field_names}
    for field in schema.fields:
        if field.name not in generated and field.name not in proposal.fields and not field.is_dynamic:
            yield f"the file has no column for the field {field.name}, whose values would be lost"
    counters = _list_functions(schema, FunctionType.BM25)
    embeddings = _list_functions(schema, FunctionType.TEXT_EMBEDDING)
    if args.embed or args.words:
        embedded = [(*proposal.extra_embed, proposal.embed)] if proposal.embed else []
        indexed = [(*proposal.extra_words.get(name, ()), name) for name in proposal.analyzers]
        for option, functions, proposed in (("--embed", embeddings, embedded), ("--words", counters, indexed)):
            existing = [function.source_names for function in functions]
            if sorted(existing) != sorted(proposed):
                spelled = " ".join(f"{option} {','.join(names)}" for names in existing)
                yield f"the collection has {spelled}" if existing else f"the collection has no {option}"
    for function in embeddings if args.embed else ():
        model = lowercase_keys(function.params).get("model_name", "")
        if model.lower() != proposal.model_parameters["model_name"].lower():
            yield f"the collection has the model {model}"
    if args.analyzer:
        texts = [field for field in schema.fields if any(field.name in bm25.input_field_names for bm25 in counters)]
        analyzers = [json.loads(field.type_params.get(ANALYZER_PARAMS) or "{}") for field in texts]
        if not analyzers or any(analyzer != ANALYZERS[args.analyzer] for analyzer in analyzers):
            yield "the collection has another analyzer"
    if args.metric:
        indexes = (client.describe_index(schema.name, name) for name in client.list_indexes(schema.name))
        metrics = {index["field_name"]: index.get("metric_type") for index in indexes}
        if any(field.metric and metrics.get(name) != field.metric for name, field in proposal.fields.items()):
            yield "the collection has another metric"


def _list_functions(schema: CollectionSchema, function_type: FunctionType) -> list[FunctionSchema]:
    return [function for function in schema.functions if function.function_type == function_type]
