"""TEXT columns of sealed segments.

Texts may be long, so they lie apart from the rows, in files that hold nothing else. The scalar file tells for each row
where its text is: in which of the field's files, and which of that file's texts it is. So a read that does not ask for
texts never opens these files, and another one reads the texts of its rows alone.

A merge hands a file on to the new segment, unread, when all of its texts stay. Otherwise, and as long as a file is
small, the texts that stay are copied to a new one. So each text of a file belongs to one row of one segment, and what
was deleted is gone after the merge that lets go of the row.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Final

import numpy as np
import pyarrow as pa

from elanus.base.limits import MIB
from elanus.model.columns import Column, Rows
from elanus.model.segment import TextFile
from elanus.segment.formats.compressed_text import PackedTexts
from elanus.segment.formats.open_files import HeldFile, Opened

HANDED_ON_BYTES_MIN: Final = 8 * MIB
"""Smaller files are joined, so that a segment has few."""
_TEXT_BITS: Final = 32
_TEXT_MASK: Final = (1 << _TEXT_BITS) - 1


@dataclass(frozen=True, slots=True)
class Texts:
    """Texts that stand together: those of a file, or some that have none yet."""

    opened: Opened[pa.Array | PackedTexts]
    file: TextFile | None = None


@cache
def _empty() -> Texts:
    """What stands for nulls. Not made before it is needed: a conversion to Arrow may load pandas (`model.arrow`)."""
    return Texts(HeldFile(pa.array([""], pa.large_string())))


class PlacedTexts(Column):
    """The texts of rows by their places: the number of one of `sources`, and in the lower bits that of a text in it.
    What a null has for a place means nothing."""

    sources: Sequence[Texts]
    places: Rows

    def __init__(self, sources: Sequence[Texts], places: Column) -> None:
        self.__dict__.update(sources=sources, places=np.asarray(places.values))  # a column is frozen
        object.__setattr__(self, "valid", places.valid)

    def __len__(self) -> int:
        return len(self.places)

    @property
    def values(self) -> pa.Array:
        """All texts, copied: for few rows."""
        places = (
            self.places if self.valid is None else np.where(self.valid, self.places, len(self.sources) << _TEXT_BITS)
        )
        owners = places >> _TEXT_BITS
        sources = (*self.sources, _empty())
        parts = [
            sources[number].opened.get().take(pa.array(places[owners == number] & _TEXT_MASK))
            for number in np.unique(owners).tolist()
        ]
        if len(parts) < 2:
            return parts[0] if parts else pa.array([], pa.large_string())
        order = np.empty(len(places), np.int64)
        order[np.argsort(owners, kind="stable")] = np.arange(len(places))
        return pa.concat_arrays(parts).take(pa.array(order))

    @property
    def nbytes(self) -> int:
        """Of all texts of the files in which these are."""
        return sum(0 if one.file is None else one.file.text_bytes for one in self.sources)

    def placed(self, rows: Rows) -> PlacedTexts:
        """The texts at these indexes, in this order, where they are."""
        return PlacedTexts(self.sources, Column(self.places[rows], None if self.valid is None else self.valid[rows]))

    def take(self, rows: Rows) -> Column:
        """The texts at these indexes, in this order."""
        chosen = self.placed(rows)
        return Column(chosen.values, chosen.valid)

    def slice(self, start: int, stop: int) -> Column:
        """Rows [start, stop), without a copy."""
        return self.placed(np.arange(start, min(stop, len(self))))


def joined(columns: Sequence[Column]) -> PlacedTexts:
    """Texts of several parts, one part after another, where they are."""
    placed = [column if isinstance(column, PlacedTexts) else _in_memory(column) for column in columns]
    firsts = np.cumsum([0, *(len(column.sources) for column in placed)])
    places = [column.places + (first << _TEXT_BITS) for column, first in zip(placed, firsts, strict=False)]
    valid = [np.ones(len(column), np.bool_) if column.valid is None else column.valid for column in placed]
    sources = [source for column in placed for source in column.sources]
    mask = None if all(column.valid is None for column in placed) else np.concatenate(valid)
    return PlacedTexts(sources, Column(np.concatenate(places), mask))


def _in_memory(column: Column) -> PlacedTexts:
    return PlacedTexts((Texts(HeldFile(column.values)),), Column(np.arange(len(column)), column.valid))


@dataclass(frozen=True, slots=True)
class Arrangement:
    """Where the texts of a new segment are to be: in files that are handed on to it, and those of the rows `copied` in
    a new one, which comes after them. `read`: the sources, by number, that these are copied from."""

    files: tuple[TextFile, ...]
    places: Column
    copied: Rows
    read: tuple[int, ...] = ()


def arranged(column: Column) -> Arrangement:
    """See the module's head."""
    present = np.ones(len(column), np.bool_) if column.valid is None else column.valid
    places, is_copied = np.zeros(len(column), np.int64), present.copy()
    files, read = list[TextFile](), list[int]()
    if isinstance(column, PlacedTexts):
        owners = column.places >> _TEXT_BITS
        for number, source in enumerate(column.sources):
            own, file = present & (owners == number), source.file
            count = np.count_nonzero(own)
            if file is not None and count == file.text_count and file.file.size_bytes >= HANDED_ON_BYTES_MIN:
                places[own] = (column.places[own] & _TEXT_MASK) | (len(files) << _TEXT_BITS)
                is_copied &= ~own
                files.append(file)
            elif count:
                read.append(number)
    copied = np.flatnonzero(is_copied)
    places[copied] = np.arange(len(copied)) | (len(files) << _TEXT_BITS)
    return Arrangement(tuple(files), Column(places, column.valid), copied, tuple(read))


def texts_of(column: Column, rows: Rows) -> pa.Array:
    """The texts of these rows, ascending."""
    return column.values if len(rows) == len(column) else column.take(rows).values
