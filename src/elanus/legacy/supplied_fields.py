"""How release 0.4.0's import kept keys and embeddings: by turning properties on."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import msgspec

from elanus.exchange.client import MilvusServer, call_errors, describe_error
from elanus.exchange.copying import accepts_automatic_keys
from elanus.exchange.readers.file_readers import TableSource
from elanus.exchange.schema.proposal import Proposal
from elanus.exchange.schema.proposal_notes import describe_generated
from elanus.exchange.schema.survey import SurveyResult
from elanus.exchange.stored_state import restore_properties
from elanus.exchange.tables.supplied_fields import find_key_column, find_matching_embeddings, has_automatic_keys
from elanus.model.properties import ALLOW_INSERT_AUTO_ID_PROPERTY, SUPPLIED_OUTPUTS_PROPERTY, is_enabled
from elanus.model.schema import CollectionSchema


def find_supplied(
    client: Any, schema: CollectionSchema, found: SurveyResult, sources: Sequence[TableSource]
) -> set[str]:
    """Return the fields that the collection would generate, but whose values the files bring."""
    supplied = find_matching_embeddings(schema, sources) if MilvusServer(client).is_elanus() else set()
    if schema.primary.auto_id and (column := find_key_column(schema, found)) is not None:
        properties = client.describe_collection(schema.name).get("properties", {})
        is_allowed = is_enabled(properties, ALLOW_INSERT_AUTO_ID_PROPERTY)
        if is_allowed or (has_automatic_keys(sources, column) and accepts_automatic_keys(client)):
            supplied.add(schema.primary.name)
    return supplied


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


@contextmanager
def enabled_property(client: Any, collection: str, key: str) -> Iterator[None]:
    """Turn a property on within the block. Raises one of `client.call_errors` if the user may not."""
    original = client.describe_collection(collection).get("properties", {})
    if is_enabled(original, key):
        yield
        return
    client.alter_collection_properties(collection, {key: "true"})
    try:
        yield
    finally:
        restore_properties(client, collection, [key], original)
