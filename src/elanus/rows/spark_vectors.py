"""Reads the vectors of Spark ML, whose column is a struct that holds a sparse or a dense vector in each row."""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

_MEMBERS: Final = frozenset({"type", "size", "indices", "values"})
_SPARSE, _DENSE = 0, 1
"""The values of the member `type`. A dense vector has neither `size` nor `indices`."""


class _Entries(NamedTuple):
    """The stored numbers of a column, each with its row and its index within that row's vector."""

    rows: npt.NDArray[np.int64]
    indices: npt.NDArray[np.int64]
    values: npt.NDArray[np.float64]


def holds_spark_vectors(array: pa.Array) -> bool:
    kind = array.type
    if not pa.types.is_struct(kind) or set(kind.names) != _MEMBERS:
        return False
    values = kind.field("values").type
    has_numbers = isinstance(values, pa.ListType | pa.LargeListType) and pa.types.is_floating(values.value_type)
    if not has_numbers or not pa.types.is_integer(kind.field("type").type):
        return False
    return set(pc.unique(pc.struct_field(array, "type")).to_pylist()) <= {_SPARSE, _DENSE, None}


def spark_size(vectors: pa.Array) -> int:
    """Return the size of the largest vector."""
    return int(_sizes(vectors).max(initial=0))


def dense_vectors(vectors: pa.Array) -> pa.Array:
    """Return Spark's vectors as lists of numbers. Raises ValueError if a sparse one is malformed."""
    if not _is_sparse(vectors).any():
        return pc.struct_field(vectors, "values")
    entries = _spark_entries(vectors)
    offsets = np.concatenate(([0], np.cumsum(_sizes(vectors))))
    numbers = np.zeros(offsets[-1])
    numbers[offsets[entries.rows] + entries.indices] = entries.values
    return pa.LargeListArray.from_arrays(pa.array(offsets), pa.array(numbers), mask=vectors.is_null())


def sparse_vectors(vectors: pa.Array) -> pa.Array:
    """Return Spark's vectors as structs of `indices` and `values`. Raises ValueError if a sparse one is malformed."""
    return _to_structs(_spark_entries(vectors), vectors.is_null())


def without_zeros(lists: pa.Array) -> pa.Array:
    """Return lists of numbers as structs of `indices` and `values`."""
    return _to_structs(_list_entries(lists), lists.is_null())


def _is_sparse(vectors: pa.Array) -> npt.NDArray[np.bool_]:
    return np.asarray(pc.equal(pc.struct_field(vectors, "type"), _SPARSE).fill_null(False))


def _lengths(lists: pa.Array) -> npt.NDArray[np.int64]:
    return np.asarray(pc.list_value_length(lists).fill_null(0), np.int64)


def _sizes(vectors: pa.Array) -> npt.NDArray[np.int64]:
    declared = np.asarray(pc.struct_field(vectors, "size").cast(pa.int64()).fill_null(0))
    return np.where(_is_sparse(vectors), declared, _lengths(pc.struct_field(vectors, "values")))


def _list_entries(lists: pa.Array) -> _Entries:
    lengths = _lengths(lists)
    rows = np.repeat(np.arange(len(lists)), lengths)
    starts = np.cumsum(lengths) - lengths
    values = lists.flatten().cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
    return _Entries(rows, np.arange(len(rows)) - starts[rows], values)


def _spark_entries(vectors: pa.Array) -> _Entries:
    values, is_sparse = pc.struct_field(vectors, "values"), _is_sparse(vectors)
    entries = _list_entries(values)
    if is_sparse.any():
        indices = pc.struct_field(vectors, "indices").filter(pa.array(is_sparse))
        if (_lengths(indices) != _lengths(values)[is_sparse]).any():
            raise ValueError("a sparse vector must have as many indices as values")
        entries.indices[is_sparse[entries.rows]] = indices.flatten().cast(pa.int64()).fill_null(-1)
    if ((entries.indices < 0) | (entries.indices >= _sizes(vectors)[entries.rows])).any():
        raise ValueError("a sparse vector has an index beyond its size")
    return entries


def _to_structs(entries: _Entries, is_null: pa.Array) -> pa.Array:
    is_stored = entries.values != 0
    lengths = np.bincount(entries.rows[is_stored], minlength=len(is_null))
    offsets = pa.array(np.concatenate(([0], np.cumsum(lengths))), pa.int64())
    members = [pa.LargeListArray.from_arrays(offsets, part[is_stored]) for part in (entries.indices, entries.values)]
    return pa.StructArray.from_arrays(members, ["indices", "values"], mask=is_null)
