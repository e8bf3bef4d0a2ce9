"""Names of what can be defined, but fields (`rows.names`), with Milvus's texts."""

from __future__ import annotations

import re
from typing import Final

from elanus.base.limits import NAME_LENGTH_MAX
from elanus.model.errors import BadParameterError, DatabaseNameError, RequestError
from elanus.model.requests import CollectionRequest
from elanus.rows.names import FIRST_CHARACTER, name_fault

_INDEX: Final = re.compile(r"[A-Za-z0-9_\[\]]+\Z")
_PARTITION: Final = re.compile(r"[A-Za-z0-9_\-]+\Z")
_FIRST_OF_PARTITION: Final = re.compile(r"[A-Za-z0-9_]")


def collection_name_fault(name: str) -> str:
    """What is wrong with it; empty for 1..255 letters, digits and underscores, the first not a digit."""
    if not name:
        return "collection name should not be empty"
    fault = name_fault("collection", name)
    return fault and f"Invalid collection name: {name}. {fault}"


def check_collection_name(name: str) -> None:
    """Refuse a name that no collection can have."""
    if fault := collection_name_fault(name):
        raise BadParameterError(fault)


def check_collection(request: CollectionRequest, *, names_one: bool = True) -> None:
    """Refuse a request for a name that no collection can have. Without `names_one` the collection may be left out."""
    if request.collection or (names_one and not request.collection_id):
        check_collection_name(request.collection)


def check_alias(name: str) -> None:
    """As collection names."""
    if not name:
        raise BadParameterError("collection alias should not be empty")
    fault = name_fault("collection", name).replace("collection name", "collection alias")
    if fault:
        raise BadParameterError(f"Invalid collection alias: {name}. {fault}")


def check_partition_name(name: str) -> None:
    """May start with a digit and hold dashes."""
    fault = ""
    if not name.strip():
        fault = "Partition name should not be empty."
    elif len(name) > NAME_LENGTH_MAX:
        fault = f"The length of a partition name must be less than {NAME_LENGTH_MAX} characters."
    elif not _FIRST_OF_PARTITION.match(name):
        fault = "The first character of a partition name must be an underscore or letter."
    elif not _PARTITION.match(name):
        fault = "Partition name can only contain numbers, letters and underscores."
    if fault:
        raise RequestError(f"Invalid partition name: {name.strip()}. {fault}")


def check_index_name(name: str) -> None:
    """Empty is fine: the server chooses."""
    if not name:
        return
    if len(name) > NAME_LENGTH_MAX:
        raise BadParameterError(
            f"Invalid index name: {name}. The length of a index name must be less than {NAME_LENGTH_MAX} characters."
        )
    if not FIRST_CHARACTER.match(name):
        raise BadParameterError(
            f"Invalid index name: {name}. The first character of a index name must be an underscore or letter."
        )
    if not _INDEX.match(name):
        raise BadParameterError(
            f"Invalid index name: {name}. Index name can only contain numbers, letters, underscores and brackets."
        )


def check_database_name(name: str) -> None:
    """As collection names, with a code of its own."""
    fault = name_fault("database", name) if name else "database name couldn't be empty"
    if fault:
        raise DatabaseNameError(name, prefix=fault)
