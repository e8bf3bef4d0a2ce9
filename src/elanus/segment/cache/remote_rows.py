"""Rows of a vector file that is away, read from the store a few at a time.

A piece is some consecutive rows. Each was checksummed when the whole file was last here, verified, and is compared with
that whenever it comes alone. Pieces live as long as somebody holds them, and the last ones used longer, up to a limit.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any, Final
from weakref import WeakValueDictionary

import numpy as np
import numpy.typing as npt

from elanus.base.crc32 import crc32
from elanus.base.errors import Action, CorruptedError, ElanusError
from elanus.base.limits import KIB, MIB
from elanus.index.vectors import Stored
from elanus.model.columns import Rows
from elanus.model.segment import FileRef
from elanus.objects.store import ObjectStore

PIECE_BYTES: Final = 16 * KIB
"""Rows that are near to one another in a query are seldom so in a file: more would be read for nothing."""
KEPT_BYTES_MAX: Final = 32 * MIB
ROWS_SHARE_MAX: Final = 1 / 16
"""Of a file's rows. Who wants more gets the file sooner as a whole."""


class VectorPiece:
    """Consecutive vectors as they are stored."""

    __slots__ = ("__weakref__", "values")

    def __init__(self, values: Stored) -> None:
        self.values = values


class KeptPieces:
    """The pieces used last, of all files."""

    def __init__(self, bytes_max: int = KEPT_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self.nbytes = 0
        self._pieces: OrderedDict[VectorPiece, None] = OrderedDict()

    def keep(self, pieces: Sequence[VectorPiece]) -> None:
        """These were used."""
        for piece in pieces:
            if piece in self._pieces:
                self._pieces.move_to_end(piece)
            else:
                self._pieces[piece] = None
                self.nbytes += piece.values.nbytes
        while self.nbytes > self._bytes_max:
            self.nbytes -= self._pieces.popitem(last=False)[0].values.nbytes


class FarRowsError(ElanusError):
    """The rows asked for are away. Ends in `file_cache.ShelvedFiles.read`."""

    code = 2
    action = Action.RETRY

    def __init__(self, rows: FarRows, numbers: Sequence[int]) -> None:
        super().__init__(f"{len(numbers)} pieces of {rows.file.key} are away")
        self.rows = rows
        self.numbers = numbers


class FarRows:
    """See the module's head. Made of a file that is here, `data`, and its dense column."""

    def __init__(self, objects: ObjectStore, kept: KeptPieces, file: FileRef, data: memoryview, values: Stored) -> None:
        self.file = file
        self._objects = objects
        self._kept = kept
        self._dtype, self._shape = values.dtype, values.shape
        self._start = values.ctypes.data - np.frombuffer(data, np.uint8).ctypes.data
        self._row_bytes = int(values.dtype.itemsize * values.shape[1])
        self._piece_rows = max(1, PIECE_BYTES // self._row_bytes)
        pieces = (values[start : start + self._piece_rows] for start in range(0, len(values), self._piece_rows))
        self._checksums = np.fromiter((crc32(piece.data) for piece in pieces), np.uint32)
        self._pieces: WeakValueDictionary[int, VectorPiece] = WeakValueDictionary()

    def are_few(self, rows: Rows) -> bool:
        """Whether so many are sooner read piece by piece."""
        return bool(len(rows) <= ROWS_SHARE_MAX * self._shape[0])

    def take(self, rows: Rows) -> Stored:
        """The vectors of these rows. FarRowsError. On any thread."""
        numbers, places = np.unique(rows // self._piece_rows, return_inverse=True)
        pieces = [self._pieces.get(number) for number in numbers.tolist()]
        found = [piece for piece in pieces if piece is not None]
        if len(found) < len(pieces):
            raise FarRowsError(self, numbers.tolist())
        out: npt.NDArray[Any] = np.empty((len(rows), self._shape[1]), self._dtype)
        order = np.argsort(places, kind="stable")
        bounds = np.searchsorted(places[order], np.arange(len(found) + 1))
        for piece, first, last in zip(found, bounds[:-1], bounds[1:], strict=True):
            at = order[first:last]
            out[at] = piece.values[rows[at] % self._piece_rows]
        return out

    async def fetch(self, numbers: Sequence[int]) -> Sequence[VectorPiece]:
        """These pieces, to be held for as long as they are needed. CorruptedError; errors of the store."""
        found = [self._pieces.get(number) for number in numbers]
        missing = [number for number, piece in zip(numbers, found, strict=True) if piece is None]
        fetched = await asyncio.gather(*(self._fetch(number) for number in missing))
        pieces = [*(piece for piece in found if piece is not None), *fetched]
        self._kept.keep(pieces)
        return pieces

    async def _fetch(self, number: int) -> VectorPiece:
        first = number * self._piece_rows
        count = min(self._piece_rows, self._shape[0] - first)
        start = self._start + first * self._row_bytes
        data = await self._objects.get_range(self.file.key, start, count * self._row_bytes)
        if len(data) != count * self._row_bytes or crc32(data) != self._checksums[number]:
            raise CorruptedError(f"{self.file.key} is damaged at byte {start}")
        # Somebody else may have fetched it meanwhile, and hold that one.
        return self._pieces.setdefault(number, VectorPiece(np.frombuffer(data, self._dtype).reshape(count, -1)))
