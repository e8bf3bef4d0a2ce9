"""Row expiry (TTL): either one duration for the whole collection, or a per-row expiry time in a field."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
import numpy as np

from elanus.model.columns import Column, Mask
from elanus.model.properties import read_property
from elanus.model.schema import TTL_FIELD_PROPERTY, TTL_PROPERTY, CollectionSchema
from elanus.model.timestamp import compose


class Expiry(msgspec.Struct, frozen=True):
    """Per-row expiry: a row has expired if its TIMESTAMPTZ value, in microseconds, is <= `now_us`.

    NULL never expires.
    """

    field_id: int
    now_us: int


def expiry_of_rows(properties: Mapping[str, str], schema: CollectionSchema, now_ms: int) -> Expiry | None:
    """Return the per-row expiry as of `now_ms`, or None if the collection has no TTL field."""
    field = schema.field(properties.get(TTL_FIELD_PROPERTY, ""))
    return None if field is None else Expiry(field.field_id, now_ms * 1000)


def unexpired_mask(column: Column, now_us: int) -> Mask:
    """Return the mask of unexpired rows, given the column of expiry times."""
    mask = np.asarray(column.values) > now_us
    return mask if column.valid is None else mask | ~column.valid


def ttl_ms(properties: Mapping[str, str]) -> int:
    """Return the collection's TTL in milliseconds, or 0 if it has none."""
    seconds: int = read_property(properties, TTL_PROPERTY)
    return 1000 * seconds


def has_ttl(properties: Mapping[str, str]) -> bool:
    """Return whether rows expire, by the collection's TTL or by a field."""
    return bool(ttl_ms(properties) or properties.get(TTL_FIELD_PROPERTY))


def is_same_ttl(left: Mapping[str, str], right: Mapping[str, str]) -> bool:
    """Return whether two versions of a collection's properties expire the same rows."""
    return ttl_ms(left) == ttl_ms(right) and left.get(TTL_FIELD_PROPERTY, "") == right.get(TTL_FIELD_PROPERTY, "")


def expire_before(ttl_ms: int, now_ms: int) -> int:
    """Return the timestamp below which rows have expired, or 0 if there is no TTL."""
    return compose(max(now_ms - ttl_ms, 0)) if ttl_ms else 0


def longest_ttl(versions: Sequence[Mapping[str, str]]) -> Mapping[str, str]:
    """Return properties that expire only rows that all these versions of a collection's properties expire."""
    if all(map(ttl_ms, versions)):
        return max(versions, key=ttl_ms)
    field_names = {properties.get(TTL_FIELD_PROPERTY, "") for properties in versions}
    return {TTL_FIELD_PROPERTY: field_names.pop()} if len(field_names) == 1 else {}
