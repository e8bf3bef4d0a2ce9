"""The job that collects a sample of vectors or texts, and places its rows on a map."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from threadpoolctl import threadpool_limits

from elanus.console import worker
from elanus.console.projection import layout
from elanus.console.reduction import Matrix, SparseMatrix, normalize, principal_components, term_weights
from elanus.model.requests import QueryReply
from elanus.model.types import DataType
from elanus.nodes.protocols.codec import decode
from elanus.rows.from_json import SPARSE_ENTRY
from elanus.wire.console.protocol import VectorMap

RETAINED_DIMENSIONS_MAX: Final = 384
"""Longer vectors are projected at random to this length as they arrive, which bounds the sample's memory."""
TEXT_CHARACTERS_MAX: Final = 400
SPARSE_ENTRIES_MAX: Final = 64
"""Of a text only the start is used, and of a sparse vector only the largest entries."""
_SEED: Final = 0


class MapJob:
    """One map. The route calls `begin`, then `add_page` for each page, then `finish`."""

    def __init__(self, scratch: Path) -> None:
        self._field = ""
        self._is_angular = True
        self._kind = DataType.NONE
        self._keys: list[pa.Array] = []
        self._parts: list[Any] = []

    def begin(self, field: str, metric: str) -> None:
        """Set the field to read. Unless the metric is L2, neighbours are found by the angle between vectors."""
        self._field, self._is_angular = field, metric != "L2"

    def add_page(self, page: bytes) -> None:
        """Keep the rows of a `QueryReply`, except those with a null vector."""
        reply = decode(page, QueryReply)
        by_name = {one.field.name: one for one in reply.fields}
        source = by_name[self._field]
        valid = source.column.valid
        rows = np.arange(len(source.column)) if valid is None else np.flatnonzero(valid)
        self._kind = source.field.data_type
        self._keys.append(pa.array(by_name[reply.primary_field].column.values).take(rows))
        values: Any = source.column.values
        if self._kind.is_string:
            self._parts.append(pc.utf8_slice_codeunits(values.take(rows), 0, TEXT_CHARACTERS_MAX))
        elif self._kind is DataType.SPARSE_FLOAT_VECTOR:
            self._parts.append(_largest_entries(values.take(rows)))
        else:
            self._parts.append(self._shorten(_as_floats(self._kind, values[rows])))

    def _shorten(self, vectors: Matrix) -> Matrix:
        vectors = normalize(vectors) if self._is_angular else vectors
        if vectors.shape[1] <= RETAINED_DIMENSIONS_MAX:
            return vectors
        shape = (vectors.shape[1], RETAINED_DIMENSIONS_MAX)
        return vectors @ np.random.default_rng(_SEED).standard_normal(shape, np.float32)

    def finish(self, limit: int, row_count: int, takes_int64: bool) -> bytes:
        """Return a `VectorMap` of at most `limit` of the rows, as JSON."""
        if not sum(map(len, self._keys)):
            return msgspec.json.encode(VectorMap(ids=[], x=[], y=[], row_count=row_count))
        keys = pa.concat_arrays(self._keys)
        chosen = np.sort(np.random.default_rng(_SEED).permutation(len(keys))[:limit])
        x, y = layout(self._features()[chosen]).astype(np.float64).round(5).T
        ids = keys.take(chosen) if takes_int64 else keys.take(chosen).cast(pa.large_string())
        return msgspec.json.encode(VectorMap(ids=ids.to_pylist(), x=x.tolist(), y=y.tolist(), row_count=row_count))

    def _features(self) -> Matrix:
        parts, self._parts = self._parts, []
        if self._kind.is_string:
            return term_weights(pa.concat_arrays(parts)).latent_vectors()
        if self._kind is DataType.SPARSE_FLOAT_VECTOR:
            return SparseMatrix.stacked(parts).latent_vectors()
        return principal_components(np.concatenate(parts))


def _as_floats(kind: DataType, stored: Any) -> Matrix:
    if kind is DataType.BINARY_VECTOR:
        return np.unpackbits(stored, axis=1).astype(np.float32) - np.float32(0.5)
    if kind is DataType.BFLOAT16_VECTOR:
        stored = (stored.astype("<u4") << 16).view("<f4")
    return np.asarray(stored, np.float32)


def _largest_entries(vectors: pa.Array) -> SparseMatrix:
    counts = np.asarray(pc.binary_length(vectors)) // SPARSE_ENTRY.itemsize
    entries = np.frombuffer(vectors.buffers()[2] or b"", SPARSE_ENTRY, int(counts.sum()))
    rows = np.repeat(np.arange(len(vectors)), counts)
    order = np.lexsort((-entries["value"], rows))
    retained = order[np.arange(len(rows)) - np.repeat(np.cumsum(counts) - counts, counts) < SPARSE_ENTRIES_MAX]
    return SparseMatrix(
        len(vectors), rows[retained], entries["index"][retained].astype(np.int64), entries["value"][retained]
    )


def main() -> None:
    """Run the job in this process."""
    with threadpool_limits(1):  # The other cores are left to searches.
        worker.serve(MapJob)
