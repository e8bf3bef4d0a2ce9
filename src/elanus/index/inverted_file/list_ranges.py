"""Finds the inverted lists of an IVF file, so that each can be fetched or verified when a search first scans it.

faiss writes plain lists last: `ilar`, the list count, the code size, the lists' sizes, and then each list's codes and
row numbers. The sizes are either all listed (`full`), or those above 0 are paired with their list's number (`sprs`).
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final

import numpy as np

from elanus.base.cache_miss import FileBlocks, map_gathering_misses
from elanus.base.limits import KIB
from elanus.index.contract import Rows
from elanus.index.file import read_trailer

Verify = Callable[[int, int], None]
"""A function `verify(start, stop)` that checks a range of a file's bytes.

It raises CorruptedError if the bytes are damaged, and CacheMissError if they are not local.
"""

_HEADER: Final = struct.Struct("<4sQQ4sQ")
"""The header that precedes the inverted lists in a faiss IVF file.

Its fields are the tag `ilar`, the number of lists, the bytes per encoded vector, the format of the table of list sizes
(`full` or `sprs`), and that table's length.
"""
_ID_BYTES: Final = 8
_HEADERS_BYTES: Final = 4 * KIB
"""An upper bound on the bytes of the small headers that precede the inverted lists in a faiss IVF file."""
_QUANTIZER_VECTORS: Final = 2
"""The number of float32 vectors in which faiss's IVF_SQ8 file stores the value range of each dimension.

They precede the inverted lists, so they count when the lists' offset is estimated.
"""


class UnverifiedLists:
    """Tracks which inverted lists of a memory-mapped IVF file have not had their checksums verified yet.

    List i occupies the bytes `bounds[i]:bounds[i + 1]` of the file.
    """

    def __init__(self, bounds: Rows, verify: Verify) -> None:
        self._bounds = bounds
        self._verify = verify
        self._is_pending = np.diff(bounds) > 0
        self.blocks: FileBlocks | None = None
        """The file's blocks if it may be only partly cached, or None if it is local."""

    @property
    def absent_bytes(self) -> int:
        """Roughly how many bytes of the IVF lists have not been fetched from the object store yet."""
        if self.blocks is None:
            return 0
        return self.blocks.absent_bytes(self._bounds.item(0), self._bounds.item(-1))

    @classmethod
    def find(cls, data: memoryview, verify: Verify) -> UnverifiedLists | None:
        """Locate the lists of the IVF file `data`, and verify everything except them.

        If no lists in the known layout are found, verify the whole file and return None.
        """
        trailer = read_trailer(data)
        list_count = int(trailer.params.get("nlist", 0))
        marker = struct.pack("<4sQ", b"ilar", list_count)
        # Each step may take a round trip, so the first covers the centroids, SQ8's ranges and the lists' sizes.
        start, stop = 0, (list_count + _QUANTIZER_VECTORS) * (4 * trailer.dimension + _ID_BYTES) + _HEADERS_BYTES
        while list_count and start < len(data):
            verify(start, stop + _HEADER.size)
            position = bytes(data[start : stop + len(marker) - 1]).find(marker)
            if position >= 0 and (bounds := _bounds(data, start + position, trailer.row_count, verify)) is not None:
                verify(bounds.item(-1), len(data))
                return cls(bounds, verify)
            start, stop = stop, 2 * stop
        verify(0, len(data))
        return None

    def verify(self, numbers: Rows) -> bool:
        """Verify the lists with the given `numbers`, and return whether all lists are now verified.

        Raises CorruptedError, or one CacheMissError for all absent lists.
        """
        map_gathering_misses(self._verify_list, np.unique(numbers[self._is_pending[numbers]]).tolist())
        if self.blocks is not None and self.blocks.is_verified(0, self._bounds.item(-1)):
            return True
        return not self._is_pending.any()

    def _verify_list(self, number: int) -> None:
        self._verify(self._bounds.item(number), self._bounds.item(number + 1))
        self._is_pending[number] = False


def _bounds(data: memoryview, position: int, row_count: int, verify: Verify) -> Rows | None:
    """Return the byte offsets (lists + 1,) of the inverted lists, given the offset of their header, `position`.

    Return None if the header is invalid, or if the lists do not hold exactly `row_count` rows within `data`.
    """
    _, list_count, code_bytes, kind, count = _HEADER.unpack_from(data, position)
    start = position + _HEADER.size + 8 * count
    if ((kind, count) != (b"full", list_count) and kind != b"sprs") or start > len(data):
        return None
    verify(position, start)
    sizes = stored = np.frombuffer(data, "<i8", count, position + _HEADER.size)
    if kind == b"sprs":
        sizes = np.zeros(list_count, np.int64)
        sizes[stored[::2]] = stored[1::2]
    bounds: Rows = start + np.cumsum([0, *sizes.tolist()]) * (code_bytes + _ID_BYTES)
    if sizes.sum() == row_count and bounds[-1] <= len(data):
        return bounds
    return None
