"""The fields by which a collection of documents' passages is recognized."""

from __future__ import annotations

from typing import Final

from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType

TEXT: Final = "text"
DIGEST: Final = "file_digest"
POSITION: Final = "position"
POSITION_DESCRIPTION: Final = "The passage's number in its file, from 1. Written by elanus import."
"""Tells the import's field from a user's own of that name, so it must never change."""
_TYPES: Final = {
    **dict.fromkeys(("id", "folder", "path", "heading", TEXT), DataType.VARCHAR),
    **dict.fromkeys(("page", "line"), DataType.INT32),
}


def has_positions(schema: CollectionSchema) -> bool:
    """Return whether the import has created the collection's field `position`."""
    field = schema.field(POSITION)
    return field is not None and field.description == POSITION_DESCRIPTION


def has_passages(schema: CollectionSchema) -> bool:
    """Return whether a collection has the fields of passages."""
    types = {field.name: field.data_type for field in schema.fields}
    return _TYPES.items() <= types.items() and schema.primary.name == "id" and not schema.primary.auto_id
