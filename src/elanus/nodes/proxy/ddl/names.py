"""Name validation with Milvus's error messages. Field names are checked in `rows.names`."""

from __future__ import annotations

import re
from typing import Final

import msgspec

from elanus.base.errors import abbreviate
from elanus.base.limits import NAME_LENGTH_MAX
from elanus.model.errors import BadParameterError, CollectionNotFoundError, DatabaseNameError, RequestError
from elanus.model.requests import CollectionRequest, Request
from elanus.model.schema import DEFAULT_DATABASE
from elanus.rows.names import FIRST_CHARACTER, name_fault

_INDEX: Final = re.compile(r"[A-Za-z0-9_\[\]]+\Z")
_PARTITION: Final = re.compile(r"[A-Za-z0-9_\-]+\Z")
_FIRST_OF_PARTITION: Final = re.compile(r"[A-Za-z0-9_]")


def collection_name_fault(name: str) -> str:
    """Return why the name is invalid. Empty for 1..255 letters, digits and underscores not starting with a digit."""
    if name.isidentifier() and name.isascii() and len(name) <= NAME_LENGTH_MAX:
        return ""
    if not name:
        return "collection name should not be empty"
    fault = name_fault("collection", name)
    return fault and f"Invalid collection name: {abbreviate(name)}. {fault}"


def check_collection_name(name: str) -> None:
    """Raise BadParameterError for an invalid collection name."""
    if fault := collection_name_fault(name):
        raise BadParameterError(fault)


def check_collection(request: CollectionRequest, *, names_one: bool = True) -> None:
    """Validate a request's collection name. If `names_one` is False, the name is optional."""
    if request.collection or (names_one and not request.collection_id):
        check_collection_name(request.collection)


def check_resource_group_name(name: str) -> None:
    """Validate the name of a new resource group."""
    fault = name_fault("resource group", name) if name else "resource group name couldn't be empty"
    if fault:
        raise BadParameterError(f"Invalid resource group name {name}. {fault}")


def check_alias(name: str) -> None:
    """Validate an alias, by the rules for collection names."""
    if not name:
        raise BadParameterError("collection alias should not be empty")
    fault = name_fault("collection", name).replace("collection name", "collection alias")
    if fault:
        raise BadParameterError(f"Invalid collection alias: {name}. {fault}")


def check_partition_name(name: str) -> None:
    """Validate a partition name, which may start with a digit and contain dashes."""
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
    """Validate an index name. An empty name is valid: the server chooses one."""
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
    """Validate a database name: the rules for collection names, but a different error code."""
    fault = name_fault("database", name) if name else "database name couldn't be empty"
    if fault:
        raise DatabaseNameError(name, prefix=fault)


def check_known_name(request: CollectionRequest) -> None:
    """Raise CollectionNotFoundError for an invalid name, as Milvus does in place of a parameter error in some calls."""
    if (request.collection or not request.collection_id) and (fault := collection_name_fault(request.collection)):
        raise CollectionNotFoundError(request.database or DEFAULT_DATABASE, request.collection, prefix=fault)


def resolve_database[R: Request](request: R) -> R:
    """Return the request with the default database filled in."""
    return request if request.database else msgspec.structs.replace(request, database=DEFAULT_DATABASE)
