"""Verifies single vectors against the per-row checksums in a graph's file.

Verifying whole blocks of the column would be simpler. But a block is ten times as large as a typical vector, and after
a restart nearly every candidate lies in an unverified block.

Invariant: no vector is returned unchecked. If a row's checksum differs, the rows are read again through their blocks,
whose checksums decide whether a file is damaged.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

import numpy as np
import numpy.typing as npt

from elanus.index.contract import Floats, Rows
from elanus.index.duplicates import Hashes, hash_rows
from elanus.index.vectors import Stored, Vectors

type Checksums = npt.NDArray[np.uint32]


def checksum_hashes(hashes: Hashes) -> Checksums:
    """Return the checksums of vectors with these hashes: the upper 32 bits, which depend on all bits of a vector."""
    return (hashes >> np.uint64(32)).astype(np.uint32)


class CheckedRows(Vectors):
    """A local vector column with a checksum for each row, by which `take_together` verifies the rows that it reads.

    All other reads go to the `stored` column, which verifies their blocks.
    """

    stored: Vectors
    checksums: Checksums

    def __init__(self, stored: Vectors, checksums: Checksums) -> None:
        self.__dict__.update(stored=stored, checksums=checksums)  # It is frozen.

    def __len__(self) -> int:
        return len(self.checksums)

    @cached_property
    def values(self) -> Stored:
        return self.stored.values

    @cached_property
    def unverified(self) -> Vectors:
        return self.stored.unverified

    def prefetch(self, rows: Rows) -> None:
        self.unverified.prefetch(rows)

    def take(self, rows: Rows) -> Floats:
        return self.stored.take(rows)


def take_together(reads: Sequence[tuple[Vectors, Rows]]) -> Floats:
    """Return these rows of these columns, end to end (n, dim). Raises CorruptedError if one is damaged.

    The checksums of all columns are computed at once, since a few rows cost far less than the calls that hash them.
    """
    parts, checksums, has_checksum = [], [], []
    for column, rows in reads:
        if is_checked := isinstance(column, CheckedRows):
            checksums.append(column.checksums[rows].tobytes())
        parts.append((column.unverified if is_checked else column).take(rows))
        has_checksum += [is_checked] * len(rows)
    vectors = np.concatenate(parts)
    if not checksums or checksum_hashes(hash_rows(vectors))[has_checksum].tobytes() == b"".join(checksums):
        return vectors
    return np.concatenate([column.take(rows) for column, rows in reads])
