"""Imports files: creates the collection from a proposal and fills it with `write`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib.metadata import version
from typing import Any, Final, NamedTuple

import msgspec
import pyarrow as pa

from elanus.base.errors import ElanusError
from elanus.exchange.analyzer_choice import ANALYZERS
from elanus.exchange.bulk_import import bulk_import_batches
from elanus.exchange.client import MilvusServer, call_errors, describe_error
from elanus.exchange.coercion import fit
from elanus.exchange.copying import accepts_automatic_keys
from elanus.exchange.export_origin import matching_embeddings
from elanus.exchange.file_readers import TableSource
from elanus.exchange.proposal import (
    EMBEDDED,
    FAULTS_SHOWN,
    MODEL_DIMENSION,
    WORDS,
    FieldProposal,
    Proposal,
    ProposalError,
    SurveyResult,
    describe_generated,
    is_exported,
)
from elanus.exchange.stored_state import embedding_functions, enabled_property
from elanus.exchange.table_detection import RowFault
from elanus.exchange.writing import last_of_each, write
from elanus.model.properties import SUPPLIED_OUTPUTS_PROPERTY, is_enabled
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType
from elanus.rows.rules import ALLOW_INSERT_AUTO_ID_PROPERTY

_METRICS: Final = {DataType.SPARSE_FLOAT_VECTOR: "IP", DataType.BINARY_VECTOR: "HAMMING"}


class BadRowsError(ElanusError):
    """Some rows cannot be imported. The message lists them."""


def has_later_types() -> bool:
    """Return whether the installed pymilvus, which creates the collection, supports TEXT and null array elements."""
    return int(version("pymilvus").partition(".")[0]) >= 3


def metric_for(vector_type: DataType) -> str:
    """Return the default metric of an imported vector field."""
    return _METRICS.get(vector_type, "COSINE")


def text_search_parameters(proposal: Proposal, name: str) -> dict[str, Any]:
    """Return the parameters that give the field full-text search and `text_match`, if it is to have them."""
    if name != proposal.words:
        return {}
    return {"enable_analyzer": True, "enable_match": True, "analyzer_params": ANALYZERS[proposal.analyzer]}


def make_collection(client: Any, proposal: Proposal) -> None:
    """Create, index and load the proposed collection."""
    import pymilvus

    try:
        _create_collection(client, proposal, MODEL_DIMENSION)
    except pymilvus.MilvusException as error:
        # Only the server can run the model, and it names the dimension when it refuses another.
        mismatch = re.search(r"the embedding obtained from the model is \[(\d+)\]", error.message)
        if mismatch is None:
            raise
        _create_collection(client, proposal, int(mismatch[1]))


def _create_collection(client: Any, proposal: Proposal, model_dimension: int) -> None:
    import pymilvus

    kinds = pymilvus.DataType
    schema = client.create_schema(enable_dynamic_field=any(field.undeclared for field in proposal.fields.values()))
    indexes = client.prepare_index_params()
    for name, field in proposal.fields.items():
        if field.undeclared:
            continue
        if field.data_type.name not in kinds.__members__:
            raise ProposalError(f"the installed pymilvus has no type {field.data_type.name}; try a later version")
        more = text_search_parameters(proposal, name)
        schema.add_field(name, kinds[field.data_type.name], **_parameters(field), **more)
        if field.data_type.is_vector:
            indexes.add_index(name, index_type="AUTOINDEX", metric_type=field.metric or metric_for(field.data_type))
    if proposal.words:
        schema.add_field(WORDS, kinds.SPARSE_FLOAT_VECTOR)
        schema.add_function(pymilvus.Function("count_words", pymilvus.FunctionType.BM25, [proposal.words], [WORDS]))
        indexes.add_index(WORDS, index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
    if proposal.embed:
        schema.add_field(EMBEDDED, kinds.FLOAT_VECTOR, dim=model_dimension)
        kind, params = pymilvus.FunctionType.TEXTEMBEDDING, proposal.model_parameters
        schema.add_function(pymilvus.Function("embed", kind, [proposal.embed], [EMBEDDED], params=params))
        indexes.add_index(EMBEDDED, index_type="AUTOINDEX", metric_type="COSINE")
    client.create_collection(proposal.collection, schema=schema, index_params=indexes)


def _parameters(field: FieldProposal) -> dict[str, Any]:
    found: dict[str, Any] = {"is_primary": field.key, "auto_id": field.auto, "nullable": field.nullable}
    if field.data_type is DataType.VARCHAR or field.element == DataType.VARCHAR.name:
        found["max_length"] = field.max_length
    if field.data_type is DataType.ARRAY:
        found |= {"element_type": int(DataType[field.element]), "max_capacity": field.max_capacity}
    if field.element_nullable:
        found["element_nullable"] = True
    if field.dim:
        found["dim"] = field.dim
    return found


def find_supplied(
    client: Any, schema: CollectionSchema, found: SurveyResult, sources: Sequence[TableSource]
) -> set[str]:
    """Return the fields that the collection would generate, but whose values the files bring.

    These are the automatic keys of an export, or of any file if the collection allows that, and an export's embeddings
    if its function is the collection's.
    """
    supplied = set()
    key = next((column for name, column in found.columns.items() if name.lower() == schema.primary.name.lower()), None)
    if schema.primary.auto_id and key is not None:
        properties = client.describe_collection(schema.name).get("properties", {})
        is_allowed = is_enabled(properties, ALLOW_INSERT_AUTO_ID_PROPERTY)
        if is_allowed or (is_exported(sources, key) and accepts_automatic_keys(client)):
            supplied.add(schema.primary.name)
    embeddings = set(embedding_functions(schema))
    for source in sources:
        if not embeddings or source.origin is None:
            return supplied
        embeddings &= matching_embeddings(source.origin, (chunk.columns for chunk in source.read()), schema)
    return supplied | embeddings if MilvusServer(client).is_elanus() else supplied


@contextmanager
def accepting_supplied(client: Any, proposal: Proposal, note: Callable[[str], None]) -> Iterator[Proposal]:
    """Let the collection take the fields of `find_supplied` within the block. Yield the proposal of those it takes.

    If the user may not alter the collection, it generates them instead, and `note` is told.
    """
    fields = dict(proposal.fields)
    with ExitStack() as stack:
        for field in MilvusServer(client).describe(proposal.collection)[0].fields:
            if field.name not in fields or not (field.auto_id or field.is_function_output):
                continue
            key = ALLOW_INSERT_AUTO_ID_PROPERTY if field.auto_id else SUPPLIED_OUTPUTS_PROPERTY
            try:
                stack.enter_context(enabled_property(client, proposal.collection, key))
            except call_errors() as error:
                note(f"Cannot set {key} ({describe_error(error)}), so {describe_generated(field)}.")
                del fields[field.name]
        yield msgspec.structs.replace(proposal, fields=fields)


def fitted_batches(
    sources: Sequence[TableSource], proposal: Proposal, on_faults: Callable[[Sequence[RowFault]], None]
) -> Iterator[pa.RecordBatch]:
    """Yield the valid rows of all files, coerced to the fields. `on_faults` receives the others and may raise."""
    for source in sources:
        for chunk in source.read():
            batch, faults = fit(source.path, chunk, proposal, is_text=source.is_text, is_json=source.is_json)
            if faults:
                on_faults(faults)
            yield batch


class RowCheck(NamedTuple):
    """The number of valid rows, the number of invalid ones, and descriptions of the first of those."""

    row_count: int
    fault_count: int = 0
    faults: Sequence[str] = ()


def check_rows(sources: Sequence[TableSource], proposal: Proposal, progress: Callable[[int], None]) -> RowCheck:
    """Convert every row without writing it."""
    first: list[str] = []
    row_count = fault_count = 0

    def count(faults: Sequence[RowFault]) -> None:
        nonlocal fault_count
        fault_count += len(faults)
        first.extend(map(str, sorted(faults, key=lambda fault: fault.line)[: FAULTS_SHOWN - len(first)]))

    for batch in fitted_batches(sources, proposal, count):
        row_count += batch.num_rows
        progress(row_count + fault_count)
    return RowCheck(row_count, fault_count, first)


def fill(
    client: Any,
    proposal: Proposal,
    batches: Iterator[pa.RecordBatch],
    progress: Callable[[int], None],
    *,
    replace: bool,
    objects: str = "",
    **row_security: Any,
) -> int:
    """Write all batches and return the row count.

    `replace` upserts, which makes the import repeatable. Pass `objects`, the directory of a local server's object
    store, to load many new rows with a bulk import. `row_security` has those arguments of `write`.
    """
    if objects:
        return bulk_import_batches(client, objects, proposal.collection, batches, progress)

    def counted() -> Iterator[pa.RecordBatch]:
        count = 0
        for batch in batches:
            yield batch
            count += batch.num_rows
            progress(count)

    if replace and (schema := MilvusServer(client).describe(proposal.collection)[0]).primary.auto_id:
        return sum(_replace_keeping_keys(client, schema, batch, row_security) for batch in counted())
    return write(client, proposal.collection, counted(), upsert=replace, **row_security).row_count


def _replace_keeping_keys(
    client: Any, schema: CollectionSchema, batch: pa.RecordBatch, row_security: Mapping[str, Any]
) -> int:
    """Delete and insert rows, since an upsert would give them new automatic keys. Return the batch's row count."""
    if batch.num_rows:
        rows = last_of_each(batch, schema.primary.name)
        options = {name: value for name, value in row_security.items() if value}
        client.delete(schema.name, ids=rows[schema.primary.name].to_pylist(), **options)
        write(client, schema.name, rows, **row_security)
    return int(batch.num_rows)
