"""The fields by which a collection of documents' passages is recognized."""

from __future__ import annotations

from typing import Final

from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType

TEXT: Final = "text"
DIGEST: Final = "file_digest"
_TYPES: Final = {
    **dict.fromkeys(("id", "folder", "path", "heading", TEXT), DataType.VARCHAR),
    **dict.fromkeys(("page", "line"), DataType.INT32),
}


def has_passages(schema: CollectionSchema) -> bool:
    """Return whether a collection has the fields of passages."""
    types = {field.name: field.data_type for field in schema.fields}
    return _TYPES.items() <= types.items() and schema.primary.name == "id" and not schema.primary.auto_id
