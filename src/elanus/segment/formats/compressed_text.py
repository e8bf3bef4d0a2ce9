"""Chunked compression of TEXT values: reading one value decompresses only its chunk.

A chunk is a compressed record batch of an Arrow IPC file. A long value gets its own chunk.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.limits import KIB
from elanus.model.columns import Rows

PIECE_BYTES: Final = 64 * KIB
"""Target uncompressed size of a chunk. A chunk may be up to twice as large."""


def piece_bounds(texts: pa.Array) -> Rows:
    """Return the chunk boundaries: chunk p holds the values [bounds[p], bounds[p + 1])."""
    lengths = np.asarray(pc.binary_length(texts)).astype(np.int64)
    is_long = lengths > PIECE_BYTES
    begins = np.ones(len(lengths) + 1, np.bool_)
    begins[1:-1] = (np.diff(np.cumsum(lengths) // PIECE_BYTES) > 0) | is_long[1:] | is_long[:-1]
    return np.flatnonzero(begins)


class PackedTexts:
    """The values of a text file, decompressed on demand."""

    def __init__(self, data: memoryview | bytes, bounds: Rows) -> None:
        self._data = data
        self._bounds = bounds

    def __len__(self) -> int:
        return int(self._bounds[-1])

    def take(self, places: pa.Array) -> pa.Array:
        """Return the values at these offsets, in the given order."""
        wanted: npt.NDArray[np.int64] = np.asarray(places).astype(np.int64, copy=False)
        if not len(wanted):
            return pa.array([], pa.large_string())
        pieces = np.searchsorted(self._bounds, wanted, side="right") - 1
        order = np.argsort(pieces, kind="stable")
        pieces, inner = pieces[order], (wanted - self._bounds[pieces])[order]
        groups = [0, *(np.flatnonzero(np.diff(pieces)) + 1).tolist(), len(pieces)]
        # Open a reader per call: Arrow does not document its readers as thread-safe.
        options = pa.ipc.IpcReadOptions(use_threads=False)
        with pa.ipc.open_file(pa.py_buffer(self._data), options=options) as reader:
            found = pa.concat_arrays(
                [
                    reader.get_batch(int(pieces[start])).column(0).take(pa.array(inner[start:stop]))
                    for start, stop in pairwise(groups)
                ]
            )
        if (order[1:] > order[:-1]).all():
            return found
        back = np.empty(len(order), np.int64)
        back[order] = np.arange(len(order))
        return found.take(pa.array(back))
