"""The dictionary of an index: its sorted distinct values (strings bytewise), and searches in it."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.sorted_search import bisect_strings, search_sorted, view_strings
from elanus.expr.operators.arrays import compare_values, sorted_span, take_values
from elanus.expr.operators.sets import EXACT_MAX as EXACT_MAX
from elanus.expr.operators.sets import BoolSet, NumberSet, StringSet, ValueSet
from elanus.index.scalars.contract import KeyOrdinals
from elanus.model.columns import Rows, Values

_BISECTED_STRINGS_MAX: Final = 48
"""The most strings of an IN list that are binary-searched one by one in Python. For more, one Arrow call is faster."""


class Distinct(NamedTuple):
    """A dictionary-encoded array: `keys` are its sorted distinct values, and element i equals `keys[ordinals[i]]`."""

    keys: Values
    ordinals: Rows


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
    """Dictionary-encode numbers without `np.unique`, which would hold the GIL for 100 ms per million values."""
    order = np.argsort(values, kind="stable")
    ordered = values[order]
    is_first = np.ones(len(values), np.bool_)
    is_first[1:] = ordered[1:] != ordered[:-1]
    firsts = np.flatnonzero(is_first)
    positions: Rows = np.empty(len(values), np.int64)
    positions[order] = repeat_in_chunks(np.arange(len(firsts)), np.diff(np.append(firsts, len(values))))
    return Distinct(ordered[firsts], positions)


def in_relation(keys: Values, symbol: str, value: Any) -> range:
    """Return the positions of the sorted `keys` that satisfy `key <symbol> value`, for any comparison except `!=`."""
    if symbol == "==" and isinstance(value, str):
        ordinal, is_found = bisect_strings(*view_strings(keys), value.encode(), 0, len(keys))
        return range(ordinal, ordinal + is_found)
    return range(*sorted_span(keys, symbol, value))


def _find_strings(keys: pa.Array, strings: list[str]) -> list[int]:
    """Return the positions in the sorted `keys` of the `strings` that occur there. Meant for a few strings."""
    offsets, text = view_strings(keys)
    ordinals = []
    for needle in map(str.encode, strings):
        ordinal, is_found = bisect_strings(offsets, text, needle, 0, len(keys))
        if is_found:
            ordinals.append(ordinal)
    return ordinals


def within(first: range, second: range) -> range:
    """Intersect two ranges."""
    start = max(first.start, second.start)
    return range(start, max(start, min(first.stop, second.stop)))


def with_prefix(keys: pa.Array, prefix: str) -> range:
    """Return the positions of the sorted `keys` that start with `prefix`.

    UTF-8 has no byte 0xFF, so all of them sort below the prefix followed by 0xFF.
    """
    start, _ = sorted_span(keys, ">=", prefix)
    beyond = pa.array([prefix.encode() + b"\xff"], pa.large_binary())
    stop = search_sorted(keys.cast(pa.large_binary()), beyond)
    return range(start, int(stop[0]))


def members(keys: Values, probes: ValueSet) -> KeyOrdinals:
    """Return the positions of the sorted `keys` that are in `probes`, whose members must have the keys' type."""
    if isinstance(probes, StringSet):
        if len(probes.values) <= _BISECTED_STRINGS_MAX:
            return np.array(_find_strings(keys, probes.values.to_pylist()), np.int64)
        return _found(keys, probes.values)
    if isinstance(probes, BoolSet):
        return _found(keys, np.array([0] * probes.has_false + [1] * probes.has_true, np.uint8))
    return _found(keys, _narrow(probes, np.asarray(keys).dtype))


def count_preceding(keys: Values, probes: ValueSet) -> Rows:
    """Return, for each filter constant in `probes`, how many of the sorted `keys` are less than or equal to it.

    Integers outside the range of the keys' type are skipped. If `probes` are booleans, the result has a count for both
    False and True.
    """
    if isinstance(probes, StringSet):
        return search_sorted(keys, probes.values, "right")
    values = np.arange(2) if isinstance(probes, BoolSet) else _narrow(probes, np.asarray(keys).dtype)
    return np.searchsorted(keys, values, "right")


def _narrow(probes: NumberSet, dtype: np.dtype[Any]) -> npt.NDArray[Any]:
    """Return the members of `probes` as `dtype`, without the integers outside its range."""
    values = probes.values
    if dtype.kind == "i" and values.dtype != dtype:
        limits = np.iinfo(dtype)
        values = values[(values >= limits.min) & (values <= limits.max)]
    return values.astype(dtype)


def _found(keys: Values, probes: Values) -> KeyOrdinals:
    if isinstance(keys, np.ndarray):
        positions = np.searchsorted(keys, probes).astype(np.int64)
    else:
        positions = search_sorted(keys, probes)
    inside = np.flatnonzero(positions < len(keys))
    positions = positions[inside]
    probes = take_values(probes, inside)
    ordinals: Rows = positions[compare_values(take_values(keys, positions), "==", probes)]
    return ordinals
