"""The dictionary of an index: its sorted distinct values (strings bytewise), and searches in it."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.sorted_search import search_sorted
from elanus.expr.operators.arrays import compare_values, sorted_span, take_values
from elanus.expr.operators.sets import BoolSet, NumberSet, StringSet, ValueSet
from elanus.index.scalars.contract import KeyOrdinals
from elanus.model.columns import Rows, Values

EXACT_MAX = 1 << 53
"""An integer of smaller magnitude is exact as a double, and no other integer rounds to it."""


class Distinct(NamedTuple):
    """The sorted distinct values, and the ordinal of each input value."""

    keys: Values
    places: Rows


def distinct(values: Values) -> Distinct:
    """Dictionary-encode values, none of which may be NaN."""
    if isinstance(values, np.ndarray):
        return _distinct_numbers(values)
    encoded = pc.dictionary_encode(values)
    if isinstance(encoded, pa.ChunkedArray):
        encoded = encoded.combine_chunks()
    words = encoded.dictionary
    order = np.asarray(pc.array_sort_indices(words)).astype(np.int64)
    ranks: Rows = np.empty(len(order), np.int64)
    ranks[order] = np.arange(len(order))
    codes = np.asarray(encoded.indices).astype(np.int64)
    return Distinct(take_values(words, order), ranks[codes] if len(order) else codes)


def _distinct_numbers(values: npt.NDArray[Any]) -> Distinct:
    """Compute what `np.unique` does, which would hold the GIL for 100 ms per million values."""
    order = np.argsort(values, kind="stable")
    ordered = values[order]
    other = np.ones(len(values), np.bool_)
    other[1:] = ordered[1:] != ordered[:-1]
    firsts = np.flatnonzero(other)
    places: Rows = np.empty(len(values), np.int64)
    places[order] = repeat_in_chunks(np.arange(len(firsts)), np.diff(np.append(firsts, len(values))))
    return Distinct(ordered[firsts], places)


def in_relation(keys: Values, symbol: str, value: Any) -> range:
    """Return the keys that satisfy `key <symbol> value`, for any comparison except `!=`."""
    return range(*sorted_span(keys, symbol, value))


def within(first: range, second: range) -> range:
    """Intersect two ranges."""
    start = max(first.start, second.start)
    return range(start, max(start, min(first.stop, second.stop)))


def with_prefix(keys: pa.Array, prefix: str) -> range:
    """Return the strings with this prefix. UTF-8 has no byte 0xFF, so they all sort below prefix + 0xFF."""
    start, _ = sorted_span(keys, ">=", prefix)
    beyond = pa.array([prefix.encode() + b"\xff"], pa.large_binary())
    stop = search_sorted(keys.cast(pa.large_binary()), beyond)
    return range(start, int(stop[0]))


def members(keys: Values, wanted: ValueSet) -> KeyOrdinals:
    """Return the keys that are in `wanted`, whose members must have the keys' type."""
    if isinstance(wanted, StringSet):
        return _found(keys, wanted.values)
    if isinstance(wanted, BoolSet):
        return _found(keys, np.array([0] * wanted.has_false + [1] * wanted.has_true, np.uint8))
    return _found(keys, _narrowed(wanted, np.asarray(keys).dtype))


def _narrowed(wanted: NumberSet, dtype: np.dtype[Any]) -> npt.NDArray[Any]:
    """Return the members that `dtype` can represent."""
    values = wanted.values
    if dtype.kind == "i" and values.dtype != dtype:
        limits = np.iinfo(dtype)
        values = values[(values >= limits.min) & (values <= limits.max)]
    return values.astype(dtype)


def _found(keys: Values, wanted: Values) -> KeyOrdinals:
    if isinstance(keys, np.ndarray):
        places = np.searchsorted(keys, wanted).astype(np.int64)
    else:
        places = search_sorted(keys, wanted)
    inside = np.flatnonzero(places < len(keys))
    places, wanted = places[inside], take_values(wanted, inside)
    found: Rows = places[compare_values(take_values(keys, places), "==", wanted)]
    return found
