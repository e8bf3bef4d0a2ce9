"""Sets of constants, prepared once per filter and probed a column at a time."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.chunked_numpy import distinct, list_to_array
from elanus.model.columns import Mask

EXACT_MAX: Final = 1 << 53
"""The magnitude below which an integer is exact as a double, and no other integer rounds to it."""
_TABLE_SPAN_MAX: Final = 1 << 22
_CHAIN_MAX: Final = 3
_HASH_BITS: Final = 16
_HASH_SIZE_MAX: Final = 1 << 12
_ARROW_SORTS_FROM: Final = 2048
"""From this many strings, Arrow sorts faster than Python. It also releases the GIL."""
_CHUNK_TEXTS: Final = 1 << 13
"""Strings converted to Arrow per chunk, during which the GIL is held."""
_HASH_FACTOR: Final = np.uint64(0x9E3779B97F4A7C15)


@dataclass(frozen=True, slots=True, eq=False)
class NumberSet:
    """Sorted distinct numbers, in the dtype of the columns they are probed with (int64 for integers).

    For a dense range of integers, `table` has one boolean per integer from values[0] - 1 to values[-1] + 1. If
    `hashed`, it is indexed by the top 16 bits of a multiplicative hash and filters out most non-members before an exact
    probe.
    """

    values: npt.NDArray[Any]
    table: Mask | None
    hashed: bool

    @staticmethod
    def of(values: Iterable[int | float] | npt.NDArray[np.int64], dtype: str) -> NumberSet:
        """Build the set of `values`, cast to `dtype`."""
        if not isinstance(values, np.ndarray):
            values = list_to_array(list(values), "<f8" if dtype.startswith("<f") else dtype)
        with np.errstate(over="ignore"):
            # Cast through float64, as a single constant would be.
            members = distinct(values.astype("<f8").astype(dtype) if dtype.startswith("<f") else values.astype(dtype))
        return NumberSet.of_sorted(members)

    @staticmethod
    def of_sorted(members: npt.NDArray[Any]) -> NumberSet:
        """Build the set of these ascending distinct numbers."""
        if len(members) <= _CHAIN_MAX or members.dtype.kind != "i":
            return NumberSet(members, None, False)
        span = int(members[-1]) - int(members[0]) + 1
        if span <= _TABLE_SPAN_MAX:
            table = np.zeros(span + 2, np.bool_)
            table[members - members[0] + 1] = True
            return NumberSet(members, table, False)
        if len(members) > _HASH_SIZE_MAX:
            return NumberSet(members, None, False)
        table = np.zeros(1 << _HASH_BITS, np.bool_)
        table[_hash(members)] = True
        return NumberSet(members, table, True)

    def contains(self, column: npt.NDArray[Any]) -> Mask:
        """Return the mask of entries that are in the set."""
        if len(self.values) <= _CHAIN_MAX:
            found = np.zeros(len(column), np.bool_)
            for value in self.values.tolist() if self.values.dtype.kind == "i" else self.values:
                found |= column == value
            return found
        if self.table is None:
            return self._search(column)
        if not self.hashed:
            return self._direct(column, self.table)
        wide = column.astype(np.int64, copy=False)
        found = self.table[_hash(wide)]
        candidates = np.flatnonzero(found)
        found[candidates] = self._search(wide[candidates])
        return found

    def _direct(self, column: npt.NDArray[Any], table: Mask) -> Mask:
        # Wrapping subtraction maps the range one to one; everything outside it is clipped onto the two False ends.
        base = np.uint64((int(self.values[0]) - 1) % (1 << 64))
        positions = (column.astype(np.int64, copy=False).view(np.uint64) - base).view(np.int64)
        return table.take(positions, mode="clip")

    def _search(self, column: npt.NDArray[Any]) -> Mask:
        if len(self.values) == 0:
            return np.zeros(len(column), np.bool_)
        positions = np.searchsorted(self.values, column)
        np.minimum(positions, len(self.values) - 1, out=positions)
        return np.asarray(self.values[positions] == column)


def _hash(values: npt.NDArray[np.int64]) -> npt.NDArray[np.uint64]:
    return (values.view(np.uint64) * _HASH_FACTOR) >> np.uint64(64 - _HASH_BITS)


@dataclass(frozen=True, slots=True, eq=False)
class StringSet:
    """Distinct strings in byte order, as large_string."""

    values: pa.Array

    @staticmethod
    def of(values: Iterable[str]) -> StringSet:
        provided = list(values)
        if len(provided) < _ARROW_SORTS_FROM:
            # Code points sort as their UTF-8 bytes do.
            return StringSet(pa.array(sorted(set(provided)), pa.large_string()))
        chunks = [provided[at : at + _CHUNK_TEXTS] for at in range(0, len(provided), _CHUNK_TEXTS)]
        members = pc.unique(pa.chunked_array([pa.array(chunk, pa.large_string()) for chunk in chunks]))
        return StringSet(members.take(pc.array_sort_indices(members)))

    def contains(self, column: pa.Array) -> Mask:
        """Return the mask of the large_string entries that are in the set."""
        found = pc.is_in(column, options=pc.SetLookupOptions(self.values))
        return np.asarray(found.to_numpy(zero_copy_only=False), np.bool_)


@dataclass(frozen=True, slots=True, eq=False)
class BoolSet:
    """A set of booleans."""

    has_false: bool
    has_true: bool

    def contains(self, column: Mask) -> Mask:
        """Return the mask of entries that are in the set."""
        return np.where(column, self.has_true, self.has_false)


ValueSet = NumberSet | StringSet | BoolSet


def build_sets(constants: Iterable[Any]) -> tuple[ValueSet, ...]:
    """Return one set for each type among the constants, since each type compares differently. Lists are left out."""
    by_type: dict[type, list[Any]] = {}
    for constant in constants:
        by_type.setdefault(type(constant), []).append(constant)
    by_type.pop(list, None)
    return tuple(map(_build_set, by_type.values()))


def _build_set(constants: list[Any]) -> ValueSet:
    first = constants[0]
    if isinstance(first, str):
        return StringSet.of(constants)
    if isinstance(first, bool):
        return BoolSet(False in constants, True in constants)
    return NumberSet.of(constants, "<i8" if isinstance(first, int) else np.dtype(type(first)).str)
