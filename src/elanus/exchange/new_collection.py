"""Creates the collection that an import has proposed, on any Milvus server."""

from __future__ import annotations

import re
from typing import Any, Final

import msgspec

from elanus.exchange.analyzer_choice import ANALYZERS, STANDARD, UNICODE
from elanus.exchange.client import call_errors, describe_error
from elanus.exchange.proposal import EMBEDDED, MODEL_DIMENSION, FieldProposal, Proposal, ProposalError
from elanus.exchange.reporter import Reporter
from elanus.model.types import DataType
from elanus.wire.rest import bodies as b
from elanus.wire.rest.schemas import type_of

_METRICS: Final = {DataType.SPARSE_FLOAT_VECTOR: "IP", DataType.BINARY_VECTOR: "HAMMING"}
_MODEL_DIMENSION: Final = re.compile(r"the embedding obtained from the model is \[(\d+)\]")


def metric_for(vector_type: DataType) -> str:
    """Return the default metric of an imported vector field."""
    return _METRICS.get(vector_type, "COSINE")


def text_search_parameters(proposal: Proposal, name: str) -> dict[str, Any]:
    """Return the parameters that give the field full-text search and `text_match`, if it is to have them."""
    if name not in proposal.analyzers:
        return {}
    return {"enable_analyzer": True, "enable_match": True, "analyzer_params": ANALYZERS[proposal.analyzers[name]]}


def collection_body(proposal: Proposal, model_dimension: int = MODEL_DIMENSION) -> b.CreateCollectionBody:
    """Return the fields, functions and indexes of a proposal, as the REST request that creates them."""
    declared = {name: field for name, field in proposal.fields.items() if not field.undeclared}
    fields = [_field_body(name, field, text_search_parameters(proposal, name)) for name, field in declared.items()]
    indexes = [
        b.IndexBody(field_name=name, index_type="AUTOINDEX", metric_type=field.metric or metric_for(field.data_type))
        for name, field in declared.items()
        if field.data_type.is_vector
    ]
    functions = []
    for name, terms in proposal.term_fields.items():
        fields.append(b.FieldBody(field_name=terms, data_type="SparseFloatVector"))
        indexes.append(b.IndexBody(field_name=terms, index_type="SPARSE_INVERTED_INDEX", metric_type="BM25"))
        names = {"input_field_names": [name], "output_field_names": [terms]}
        params = proposal.term_parameters(name)
        functions.append(b.FunctionBody(name=f"count_{terms}", type="BM25", params=params, description="", **names))
    if proposal.embed:
        dimension, model = {"dim": model_dimension}, proposal.model_parameters
        fields.append(b.FieldBody(field_name=EMBEDDED, data_type="FloatVector", element_type_params=dimension))
        indexes.append(b.IndexBody(field_name=EMBEDDED, index_type="AUTOINDEX", metric_type="COSINE"))
        names = {"input_field_names": [proposal.embed], "output_field_names": [EMBEDDED]}
        functions.append(b.FunctionBody(name="embed", type="TextEmbedding", params=model, description="", **names))
    schema = b.SchemaBody(fields=fields, functions=functions, enable_dynamic_field=declared != proposal.fields)
    return b.CreateCollectionBody(collection_name=proposal.collection, schema=schema, index_params=indexes)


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
        description=field.description,
    )


def create_proposed(client: Any, proposal: Proposal, reporter: Reporter, *, is_analyzer_named: bool) -> None:
    """Create the collection. If the server lacks an analyzer that the user did not ask for, use the standard one."""
    try:
        make_collection(client, proposal)
    except call_errors() as error:
        is_guess = UNICODE in proposal.analyzers.values() and not is_analyzer_named
        if not is_guess or UNICODE not in describe_error(error):
            raise
        reporter.note(f"This server has no {UNICODE} analyzer, so {STANDARD} is used, which cuts words at some marks.")
        analyzers = {name: STANDARD if kind == UNICODE else kind for name, kind in proposal.analyzers.items()}
        analyzer = analyzers.pop(proposal.words, STANDARD)
        make_collection(client, msgspec.structs.replace(proposal, analyzer=analyzer, more_words=analyzers))


def make_collection(client: Any, proposal: Proposal) -> None:
    """Create, index and load the proposed collection."""
    try:
        _send(client, collection_body(proposal))
    except call_errors() as error:
        # Only the server can run the model, and it names the dimension when it refuses another.
        mismatch = _MODEL_DIMENSION.search(describe_error(error))
        if mismatch is None:
            raise
        _send(client, collection_body(proposal, int(mismatch[1])))


def _send(client: Any, body: b.CreateCollectionBody) -> None:
    """Make the calls of a client that correspond to the request."""
    import pymilvus

    assert body.schema is not None
    schema = client.create_schema(enable_dynamic_field=body.schema.enable_dynamic_field)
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
    client.create_collection(body.collection_name, schema=schema, index_params=indexes)


def _field_arguments(field: b.FieldBody) -> dict[str, Any]:
    arguments = {"is_primary": field.is_primary, "auto_id": field.auto_id, "nullable": field.nullable}
    optional = {
        "element_type": field.element_data_type and int(type_of(field.element_data_type)),
        "element_nullable": field.element_nullable,
        "description": field.description,
    }
    return arguments | field.element_type_params | {name: value for name, value in optional.items() if value}
