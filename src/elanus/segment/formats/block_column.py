"""A column of a scalar file that is decoded one block (Parquet row group) at a time.

Taking a few rows decodes only their blocks, which stay cached. Code that does not know this class reads `values`, which
decodes the whole column, as a filter's scan needs.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Final

import numpy as np

from elanus.base.cache_miss import map_gathering_misses
from elanus.base.chunked_numpy import distinct
from elanus.base.limits import MIB
from elanus.model.columns import Column, Mask, Rows, Values, concatenate

WHOLE_SHARE: Final = 4
"""Taking one row in this many decodes the whole column."""
JOINED_BYTES_MAX: Final = 32 * MIB
"""Once all blocks of a column up to this size are cached, they are joined, since one array is faster to take from."""
DECODED_BYTE_US: Final = 0.0015
BLOCK_US: Final = 80.0
"""The cost of decoding a block is this, plus `DECODED_BYTE_US` for each of its bytes."""


def decode_us(bounds: Rows, size_bytes: int, row_count: int, cached_count: int = 0) -> float:
    """Estimate the cost of decoding the blocks of `row_count` scattered rows, if `cached_count` blocks are cached."""
    block_count = len(bounds) - 1
    missing = 1.0 if row_count * WHOLE_SHARE >= bounds.item(-1) else 1 - cached_count / block_count
    return min(row_count, block_count) * missing * (BLOCK_US + DECODED_BYTE_US * size_bytes / block_count)


class BlockColumn(Column):
    """A lazily decoded column. Threads may share it; at worst a block is decoded twice.

    Block i has the rows `bounds[i]:bounds[i + 1]`. `decode` returns one block, several, or all for None.
    """

    bounds: Rows
    size_bytes: int
    may_have_nulls: bool
    decode: Callable[[int | range | None], Column]
    cache: _Cache

    def __init__(
        self, bounds: Rows, size_bytes: int, may_have_nulls: bool, decode: Callable[[int | range | None], Column]
    ) -> None:
        self.__dict__.update(  # Column is frozen
            bounds=bounds, size_bytes=size_bytes, may_have_nulls=may_have_nulls, decode=decode, cache=_Cache()
        )

    def __len__(self) -> int:
        return int(self.bounds[-1])

    @property
    def values(self) -> Values:
        return self.whole().values

    @property
    def valid(self) -> Mask | None:
        return self.whole().valid if self.may_have_nulls else None

    @property
    def nbytes(self) -> int:
        """The size that the column has once it is decoded."""
        return self.size_bytes

    @property
    def is_decoded(self) -> bool:
        """Whether the whole column is cached."""
        return self.cache.whole is not None

    def whole(self) -> Column:
        """Return the decoded column."""
        cache = self.cache
        return cache.replace_blocks(self.decode(None)) if cache.whole is None else cache.whole

    def decode_us(self, row_count: int) -> float:
        """Estimate the cost of decoding that taking this many rows would cause now."""
        cache = self.cache
        return 0.0 if cache.whole is not None else decode_us(self.bounds, self.size_bytes, row_count, len(cache.blocks))

    def take(self, rows: Rows) -> Column:
        if self.cache.whole is not None or len(rows) * WHOLE_SHARE >= len(self):
            return self.whole().take(rows)
        if not len(rows):
            return self._block(0).take(rows)
        numbers = self.bounds.searchsorted(rows, "right") - 1
        order = np.argsort(numbers, kind="stable")
        numbers = numbers[order]
        offsets = rows[order] - self.bounds[numbers]
        starts = [0, *(np.flatnonzero(numbers[1:] != numbers[:-1]) + 1).tolist(), len(rows)]
        blocks = map_gathering_misses(self._block, map(numbers.item, starts[:-1]))
        parts = [block.take(offsets[start:stop]) for block, (start, stop) in zip(blocks, pairwise(starts), strict=True)]
        if len(parts) == 1:
            return parts[0]
        inverse = np.empty(len(rows), np.int64)
        inverse[order] = np.arange(len(rows))
        return concatenate(parts).take(inverse)

    def slice(self, start: int, stop: int) -> Column:
        stop = min(stop, len(self))
        if self.cache.whole is not None or (stop - start) * WHOLE_SHARE >= len(self):
            return self.whole().slice(start, stop)
        return self.take(np.arange(start, stop))

    def blocks_of(self, rows: Rows) -> list[tuple[Column, Rows]]:
        """Return each block that has some of these rows, with their offsets in it."""
        rows = np.sort(rows)
        starts = rows.searchsorted(self.bounds)
        numbers = distinct(self.bounds.searchsorted(rows, "right") - 1).tolist()
        offsets = [rows[starts[number] : starts[number + 1]] - self.bounds[number] for number in numbers]
        return list(zip(map_gathering_misses(self._block, numbers), offsets, strict=True))

    def _block(self, number: int) -> Column:
        cache, count = self.cache, len(self.bounds) - 1
        if (whole := cache.whole) is not None:
            return whole.slice(int(self.bounds[number]), int(self.bounds[number + 1]))
        blocks = cache.blocks
        block = blocks.get(number)
        if block is None:
            block = blocks[number] = self.decode(number)
            cache.block_bytes += block.nbytes
            if len(blocks) == count and self.size_bytes <= JOINED_BYTES_MAX:
                cache.replace_blocks(concatenate([blocks[one] for one in range(count)]))
        return block


class _Cache:
    """What has been decoded of a column: some `blocks` by number, or the `whole`."""

    __slots__ = ("block_bytes", "blocks", "whole", "whole_bytes")

    def __init__(self) -> None:
        self.blocks: dict[int, Column] = {}
        self.whole: Column | None = None
        self.block_bytes = self.whole_bytes = 0

    @property
    def nbytes(self) -> int:
        return self.block_bytes + self.whole_bytes

    def replace_blocks(self, whole: Column) -> Column:
        self.whole, self.whole_bytes, self.blocks, self.block_bytes = whole, whole.nbytes, {}, 0
        return whole
