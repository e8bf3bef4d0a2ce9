"""The job that reads an uploaded file, or the demo data, and turns it into write requests."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa

from elanus.console import demo, worker
from elanus.exchange import proposal as proposals
from elanus.exchange.analyzer_choice import ANALYZERS
from elanus.exchange.file_readers import TableSource, TextFileOptions, open_source
from elanus.exchange.importing import (
    BadRowsError,
    RowCheck,
    check_rows,
    fitted_batches,
    metric_for,
    text_search_parameters,
)
from elanus.exchange.proposal import EMBEDDED, MODEL_DIMENSION, FieldProposal, Proposal
from elanus.exchange.writing import write_requests
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType
from elanus.nodes.protocols.codec import decode
from elanus.wire.console.protocol import FileBody, FileReview, ImportPlan
from elanus.wire.rest import bodies as b


class ImportJob:
    """One import. The route calls `read_file` or `read_demo`, then `begin_writes`, then `next_write` until the end."""

    def __init__(self, scratch: Path) -> None:
        os.chdir(scratch)  # Relative paths keep the server's directories out of error messages.
        self._batches: Callable[[], Any] = tuple
        self._requests: Iterator[bytes] = iter(())

    def read_file(
        self, provided: dict[str, Any], schema: bytes | None, accepts_extra_inputs: bool = True
    ) -> ImportPlan:
        """Check every row. `schema` is that of an existing target. Raises ElanusError if the file is unusable."""
        body = msgspec.convert(provided, FileBody)
        sources = [self._open(body)]
        found = proposals.survey(sources, lambda _: None)
        if not found.row_count:
            raise BadRowsError(f"there are no rows in {body.file_name}")
        if body.proposal is not None and schema is None:
            proposal = proposals.convert_proposal(body.proposal)
        else:
            name, requested = proposals.collection_name([body.file_name]), [body.decimal, body.dates]
            proposal = proposals.propose(name, found, sources, requested, proposals.TextColumns())
        existing = None if schema is None else decode(schema, CollectionSchema)
        if existing is not None:
            proposal = proposals.adapt_proposal(existing, proposal, keeps_names=not sources[0].is_text)
        proposal, left_out = proposals.fit_extra_words(proposal, is_accepted=accepts_extra_inputs)
        proposals.require_columns(proposal, found, existing)
        is_proved = schema is None and body.proposal is None and proposals.has_proved(found, proposal, sources)
        checked = RowCheck(found.row_count) if is_proved else check_rows(sources, proposal, lambda _: None)
        self._batches = lambda: fitted_batches(sources, proposal, lambda _: None)
        review = FileReview(
            proposal=msgspec.to_builtins(proposal),
            examples={name: list(values) for name, values in proposals.examples_of(proposal, found).items()},
            # The page shows the analyzer in a control, not in a note.
            notes=proposals.notes_on(
                msgspec.structs.replace(proposal, words=""),
                found,
                sources,
                is_there=schema is not None,
                schema=existing,
            )
            + left_out,
            row_count=checked.row_count,
            fault_count=checked.fault_count,
            faults=list(checked.faults),
            analyzers=list(ANALYZERS),
            suggested_analyzers=proposals.suggest_analyzers(proposal, found),
        )
        has_keys = any(field.key and not field.auto for field in proposal.fields.values())
        return ImportPlan(review, collection_body(proposal) if schema is None else None, has_keys)

    def _open(self, body: FileBody) -> TableSource:
        """Store the upload under a name of which only the extension, which selects the reader, is the user's."""
        extension = re.search(r"(\.[A-Za-z0-9]{1,8})?(\.gz)?\Z", body.file_name)
        name = f"upload{extension[0] if extension else ''}"
        Path(name).write_bytes(body.content)
        source = open_source(name, TextFileOptions(body.encoding, body.separator))
        return source._replace(path=body.file_name.removesuffix(".gz"))

    def read_demo(self) -> ImportPlan:
        """Plan the import of the demo data."""
        packages: pa.Table = demo.packages()
        self._batches = lambda: packages.to_batches()
        proposal = {"collection": demo.COLLECTION.collection_name}
        review = FileReview(proposal=proposal, examples={}, notes=[], row_count=len(packages), fault_count=0, faults=[])
        return ImportPlan(review, demo.COLLECTION, has_keys=True)

    def begin_writes(self, schema: bytes, upsert: bool) -> None:
        """Start to convert the valid rows for the collection with this schema."""
        self._requests = write_requests(decode(schema, CollectionSchema), iter(self._batches()), upsert=upsert)

    def next_write(self) -> bytes:
        """Return the next Insert or Upsert message, or no bytes after the last."""
        return next(self._requests, b"")


def collection_body(proposal: Proposal) -> b.CreateCollectionBody:
    """Return the REST request for the collection that `exchange.importing.make_collection` creates with a client."""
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
        dimension, model = {"dim": MODEL_DIMENSION}, proposal.model_parameters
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


def main() -> None:
    """Run the job in this process."""
    worker.serve(ImportJob)
