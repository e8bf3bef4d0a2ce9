"""Disk quotas for the cluster, each database, each collection and each partition.

Quotas are in MB (2^20 bytes), as in Milvus's settings and properties. A property overrides the setting.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from elanus.base.limits import MIB
from elanus.model.properties import (
    COLLECTION_QUOTA_PROPERTY,
    DATABASE_QUOTA_PROPERTY,
    PARTITION_QUOTA_PROPERTY,
    read_property,
)
from elanus.quotas.rates import QuotaLevel

type StorageQuotas = Mapping[QuotaLevel, float]
"""The quota at each level that has one."""

_COLLECTION_PROPERTIES: Final[Mapping[QuotaLevel, str]] = {
    QuotaLevel.COLLECTION: COLLECTION_QUOTA_PROPERTY,
    QuotaLevel.PARTITION: PARTITION_QUOTA_PROPERTY,
}


class StoredSize(msgspec.Struct, frozen=True):
    """A collection's stored bytes per partition, as counted against quotas."""

    database: str
    collection: str
    collection_id: int
    partitions: dict[int, int]


def quotas_of(settings: StorageQuotas, database: Mapping[str, str], collection: Mapping[str, str]) -> StorageQuotas:
    """Return the quotas that apply to a collection, given the settings and its database's and own properties."""
    configured = {QuotaLevel.DATABASE: read_property(database, DATABASE_QUOTA_PROPERTY)}
    configured.update((level, read_property(collection, key)) for level, key in _COLLECTION_PROPERTIES.items())
    return {**settings, **{level: quota for level, quota in configured.items() if quota is not None}}


def is_full(stored_bytes: Mapping[QuotaLevel, int], quotas: StorageQuotas) -> bool:
    """Return whether the quota is reached at any of the given levels."""
    return any(size_bytes >= quotas[level] * MIB for level, size_bytes in stored_bytes.items() if level in quotas)
