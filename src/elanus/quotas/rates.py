"""Rate limits as configured by settings and collection properties.

The units are Milvus's: MB (2^20 bytes) per second for writes, vectors per second for searches, and calls per second for
everything else.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from elanus.model.properties import (
    DELETE_RATE_PROPERTY,
    IMPORT_RATE_PROPERTY,
    INSERT_RATE_PROPERTY,
    QUERY_RATE_PROPERTY,
    SEARCH_RATE_PROPERTY,
    UPSERT_RATE_PROPERTY,
    read_property,
)


class Quota(StrEnum):
    """The request classes that can be rate limited."""

    NONE = "none"
    COLLECTION = "ddl"
    PARTITION = "partition"
    DATABASE = "database"
    INDEX = "index"
    FLUSH = "flush"
    COMPACTION = "compaction"
    INSERT = "insert"
    UPSERT = "upsert"
    DELETE = "delete"
    IMPORT = "import"
    SEARCH = "search"
    QUERY = "query"


class QuotaLevel(StrEnum):
    """The scope of a limit: the whole cluster, or each database, collection or partition."""

    CLUSTER = "cluster"
    DATABASE = "database"
    COLLECTION = "collection"
    PARTITION = "partition"


type LevelRates = Mapping[QuotaLevel, float]
"""The rate in units per second at each level that has a limit."""


class QuotaLimits(msgspec.Struct, frozen=True):
    """The server-wide limits.

    `denied` lists the disabled operations by their names in database properties: `writing`, `reading` or `ddl`.
    `storage` is the disk quota in MB at each level.
    """

    rates: Mapping[Quota, LevelRates] = {}
    denied: tuple[str, ...] = ()
    storage: Mapping[QuotaLevel, float] = {}


NO_LIMITS: Final = QuotaLimits()

_LEVELS: Final[Mapping[str, tuple[QuotaLevel, ...]]] = {
    Quota.DATABASE: (QuotaLevel.CLUSTER,),
    Quota.COLLECTION: (QuotaLevel.CLUSTER, QuotaLevel.DATABASE),
    Quota.PARTITION: (QuotaLevel.CLUSTER, QuotaLevel.DATABASE),
    Quota.INDEX: (QuotaLevel.CLUSTER, QuotaLevel.DATABASE),
    Quota.COMPACTION: (QuotaLevel.CLUSTER, QuotaLevel.DATABASE),
    Quota.FLUSH: (QuotaLevel.CLUSTER, QuotaLevel.DATABASE, QuotaLevel.COLLECTION),
}
"""The levels at which DDL and maintenance classes can be limited. Writes and reads can be limited at every level."""

_PROPERTIES: Final[Mapping[Quota, str]] = {
    Quota.INSERT: INSERT_RATE_PROPERTY,
    Quota.UPSERT: UPSERT_RATE_PROPERTY,
    Quota.DELETE: DELETE_RATE_PROPERTY,
    Quota.IMPORT: IMPORT_RATE_PROPERTY,
    Quota.SEARCH: SEARCH_RATE_PROPERTY,
    Quota.QUERY: QUERY_RATE_PROPERTY,
}
"""Milvus's per-collection rate limit properties."""
RATE_LIMIT_PROPERTIES: Final = frozenset(_PROPERTIES.values())
"""All collection properties that set a rate limit."""


def parse_rates(quota: str, text: str) -> LevelRates:
    """Parse a setting such as `100` (for the cluster) or `cluster=100 collection=10`. Raises ValueError if invalid."""
    rates: dict[QuotaLevel, float] = {}
    for part in text.replace(",", " ").split():
        level_name, separator, number = part.rpartition("=")
        levels = _LEVELS.get(quota, tuple(QuotaLevel))
        if (level_name if separator else QuotaLevel.CLUSTER) not in levels:
            raise ValueError(f"{quota} {part!r} names no level; use one of {', '.join(levels)}")
        rate = _number(number)
        if rate is None or rate <= 0:
            raise ValueError(f"{quota} {part!r} needs a number above 0; omit it for no limit")
        rates[QuotaLevel(level_name or QuotaLevel.CLUSTER)] = rate
    return rates


def rate_of_property(quota: Quota, properties: Mapping[str, str]) -> float | None:
    """Return the collection's own rate for this class, or None. 0 allows nothing."""
    return read_property(properties, _PROPERTIES[quota]) if quota in _PROPERTIES else None


def _number(text: str) -> float | None:
    try:
        number = float(text)
    except ValueError:
        return None
    return number if math.isfinite(number) else None
