"""Verifies single vectors against the per-row checksums in a graph's file.

Verifying whole blocks of the column would be simpler. But a block is ten times as large as a typical vector, and after
a restart nearly every candidate lies in an unverified block.

Invariant: no vector is returned unchecked. If a row's checksum differs, the row is read again through its block, whose
checksum decides whether the file is damaged.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from elanus.index.contract import Floats, Rows
from elanus.index.duplicates import Hashes, hash_rows
from elanus.index.vectors import Vectors

type Checksums = npt.NDArray[np.uint32]


def checksum_hashes(hashes: Hashes) -> Checksums:
    """Return the checksums of vectors with these hashes: the upper 32 bits, which depend on all bits of a vector."""
    return (hashes >> np.uint64(32)).astype(np.uint32)


class CheckedRows(Vectors):
    """A local vector column that verifies each row it returns by a checksum.

    It supports only `prefetch` and `take`, which are all that rescoring needs.
    """

    _stored: Vectors
    _unverified: Vectors
    _checksums: Checksums

    def __init__(self, stored: Vectors, checksums: Checksums) -> None:
        self.__dict__.update(_stored=stored, _unverified=stored.unverified, _checksums=checksums)  # It is frozen.

    def __len__(self) -> int:
        return len(self._checksums)

    def prefetch(self, rows: Rows) -> None:
        self._unverified.prefetch(rows)

    def take(self, rows: Rows) -> Floats:
        vectors = self._unverified.take(rows)
        if checksum_hashes(hash_rows(vectors)).tobytes() == self._checksums[rows].tobytes():
            return vectors
        return self._stored.take(rows)
