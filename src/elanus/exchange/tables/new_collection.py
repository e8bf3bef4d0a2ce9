"""Creates the collection that an import has proposed, on any Milvus server."""

from __future__ import annotations

import re
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from elanus.base.errors import ElanusError
from elanus.exchange.client import NO_APPLIED_PROMPTS, MilvusServer, call_errors, describe_error
from elanus.exchange.notes import Note, Option, warning
from elanus.exchange.reporter import Reporter
from elanus.exchange.schema import model_choice
from elanus.exchange.schema.analyzer_choice import STANDARD, UNICODE, analyzer_parameters
from elanus.exchange.schema.column_matching import KEY_DESCRIPTION, record_column
from elanus.exchange.schema.key_choice import GUESSED_KEY_PROPERTY
from elanus.exchange.schema.model_choice import describe_destination
from elanus.exchange.schema.proposal import MODEL_DIMENSION, FieldProposal, Proposal, ProposalError
from elanus.exchange.tables.resending import ResendingServer
from elanus.model import prompts
from elanus.model.schema import CollectionSchema, FunctionSchema
from elanus.model.types import DataType, FunctionType
from elanus.wire.rest import bodies as b
from elanus.wire.rest.schemas import type_of

_METRICS: Final = {DataType.SPARSE_FLOAT_VECTOR: "IP", DataType.BINARY_VECTOR: "HAMMING"}
_MODEL_DIMENSION: Final = re.compile(r"the embedding obtained from the model is \[(\d+)\]")
DESCRIPTION: Final = "Created by an import"
"""Tells a collection that a killed import has left unfinished from a user's own, so it must never change."""


class Guesses(NamedTuple):
    """What the import has chosen unasked. It gives up the first two if the server refuses them."""

    analyzer: bool
    words: bool = False
    key: bool = False


class UnavailableModelError(ElanusError):
    """The multilingual model cannot be loaded here or on the server. Nothing was written."""

    def __init__(self, reason: str) -> None:
        problem = f"the model {model_choice.MULTILINGUAL_MODEL} cannot be loaded: {reason}. Nothing was written"
        super().__init__(Note(f"{problem}. Try again, or name another with ", Option("model")))


def metric_for(vector_type: DataType) -> str:
    """Return the default metric of an imported vector field."""
    return _METRICS.get(vector_type, "COSINE")


def text_search_parameters(proposal: Proposal, name: str) -> dict[str, Any]:
    """Return the parameters that give the field full-text search and `text_match`, if it is to have them."""
    if name not in proposal.analyzers:
        return {}
    analyzer = analyzer_parameters(proposal.analyzers[name], folds_accents=proposal.fold_accents)
    return {"enable_analyzer": True, "enable_match": True, "analyzer_params": analyzer}


def collection_body(
    proposal: Proposal, model_dimension: int = MODEL_DIMENSION, *, is_key_guessed: bool = False
) -> b.CreateCollectionBody:
    """Return the fields, functions and indexes of a proposal, as the REST request that creates them."""
    declared = {name: field for name, field in proposal.fields.items() if not field.undeclared}
    fields = [_field_body(name, field, text_search_parameters(proposal, name)) for name, field in declared.items()]
    indexes = [
        _index_body(name, field.metric or metric_for(field.data_type))
        for name, field in declared.items()
        if field.data_type.is_vector
    ]
    functions = []
    for name, terms in proposal.term_fields.items():
        fields.append(b.FieldBody(field_name=terms, data_type="SparseFloatVector"))
        indexes.append(_index_body(terms, "BM25"))
        names = {"input_field_names": [name], "output_field_names": [terms]}
        params = proposal.term_parameters(name)
        functions.append(b.FunctionBody(name=f"count_{terms}", type="BM25", params=params, description="", **names))
    if proposal.embed:
        model, vector = proposal.model_parameters, proposal.embedding_field
        dimension = {"dim": int(model.get("dim", model_dimension))}
        fields.append(b.FieldBody(field_name=vector, data_type="FloatVector", element_type_params=dimension))
        indexes.append(_index_body(vector, "COSINE"))
        names = {"input_field_names": [proposal.embed], "output_field_names": [vector]}
        functions.append(b.FunctionBody(name="embed", type="TextEmbedding", params=model, description="", **names))
    is_dynamic = proposal.dynamic or declared != proposal.fields
    schema = b.SchemaBody(fields=fields, functions=functions, enable_dynamic_field=is_dynamic, description=DESCRIPTION)
    properties: dict[str, Any] = {GUESSED_KEY_PROPERTY: "true"} if is_key_guessed else {}
    return b.CreateCollectionBody(
        collection_name=proposal.collection, schema=schema, index_params=indexes, properties=properties
    )


def _field_body(name: str, field: FieldProposal, text_search: dict[str, Any]) -> b.FieldBody:
    is_array = field.data_type is DataType.ARRAY
    element = DataType[field.element.upper()] if is_array else DataType.NONE
    params = {
        "max_length": DataType.VARCHAR in (field.data_type, element) and field.max_length,
        "max_capacity": is_array and field.max_capacity,
        "dim": field.dim,
        **text_search,
    }
    return b.FieldBody(
        field_name=name,
        data_type=field.data_type.label,
        element_data_type=element.label if is_array else "",
        element_type_params={key: value for key, value in params.items() if value},
        is_primary=field.key,
        auto_id=field.auto,
        nullable=field.nullable,
        element_nullable=field.element_nullable,
        description=field.description or _describe_origin(field),
    )


