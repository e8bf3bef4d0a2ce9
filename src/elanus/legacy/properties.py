"""Released readers of single properties, which `read_property` has replaced."""

from __future__ import annotations

from collections.abc import Mapping

from elanus.model.properties import SEARCH_RATE_PROPERTY, read_property
from elanus.model.recall import TARGET_RECALL


def collection_target(properties: Mapping[str, str]) -> float | None:
    """Return a collection's target recall, if it has a valid one."""
    target: float | None = read_property(properties, TARGET_RECALL)
    return target


def limit_of(properties: Mapping[str, str], key: str) -> float | None:
    """Return the value of any key as a limit, or None if it is missing, negative or no number."""
    limit: float | None = read_property({SEARCH_RATE_PROPERTY: properties.get(key, "")}, SEARCH_RATE_PROPERTY)
    return limit
