"""How long the rows of a collection live: all of them equally long, or each until the time in one of its fields."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
import numpy as np

from elanus.model.columns import Column, Mask
from elanus.model.schema import CollectionSchema
from elanus.model.timestamp import compose

TTL_PROPERTY: Final = "collection.ttl.seconds"
"""Of a collection."""
TTL_FIELD_PROPERTY: Final = "ttl_field"
"""Names the field with the time of each row."""


class Expiry(msgspec.Struct, frozen=True):
    """Rows are gone whose time, in microseconds in a TIMESTAMPTZ field, has come at `now_us`. NULL never comes."""

    field_id: int
    now_us: int


def expiry_of_rows(properties: Mapping[str, str], schema: CollectionSchema, now_ms: int) -> Expiry | None:
    """Which rows of a collection are gone by a time of their own; None where they have none."""
    field = schema.field(properties.get(TTL_FIELD_PROPERTY, ""))
    return None if field is None else Expiry(field.field_id, now_ms * 1000)


def living(column: Column, now_us: int) -> Mask:
    """Which rows live on, of the field with their times."""
    mask = np.asarray(column.values) > now_us
    return mask if column.valid is None else mask | ~column.valid


def ttl_ms(properties: Mapping[str, str]) -> int:
    """Time to live in milliseconds; 0 where rows live for ever."""
    return max(int(properties.get(TTL_PROPERTY, "0") or "0"), 0) * 1000


def expire_before(ttl_ms: int, now_ms: int) -> int:
    """Rows with a timestamp below it have outlived their time to live; 0 where they live for ever."""
    return compose(max(now_ms - ttl_ms, 0)) if ttl_ms else 0