def _describe_origin(field: FieldProposal) -> str:
    if field.source:
        return record_column(field.source)
    return KEY_DESCRIPTION if field.key else ""


def create_proposed(client: Any, proposal: Proposal, guesses: Guesses, reporter: Reporter) -> None:
    """Create the collection, without the guesses that the server refuses.

    Raises UnavailableModelError if it refuses the multilingual model.
    """
    function = FunctionSchema(0, "", FunctionType.TEXT_EMBEDDING, params=proposal.model_parameters)
    if proposal.embed and prompts.are_opted_in(function) and not MilvusServer(client).applies_prompts():
        raise ProposalError(f"the model's prompts would be ignored, since {NO_APPLIED_PROMPTS}: leave them out")
    make = partial(make_collection, client, is_key_guessed=guesses.key)
    try:
        if proposal.embed and describe_destination(function.params):
            ResendingServer(client, reporter).resend(partial(make, proposal))
        else:
            make(proposal)
    except call_errors() as error:
        reason = describe_error(error)
        if proposal.model == model_choice.MULTILINGUAL_MODEL and model_choice.MULTILINGUAL_MODEL in reason:
            raise UnavailableModelError(reason) from error
        if guesses.analyzer and UNICODE in proposal.analyzers.values() and UNICODE in reason:
            reporter.note(
                f"This server has no {UNICODE} analyzer, so {STANDARD} is used, which cuts words at some marks."
            )
            analyzers = {name: STANDARD if kind == UNICODE else kind for name, kind in proposal.analyzers.items()}
            analyzer = analyzers.pop(proposal.words, STANDARD)
            simpler = msgspec.structs.replace(proposal, analyzer=analyzer, more_words=analyzers)
            create_proposed(client, simpler, guesses, reporter)
        elif guesses.words and proposal.words and proposal.has_vectors and not proposal.embed:
            if client.has_collection(proposal.collection):
                raise
            make(proposal.without_words())
            reporter.note(warning(f"{proposal.collection} has no full-text search, which the server refuses: {reason}"))
        else:
            raise


def is_unfinished(client: Any, collection: str) -> bool:
    """Return whether an import has created the collection, and has not yet indexed, loaded and filled it."""
    if client.get_load_state(collection)["state"].name == "Loaded":
        return False
    is_own = client.describe_collection(collection)["description"] == DESCRIPTION
    return bool(is_own and not int(client.get_collection_stats(collection)["row_count"]))


def finish_collection(client: Any, schema: CollectionSchema, proposal: Proposal) -> None:
    """Index and load a collection that `is_unfinished`."""
    indexes = client.prepare_index_params()
    for field in schema.vector_fields:
        if not client.list_indexes(schema.name, field_name=field.name):
            metric = proposal.fields[field.name].metric if field.name in proposal.fields else ""
            index = _index_body(field.name, "BM25" if field.holds_terms else metric or metric_for(field.data_type))
            indexes.add_index(index.field_name, index_type=index.index_type, metric_type=index.metric_type)
    if indexes:
        client.create_index(schema.name, indexes)
    client.load_collection(schema.name)


def _index_body(name: str, metric: str) -> b.IndexBody:
    index_type = "SPARSE_INVERTED_INDEX" if metric == "BM25" else "AUTOINDEX"
    return b.IndexBody(field_name=name, index_type=index_type, metric_type=metric)


def make_collection(client: Any, proposal: Proposal, *, is_key_guessed: bool = False) -> None:
    """Create, index and load the proposed collection."""
    try:
        _send(client, collection_body(proposal, is_key_guessed=is_key_guessed))
    except call_errors() as error:
        # Only the server can run the model, and it names the dimension when it refuses another.
        mismatch = _MODEL_DIMENSION.search(describe_error(error))
        if mismatch is None:
            raise
        _send(client, collection_body(proposal, int(mismatch[1]), is_key_guessed=is_key_guessed))


def _send(client: Any, body: b.CreateCollectionBody) -> None:
    """Make the calls of a client that correspond to the request."""
    import pymilvus

    assert body.schema is not None
    schema = client.create_schema(enable_dynamic_field=body.schema.enable_dynamic_field, description=DESCRIPTION)
    for field in body.schema.fields:
        name = type_of(field.data_type).name
        if name not in pymilvus.DataType.__members__:
            raise ProposalError(f"the installed pymilvus has no type {name}; try a later version")
        schema.add_field(field.field_name, pymilvus.DataType[name], **_field_arguments(field))
    for function in body.schema.functions:
        kind, names = (
            pymilvus.FunctionType[function.type.upper()],
            (function.input_field_names, function.output_field_names),
        )
        schema.add_function(pymilvus.Function(function.name, kind, *names, params=function.params))
    indexes = client.prepare_index_params()
    for index in body.index_params:
        indexes.add_index(index.field_name, index_type=index.index_type, metric_type=index.metric_type)
    client.create_collection(body.collection_name, schema=schema, index_params=indexes, properties=body.properties)


def _field_arguments(field: b.FieldBody) -> dict[str, Any]:
    arguments = {"is_primary": field.is_primary, "auto_id": field.auto_id, "nullable": field.nullable}
    optional = {
        "element_type": field.element_data_type and int(type_of(field.element_data_type)),
        "element_nullable": field.element_nullable,
        "description": field.description,
    }
    return arguments | field.element_type_params | {name: value for name, value in optional.items() if value}
