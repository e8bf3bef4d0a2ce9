"""The normalization of an imported column as earlier releases offered it."""

from __future__ import annotations

import pyarrow as pa

from elanus.exchange.readers.typed_columns import normalize_column
from elanus.exchange.values.value_parsing import exact_doubles


def plain_column(array: pa.Array) -> pa.Array:
    """Normalize a column. Decimals become doubles, or strings if that would round one."""
    if array.type == pa.large_binary():  # JSON documents
        return array
    array = normalize_column(array, lambda note: None)
    if not pa.types.is_decimal(array.type):
        return array
    doubles = exact_doubles(array)
    return array.cast(pa.large_string()) if doubles is None else doubles
