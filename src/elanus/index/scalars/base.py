"""The base of memory-mapped scalar indexes: file metadata and the NULL mask."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Final

import numpy as np

from elanus.base.cache_miss import FileBlocks
from elanus.expr.execution.index_lookup import Lookup
from elanus.index.scalars.file import VALID, MappedFile, ScalarTrailer
from elanus.model.columns import Mask

MASK_COST: Final = 1 / 4
"""The cost per row of building and reading a mask, as a multiple of the cost of one numeric comparison."""


class MappedIndex:
    """The base class of memory-mapped implementations of `contract.ScalarIndex`."""

    def __init__(self, data: memoryview, verifier: FileBlocks | None = None) -> None:
        self.file = MappedFile(data, verifier)

    @cached_property
    def trailer(self) -> ScalarTrailer:
        """The file's metadata."""
        return self.file.trailer

    @cached_property
    def index_type(self) -> str:
        """The name of the index type, as stored in the file."""
        return self.trailer.index_type

    @cached_property
    def row_count(self) -> int:
        """The number of rows in the column."""
        return self.trailer.row_count

    @property
    def size_bytes(self) -> int:
        """The size of the index file in bytes."""
        return len(self.file.data)

    @cached_property
    def valid(self) -> Mask | None:
        """The mask of non-NULL rows, or None if there are no NULLs."""
        return self.file.mask(VALID)

    def known(self) -> Mask | None:
        """Return the mask of rows on which a predicate is TRUE or FALSE, not UNKNOWN: the non-NULL rows.

        None means all.
        """
        return self.valid

    def null_rows(self) -> Mask:
        """Return the rows whose field is NULL."""
        return np.zeros(self.row_count, np.bool_) if self.valid is None else ~self.valid

    def flags(self, mask: Callable[[], Mask]) -> Lookup:
        """Wrap the function `mask`, which computes the rows that match a predicate, in a `Lookup`.

        The predicate must be TRUE or FALSE on every row, even on NULLs, as IS NULL is.
        """
        count = self.row_count
        return Lookup(self.index_type, MASK_COST * count, count, mask, lambda: None)
