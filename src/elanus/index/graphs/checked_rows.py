"""Verifies single vectors by checksums in their graph's file, which spares a search the rest of their blocks.

A block is ten times as large as a typical vector, and after a restart nearly every candidate lies in one that is not
verified yet. A vector whose checksum differs is read through its block, which decides whether the file is damaged.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from elanus.index.contract import Floats, Rows
from elanus.index.duplicates import hash_rows
from elanus.index.vectors import Vectors


def checksum_rows(vectors: Floats) -> npt.NDArray[np.uint32]:
    """Return a checksum (n,) of each vector. It is the upper half of the hash, which depends on all bits."""
    return (hash_rows(vectors) >> np.uint64(32)).astype(np.uint32)


class CheckedRows(Vectors):
    """A column on this machine, for `rescoring`, which only prefetches and takes rows."""

    _stored: Vectors
    _unverified: Vectors
    _checksums: npt.NDArray[np.uint32]

    def __init__(self, stored: Vectors, checksums: npt.NDArray[np.uint32]) -> None:
        self.__dict__.update(_stored=stored, _unverified=stored.unverified, _checksums=checksums)  # It is frozen.

    def __len__(self) -> int:
        return len(self._checksums)

    def prefetch(self, rows: Rows) -> None:
        self._unverified.prefetch(rows)

    def take(self, rows: Rows) -> Floats:
        vectors = self._unverified.take(rows)
        if checksum_rows(vectors).tobytes() == self._checksums[rows].tobytes():
            return vectors
        return self._stored.take(rows)
