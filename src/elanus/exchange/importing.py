"""Imports files: creates the collection from a proposal and fills it with `write`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from importlib.metadata import version
from typing import Any, Final, NamedTuple

import pyarrow as pa

from elanus.base.errors import ElanusError
from elanus.exchange.analyzer_choice import ANALYZERS
from elanus.exchange.bulk_import import bulk_import_batches
from elanus.exchange.client import MilvusServer
from elanus.exchange.coercion import fit
from elanus.exchange.file_readers import TableSource
from elanus.exchange.proposal import (
    EMBEDDED,
    FAULTS_SHOWN,
    MODEL_DIMENSION,
    FieldProposal,
    Proposal,
    ProposalError,
)
from elanus.exchange.supplied_fields import Support, probe_options
from elanus.exchange.table_detection import RowFault
from elanus.exchange.writing import write_table
from elanus.model.types import DataType
from elanus.wire.proto.own_options import KEEP_KEYS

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
    if name not in proposal.analyzers:
        return {}
    return {"enable_analyzer": True, "enable_match": True, "analyzer_params": ANALYZERS[proposal.analyzers[name]]}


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
    for name, terms in proposal.term_fields.items():
        schema.add_field(terms, kinds.SPARSE_FLOAT_VECTOR)
        kind, params = pymilvus.FunctionType.BM25, proposal.term_parameters(name)
        schema.add_function(pymilvus.Function(f"count_{terms}", kind, [name], [terms], params=params))
        indexes.add_index(terms, index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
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
    if field.description:
        found["description"] = field.description
    return found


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
    options: Sequence[str] | None = None,
    **row_security: Any,
) -> int:
    """Write all batches and return the row count.

    `replace` upserts, which makes the import repeatable. Pass `objects`, the directory of a local server's object
    store, to load many new rows with a bulk import. `row_security` has those arguments of `write`. `options` are those
    of `SuppliedFields`. Without them, rows with automatic keys keep their keys if the server can replace such rows, and
    are inserted otherwise.
    """
    if objects:
        return bulk_import_batches(client, objects, proposal.collection, batches, progress)

    def counted() -> Iterator[pa.RecordBatch]:
        count = 0
        for batch in batches:
            yield batch
            count += batch.num_rows
            progress(count)

    if options is None:
        options = ()
        if replace and MilvusServer(client).describe(proposal.collection)[0].primary.auto_id:
            replace = probe_options(client, proposal.collection, [KEEP_KEYS], row_security) is Support.GRANTED
            options = (KEEP_KEYS,) if replace else ()
    return write_table(client, proposal.collection, counted(), row_security, upsert=replace, options=options).row_count
