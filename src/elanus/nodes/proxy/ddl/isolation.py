"""Partition key isolation: each search of the collection covers a single partition key value.

With the property set, every search filter must fix the key with one `==`, and vector indexes must be HNSW.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from elanus.expr.binding.bound_tree import And, Compare, Filter, Not, OperandKind, Or, Tree, operands
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.properties import ISOLATION_PROPERTY, is_enabled
from elanus.model.schema import CollectionSchema
from elanus.nodes.proxy.collection_info import CollectionEntry

_INDEX_TYPES: Final = ("HNSW", "AUTOINDEX")
_UNPINNED: Final = "partition key not found in expr or the expr is invalid when validating partition key isolation"


class IsolatedIndexError(RequestError):
    """Code 702: the isolation mode cannot change while a vector index exists."""

    code = 702


def is_isolated(properties: Mapping[str, str]) -> bool:
    return is_enabled(properties, ISOLATION_PROPERTY)


def check_isolation(properties: Mapping[str, str], schema: CollectionSchema) -> None:
    """Reject isolation on a collection without a partition key."""
    if is_isolated(properties) and schema.partition_key is None:
        raise BadParameterError(
            "partition key isolation mode is enabled but no partition key field is set. "
            "Please set the partition key first"
        )


def check_isolation_change(entry: CollectionEntry, properties: Mapping[str, str], keys: tuple[str, ...]) -> None:
    """Reject changing the isolation mode of a collection that has a vector index."""
    old = is_isolated(entry.view.description.properties)
    new = is_isolated(properties) if ISOLATION_PROPERTY in properties else old and ISOLATION_PROPERTY not in keys
    check_isolation(properties, entry.schema)
    if new != old and any(field.field_id in entry.indexes for field in entry.schema.vector_fields):
        raise IsolatedIndexError(
            "can not alter partition key isolation mode if the collection already has a vector index. "
            "Please drop the index first"
        )


def check_isolated_index(entry: CollectionEntry, index_type: str) -> None:
    """Reject vector index types other than HNSW on an isolated collection."""
    if is_isolated(entry.view.description.properties) and index_type.upper() not in _INDEX_TYPES:
        raise BadParameterError(
            f"partition key isolation mode is enabled, only HNSW is supported, but got index type {index_type}"
        )


def check_pinned(entry: CollectionEntry, bound: Filter | None) -> None:
    """Reject a search of an isolated collection whose filter or row policies do not fix the partition key."""
    key = entry.partition_key
    if key is None or not is_isolated(entry.view.description.properties):
        return
    if entry.guard is not None and entry.guard.pins_partition_key:
        return
    root = None if bound is None else bound.root
    if root is None or not _pins(root, key.field_id):
        raise RequestError(_UNPINNED)


def _pins(tree: Tree, field_id: int) -> bool:
    """Return whether the filter is TRUE for only one key value. Raises RequestError for other uses of the key."""
    if isinstance(tree, And):
        pinned = [_pins(child, field_id) for child in tree.children]
        return any(pinned)
    if all(operand.field_id != field_id for operand in operands(tree)):
        return False
    match tree:
        case Compare(operand, "==", _) if operand.kind is OperandKind.FIELD:
            return True
        case Or():
            word = "OR"
        case Not():
            word = "NOT"
        case Compare(_, symbol, _):
            word = symbol
        case _:
            word = "IN"
    raise RequestError(f"partition key isolation does not support {word}")
